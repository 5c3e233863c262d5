"""A dry run of a task in the calling process, so that mistakes are reported before any worker starts."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import torch
from torch import nn

from geartrain.common.errors import GeartrainError, TaskError
from geartrain.common.options import Option
from geartrain.common.usercode.stack_frames import as_user_error
from geartrain.core.task.batch import Batch, check_can_slice, shared_list_lengths
from geartrain.core.task.definition import Task
from geartrain.core.task.fingerprint import fingerprint
from geartrain.core.task.initial_model import copyable_initial_model, initial_model, kept_seed
from geartrain.core.task.meta_model import build_meta_model
from geartrain.core.task.optimizer_mode import has_eval_mode
from geartrain.core.task.rng import fork_rng
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.core.task.stream import choose_split

_MAX_PARAMETERS_FOR_DRY_RUN = 200_000_000  # a forward pass of a larger model takes too long on the CPU
_DRY_RUN_BATCH_SIZE = 2  # batch norm needs more than one

UNSEEDED_STREAM_NOTE = (
    "train_data gives other samples each time it is read. Every worker reads all of it and keeps a part, so if its "
    "order is random, samples are skipped and repeated; seed its generator, or shard it by rank"
)
SHARED_LIST_NOTE = (
    "the batches contain a list of {0} values that all samples share, which micro-batches would cut apart on a worker "
    "with exactly {0} samples; keep it out of the batch, or give the task a split_batch"
)
EVAL_MODE_NOTE = (
    "the submodule {} is trainable but in eval mode, as from_pretrained returns it, so its dropout and batch norm are "
    "off; call train() in the model function, or freeze it"
)


def validate_task(
    task: Task, batch: int, seed: int = 0, *, splits_batch: bool = False, has_microbatches: bool = False
) -> tuple[str, ...]:
    """Call each function of a task but `after_step` once, and return warnings for the user.

    The forward pass runs on the CPU and, if it fails there, on a GPU. It is skipped for large models. Of a built-in
    task, only the loader is created.

    Args:
        batch: Global batch size.
        splits_batch, has_microbatches: Whether several workers share a batch, and whether each runs it in parts.

    Raises:
        TaskError: If a function fails or returns the wrong kind of value. The message names the argument.
    """
    vars(task).pop("tested_sharing", None)  # the loss may read variables that have changed since an earlier run
    is_split = splits_batch or has_microbatches
    notes: tuple[str, ...] = ()
    with fork_rng(seed):
        with _wrap_task_argument_errors("train_data"):
            batches = task.batches(0, 1, batch, seed)
        if is_builtin(task):
            return ()
        with _wrap_task_argument_errors("train_data or collate_fn"):
            first_batch = batches.take()
            example = task.example_batch(min(batch, _DRY_RUN_BATCH_SIZE))
            is_stream = isinstance(batches, ShardedBatches) and batches.source.is_stream
            if splits_batch and is_stream and _workers_read_different_streams(task, first_batch, seed):
                notes = (UNSEEDED_STREAM_NOTE,)
            if has_microbatches and batch > 1:
                notes += _check_microbatches(task, example, first_batch, splits_batch)
        with _wrap_task_argument_errors("model"):
            model = _build_dry_run_model(task, seed)
        if model is None:
            return notes
        _check_optimizer(task, model)
        notes += _eval_mode_notes(model)
        if is_too_large_for_dry_run(model):
            return notes
        try:
            _dry_run_train_and_eval(task, model, example, is_split)
        except TaskError:
            if not torch.cuda.is_available():
                raise
            # The model may need a GPU. That is the second choice, because this process then keeps memory on it.
            model = task.build_model(seed).cuda()
            _dry_run_train_and_eval(task, model, example.to("cuda"), is_split)
            model.cpu()
            torch.cuda.empty_cache()
    return notes


def is_builtin(task: Task) -> bool:
    """Return whether geartrain defines the model and the loss of `task`, so that its own tests cover them."""
    return type(task) is not Task and not task.takes_user_model and type(task).__module__.startswith("geartrain.")


def is_batch_norm(module: nn.Module) -> bool:
    """Return whether `module` normalizes with statistics of the batch in training mode."""
    return isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d | nn.BatchNorm3d | nn.SyncBatchNorm)


def has_batch_norm(model: nn.Module) -> bool:
    """Return whether `model` has a layer that normalizes over the batch."""
    return any(is_batch_norm(module) for module in model.modules())


def _check_microbatches(task: Task, example: Batch, first_batch: Batch, splits_batch: bool) -> tuple[str, ...]:
    """Raise `TaskError` if slicing would not select samples. Return a note if that depends on a worker's share."""
    batch_size = first_batch.num_samples
    larger = first_batch
    if batch_size <= example.num_samples:
        larger = task.example_batch(example.num_samples + 1)
    check_can_slice(example, larger)
    for length in shared_list_lengths(example, larger):
        if splits_batch and 1 < length <= batch_size:
            return (SHARED_LIST_NOTE.format(length),)
        if length == batch_size:
            raise TaskError(SHARED_LIST_NOTE.format(length))
    return ()


def _eval_mode_notes(model: nn.Module) -> tuple[str, ...]:
    """Return a note if a pretrained part would train in eval mode. The mode is kept, since a teacher needs it."""
    for name, module in model.named_modules():
        if module.training or not hasattr(module, "save_pretrained"):
            continue
        if not any(parameter.requires_grad for parameter in module.parameters()):
            continue
        dropouts = [layer for layer in module.modules() if isinstance(layer, nn.Dropout)]
        if has_batch_norm(module) or any(layer.p > 0 and not layer.training for layer in dropouts):
            return (EVAL_MODE_NOTE.format(name),)
    return ()


def _workers_read_different_streams(task: Task, first_batch: Batch, seed: int) -> bool:
    """Return whether an unsharded stream ignores the seed, so that workers would read different samples."""
    batches = task.batches(0, 1, first_batch.num_samples, seed)
    assert isinstance(batches, ShardedBatches)
    if fingerprint([batches.take().data]) == fingerprint([first_batch.data]):
        return False
    return choose_split(batches.source, 2).num_shards == 1


def check_has_metric(task: Task, option: Option | str, name: str, seed: int) -> None:
    """Raise `TaskError` if the task's evaluation lacks the metric `name`, which `option` gives.

    For a large model, with a GPU, and for a task with its own `evaluate`, the first evaluation tells.
    """
    if type(task).evaluate is not Task.evaluate:
        return
    with fork_rng(seed), _wrap_task_argument_errors("eval_data or metrics"):
        batch = next(task.eval_batches(), None)
        if batch is None:
            raise TaskError("{} needs evaluation data, and the task {} has none", option, task.name)
        if name == "loss" or torch.cuda.is_available():
            return
        model = _build_dry_run_model(task, seed)
        if model is None or is_too_large_for_dry_run(model):
            return
        with torch.no_grad(), task.dry_run_context(model):
            names = list(task.evaluate_batch(model.eval(), batch))
    if name not in names:
        raise TaskError("{}: the task's metrics are {}", option, ", ".join(names))


@contextmanager
def _wrap_task_argument_errors(argument: str) -> Iterator[None]:
    try:
        yield
    except GeartrainError:
        raise
    except Exception as error:
        reason = as_user_error(error) or f"{type(error).__name__}: {error}"
        raise TaskError(f"the task's {argument} failed: {reason}") from error


def is_too_large_for_dry_run(model: nn.Module) -> bool:
    """Return whether a forward pass of `model` on the CPU would take too long for a check."""
    return sum(parameter.numel() for parameter in model.parameters()) > _MAX_PARAMETERS_FOR_DRY_RUN


def _build_dry_run_model(task: Task, seed: int) -> nn.Module | None:
    """Build the task's model for a dry run on the CPU, or return None if a meta build shows that it is too large."""
    model = build_meta_model(task, seed)
    if not any(parameter.is_meta for parameter in model.parameters()):
        return model
    if is_too_large_for_dry_run(model):
        return None
    if kept_seed() == seed:  # the worker takes the original
        initial_model(task, seed)
        if (kept := copyable_initial_model(task)) is not None:
            with suppress(Exception):
                return copy.deepcopy(kept)
    return task.build_model(seed)


def _check_optimizer(task: Task, model: nn.Module) -> None:
    parameters = set(model.parameters())
    if not any(parameter.requires_grad for parameter in parameters):
        raise TaskError("model returned a module without trainable parameters; set requires_grad on at least one")
    with _wrap_task_argument_errors("optimizer"):
        optimizer = task.build_optimizer(model)
    if not all(parameters.issuperset(group["params"]) for group in optimizer.param_groups):
        raise TaskError("optimizer holds tensors that are not parameters of the model it was given; use its argument")
    if has_eval_mode(optimizer) and task.ema_decay is not None:
        raise TaskError(
            f"{type(optimizer).__name__}.eval() already chooses the weights to evaluate; leave out ema_decay"
        )
    with _wrap_task_argument_errors("lr_scheduler"):
        scheduler = task.build_scheduler(optimizer)
    if scheduler is not None and scheduler.optimizer is not optimizer:
        raise TaskError("lr_scheduler does not schedule the optimizer it was given; use its argument")


def _dry_run_train_and_eval(task: Task, model: nn.Module, example: Batch, is_split: bool) -> None:
    """Try the task's loss, backward and metrics once."""
    with _wrap_task_argument_errors("loss"), torch.enable_grad(), task.dry_run_context(model):
        loss = task.compute_loss(model, example)
        if is_split and any(p.grad is not None and p.grad.count_nonzero() for p in model.parameters()):
            raise TaskError(
                "loss calls backward() and leaves gradients in the model, which would not be weighted correctly once "
                "a batch is split.\n  return the sum of all losses, and use torch.autograd.grad for other gradients"
            )
        if loss.mean.requires_grad:
            loss.mean.backward()
    if loss.items != 0 and all(parameter.grad is None for parameter in model.parameters()):
        raise TaskError("loss does not depend on the model it was given; use its argument, and do not detach the loss")
    with _wrap_task_argument_errors("eval_data or metrics"), torch.no_grad(), task.dry_run_context(model):
        for batch in itertools.islice(task.eval_batches(), 1):
            task.evaluate_batch(model.eval(), batch.to(next(model.parameters()).device))
