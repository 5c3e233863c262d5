"""Checks that the processes of a launch train the same task with the same options.

Each process builds its own task. Streams that differ between them are shards; any other difference is an error.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from functools import partial
from typing import Any

import torch
from torch import nn

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.options import Option
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.run.options import RunOptions
from geartrain.run.run import BaseRun, RunT, unchecked_copy
from geartrain.runtime.launch.launch import LaunchedJob, current_launch
from geartrain.training.task.data_source import DataSource
from geartrain.training.task.definition import Task, data_sources, with_train_data_as_shard
from geartrain.training.task.dry_run import is_too_large_for_dry_run
from geartrain.training.task.fingerprint import fingerprint, stable_fingerprint
from geartrain.training.task.meta_model import build_meta_model
from geartrain.training.task.rng import fork_rng

_NUM_SAMPLES = 32
_MAX_LISTED_DIFFERENCES = 4
_OPTIONS_OF_ONE_PROCESS = ("callbacks", "progress", "log_to", "timeout")
# Processors round differently, so computed values need only be close: to 1 %, which also covers bfloat16.
_COMPUTED_TOLERANCE = 0.01
_ADVICE = "give all of them the same task and options, and seed what is random"
_OUT_ADVICE = "give all of them the same path; to train, each node may have it on its own disk"
_DATA_ADVICE = (
    "give each of them the whole dataset, shuffled or split with the same seed on all ranks, as in "
    "random_split(..., generator=torch.Generator().manual_seed(0)).\n  geartrain divides train_data, and the first "
    "process reads all of eval_data. Only a train_data that is a stream may be a shard"
)


def agree_on_runs(runs: Sequence[RunT], options: RunOptions) -> list[RunT]:
    """Compare runs of one task between the processes of the launch, and return them ready to train there.

    Raises:
        ConfigurationError: If the processes differ, are too few, or would delete their checkpoints on a restart.
    """
    launch = current_launch(runs[0].engine)
    _check_overwrite(launch, options)
    check_same(launch, {"out": _text(options.out)}, _OUT_ADVICE)
    check_same(launch, _describe_options(runs, options))
    for run in runs:
        launch.check_size(run.workers, len(run.strategy.roles(run.workers).services))
    task = runs[0].task
    if launch.size == 1 or task is None:
        return list(runs)

    with report_user_errors():
        source = data_sources(task).get("train_data")
        if source is not None and source.is_stream and not _all_equal(launch, _read_samples(source)):
            _check_all_shards_are_read(launch.size, runs, source)
            task = with_train_data_as_shard(task)
        _check_same_data(launch, task)
        with_loss = task.kind is None and _all_equal(launch, fingerprint([task.example_batch(2).data]))
        check_same(launch, _describe_model(task, options.seed, with_loss=with_loss))
    return [unchecked_copy(run, task=task) for run in runs]


def check_same(launch: LaunchedJob, values: Mapping[str, Any], advice: str = _ADVICE) -> None:
    """Raise `ConfigurationError` in all processes if a named value differs between them.

    Tensors are compared up to rounding. None stands for a value that is random, and equals any other.
    """
    with launch.together():
        for rank, other in enumerate(launch.gather(values)):
            differences = []
            for name in {**values, **other}:
                ours = values.get(name, "missing")
                theirs = other.get(name, "missing")
                if not _is_same(ours, theirs):
                    differences.append(f"\n  {name}: {_format(ours)} on rank 0, {_format(theirs)} on rank {rank}")
            if differences:
                raise ConfigurationError(
                    f"the processes of the launch differ:{''.join(differences[:_MAX_LISTED_DIFFERENCES])}\n  {advice}"
                )


def _is_same(ours: Any, theirs: Any) -> bool:
    if ours is None or theirs is None:
        return True
    if isinstance(ours, torch.Tensor) and isinstance(theirs, torch.Tensor):
        return ours.shape == theirs.shape and ours.allclose(theirs, _COMPUTED_TOLERANCE, 1e-6, equal_nan=True)
    return _text(ours) == _text(theirs)


def _format(value: Any) -> str:
    if isinstance(value, torch.Tensor):
        return " ".join(f"{number:.3g}" for number in value.flatten().tolist())
    return str(value)


def _text(value: object) -> str:
    """Return `value` as text without the addresses of objects, which differ in every process."""
    return re.sub(r" at 0x[0-9a-fA-F]+", "", str(value))


def _check_overwrite(launch: LaunchedJob, options: RunOptions) -> None:
    if launch.topology is None:
        return
    env = launch.topology.env
    if options.overwrite and env.may_restart:
        raise ConfigurationError(
            "{} would delete the checkpoints whenever {} restarts the job\n  give {}, with a new folder to start again",
            Option("overwrite", True),
            env.launcher,
            Option("resume", True),
        )


def _describe_options(runs: Sequence[BaseRun], options: RunOptions) -> dict[str, str]:
    values: dict[str, object] = {"task": runs[0].subject}
    for name in ("strategy", "workers", "batch"):
        values[name] = ", ".join(str(getattr(run, name)) for run in runs)
    values["batch_split"] = "speed" if runs[0].splits_by_speed else "equal"
    for option in fields(options):
        if option.name not in _OPTIONS_OF_ONE_PROCESS:
            values[option.name] = getattr(options, option.name)
    return {name: _text(value) for name, value in values.items()}


def _read_samples(source: DataSource) -> list[int]:
    """Return the fingerprint of a stream's first samples, or of samples from all over a dataset."""
    with fork_rng(0):
        if source.size is None:
            return fingerprint([batch.data for batch in itertools.islice(source.unshuffled_batches(_NUM_SAMPLES), 1)])
        indices = [index * (source.size - 1) // (_NUM_SAMPLES - 1) for index in range(_NUM_SAMPLES)]
        return fingerprint([source.load(torch.tensor(indices))])


def _check_all_shards_are_read(num_shards: int, runs: Sequence[BaseRun], source: DataSource) -> None:
    """Raise `TaskError` unless each run trains on the stream of every process."""
    for run in runs:
        shards = {run.strategy.data_shard(rank, run.workers)[0] for rank in range(run.workers)}
        if len(shards) < num_shards:
            problem = f"{run.strategy} with {run.workers} worker(s) reads only {len(shards)} of them"
        elif source.split_batch is not None or run.splits_by_speed:
            problem = "with split_batch, or batches that are split by speed, each worker must read those of others"
        else:
            continue
        raise TaskError(
            f"train_data differs between the {num_shards} processes, so their streams are shards, but {problem}\n"
            "  pass a function that creates the stream from RANK and WORLD_SIZE, and seed what is random in it"
        )


def _check_same_data(launch: LaunchedJob, task: Task) -> None:
    values: dict[str, Any] = {}
    readers: dict[str, Callable[[], list[int]]] = {"train_data": lambda: fingerprint([task.example_batch(2).data])}
    for name, source in data_sources(task).items():
        values[f"length of {name}"] = _text(source.size)
        values[f"shuffle of {name}"] = source.shuffle
        values[f"partition of {name}"] = _text(source.partition_name)
        readers[name] = partial(_read_samples, source)
        if source.is_shard or source.data is None:
            del readers[name]
    check_same(launch, values, _DATA_ADVICE)
    for name, read in readers.items():
        if not _all_equal(launch, read()):  # only then is it worth many reads to find the fields that are random
            checksums = enumerate(stable_fingerprint(read))
            check_same(
                launch, {f"checksum of {name}, field {field}": checksum for field, checksum in checksums}, _DATA_ADVICE
            )


def _all_equal(launch: LaunchedJob, checksums: list[int]) -> bool:
    gathered = launch.gather(checksums)
    return launch.on_rank_zero(lambda: all(other == checksums for other in gathered))


def _describe_model(task: Task, seed: int, *, with_loss: bool) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for name in ("ema_decay", "max_grad_norm", "autocast", "sync_batch_norm", "lr_scale"):
        values[name] = _text(getattr(task, name))
    model = build_meta_model(task)
    is_small = not is_too_large_for_dry_run(model)
    if is_small:  # a machine may have no room for a large one in each of its processes
        model = task.build_model(seed)
    for name, tensor in itertools.chain(model.named_parameters(), model.named_buffers()):
        values[f"model's {name}"] = f"{tensor.dtype}{list(tensor.shape)}, requires_grad={tensor.requires_grad}"
        if tensor.is_floating_point() and tensor.layout == torch.strided and not tensor.is_meta:
            stride = math.ceil(tensor.numel() / 4) or 1
            values[f"initial values of {name}"] = (
                tensor.detach().flatten()[::stride].to("cpu", torch.float64, copy=True)
            )
    values |= _describe_optimizer(task, model)
    if with_loss and is_small:
        values["loss of the first samples"] = _first_loss(task, model)
    return values


def _describe_optimizer(task: Task, model: nn.Module) -> dict[str, str]:
    optimizer = task.build_optimizer(model)
    scheduler = task.build_scheduler(optimizer)
    values = {"optimizer": type(optimizer).__name__, "lr_scheduler": type(scheduler).__name__}
    for index, group in enumerate(optimizer.param_groups):
        for name, value in group.items():
            if isinstance(value, int | float | str | tuple):
                values[f"optimizer's {name}, group {index}"] = _text(value)
    if scheduler is not None:
        for name, value in vars(scheduler).items():
            if isinstance(value, int | float | str):
                values[f"lr_scheduler's {name}"] = _text(value)
    return values


def _first_loss(task: Task, model: nn.Module) -> torch.Tensor | None:
    """Return the loss of two samples in eval mode, or None if it is random or cannot be computed on the CPU."""
    losses = []
    model.eval()
    for seed in range(2):
        try:
            with fork_rng(seed), torch.no_grad():
                losses.append(task.compute_loss(model, task.example_batch(2)).mean.to("cpu", torch.float64))
        except Exception:  # `validate_task` reports it, unless it works on a GPU
            return None
    return losses[0] if losses[0].equal(losses[1]) else None
