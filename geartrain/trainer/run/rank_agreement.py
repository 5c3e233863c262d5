"""Checks that the processes of a launch train the same task with the same options.

Each process builds its own task. Streams that differ between them are shards; any other difference is an error.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Any

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.options import Option
from geartrain.common.recipe import Observation, Recipe, recipe_differences
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.core.recipe.description import describe_task_data, describe_training
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task, data_sources, with_train_data_as_shard
from geartrain.core.task.fingerprint import fingerprint
from geartrain.core.task.model_cache import cached_meta_model
from geartrain.core.task.rng import fork_rng
from geartrain.runtime.launch.launch import LaunchedJob, current_launch
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.run import BaseRun, RunT, unchecked_copy

_NUM_SAMPLES = 32
_OPTIONS_OF_ONE_PROCESS = ("out", "callbacks", "progress", "log_to", "timeout")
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
    # On a pool, all save in the folder of rank 0, and a file that the task names may have another path on each machine.
    if not launch.is_on_pool:
        check_same(launch, {"out": _text(options.out)}, _OUT_ADVICE)
        check_same(launch, {"task": runs[0].subject})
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
        check_same(launch, describe_task_data(task, options.seed), _DATA_ADVICE)
        check_same(launch, _describe_precision(task))
        steps = options.steps if options.epochs is None else None
        # A machine may have no room for a large model in each of its processes.
        check_same(launch, describe_training(task, seed=options.seed, steps=steps, builds_large_model=False))
    return [unchecked_copy(run, task=task) for run in runs]


def check_same(launch: LaunchedJob, values: Mapping[str, Any], advice: str = _ADVICE) -> None:
    """Raise `ConfigurationError` in all processes if a named value or `Observation` differs between them."""
    own: Recipe = {name: value if isinstance(value, Observation) else _text(value) for name, value in values.items()}
    with launch.together():
        for rank, other in enumerate(launch.gather(own)):
            differences = recipe_differences(own, other, "on rank 0", f"on rank {rank}")
            if differences:
                lines = "".join(f"\n  {difference}" for difference in differences)
                raise ConfigurationError(f"the processes of the launch differ:{lines}\n  {advice}")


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
    values: dict[str, object] = {}
    for name in ("strategy", "workers", "batch"):
        values[name] = ", ".join(str(getattr(run, name)) for run in runs)
    values["batch_split"] = "speed" if runs[0].splits_by_speed else "equal"
    for option in fields(options):
        if option.name not in _OPTIONS_OF_ONE_PROCESS:
            values[option.name] = getattr(options, option.name)
    return {name: _text(value) for name, value in values.items()}


def _read_samples(source: DataSource) -> list[int]:
    """Return the fingerprint of a stream's first samples."""
    with fork_rng(0):
        return fingerprint([batch.data for batch in itertools.islice(source.unshuffled_batches(_NUM_SAMPLES), 1)])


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


def _all_equal(launch: LaunchedJob, checksums: list[int]) -> bool:
    gathered = launch.gather(checksums)
    return launch.on_rank_zero(lambda: all(other == checksums for other in gathered))


def _describe_precision(task: Task) -> Recipe:
    """Describe what the nodes of an elastic job may choose freely, but the processes of one launch may not."""
    model = cached_meta_model(task)
    recipe: Recipe = {"autocast": str(task.autocast)}
    for name, tensor in itertools.chain(model.named_parameters(), model.named_buffers()):
        recipe[f"model's {name}"] = f"{tensor.dtype}{list(tensor.shape)}"
    return recipe
