"""A task wrapper that exposes the trained weights, and can remove randomness so that runs are comparable."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.nn.utils import get_total_norm
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from geartrain.core.model.analysis.structure import Block
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.clients import pooled_source
from geartrain.core.task.definition import LossOutput, Task
from geartrain.core.task.dry_run import is_batch_norm
from geartrain.core.task.rng import fork_rng, peek_random_numbers
from geartrain.core.task.sharded_batches import ShardedBatches

_T = TypeVar("_T")

Weights = dict[str, Tensor]
"""A model's parameters and buffers by name."""

_SEEDS_TO_DETECT_RANDOMNESS = 4
_SMALL_UPDATE = 1e-4  # of the weights' norm: far above rounding, and far below divergence


def copy_weights(model: nn.Module) -> Weights:
    """Return a copy of the parameters of `model`, and of the dense buffers that it saves. The others are caches."""
    weights = {name: parameter.detach().clone() for name, parameter in model.named_parameters()}
    saved = model.state_dict()
    for name, buffer in model.named_buffers():
        if name in saved and buffer.layout is torch.strided:
            weights[name] = buffer.detach().nan_to_num()  # a mask may hold infinities
    return weights


class WeightCaptureTask(Task):
    """Behaves like `task`, but records the model's weights instead of evaluating it. For simulated runs only.

    Attributes:
        weights: The weights at the last evaluation.
        changes: The ways in which `without_randomness` made it differ from `task`, for the user.
    """

    def __init__(self, task: Task, *, has_schedule: bool = True) -> None:
        self._task = task
        self._has_schedule = has_schedule
        self.name = task.name
        self.after_step = task.after_step
        self.max_grad_norm = task.max_grad_norm
        self.autocast = task.autocast
        self.sync_batch_norm = task.sync_batch_norm
        self.kind = task.kind
        self.quantized = task.quantized
        self._modules_in_eval_mode = set[str]()
        self._load_global_batch = False
        self._reshuffle_other_shards = False
        self._stream_shards: int | None = None
        self._fixed_batch: Batch | None = None
        self._sgd_lr: float | None = None
        self.weights: Weights = {}
        self.changes: tuple[str, ...] = ()

    def without_randomness(self, batch: int, num_workers: int) -> WeightCaptureTask:
        """Return a copy of the task whose results can be compared across different numbers of workers.

        It disables randomness, such as dropout, and rounding that depend on how the batch is split. A sharded stream
        always gives the global batches of `num_workers` workers.
        """
        probe = copy.copy(self)
        probe._stream_shards = num_workers
        if self.autocast:
            probe.autocast = None
            probe.changes += ("autocast off",)
        if self.has_random_loss(batch):
            probe._modules_in_eval_mode = self._random_modules(batch)
            probe.changes += ("dropout off",)
        if self._has_random_data(batch):
            probe._load_global_batch = True
            probe.changes += ("the same random transforms",)
        return probe

    def with_other_shards_reshuffled(self) -> WeightCaptureTask:
        """Return a copy of the task in which all data shards but the first are drawn with another seed."""
        probe = copy.copy(self)
        probe._reshuffle_other_shards = True
        return probe

    def with_fixed_batch(self, num_samples: int) -> WeightCaptureTask:
        """Return a copy of the task in which all workers compute the same batch, at a constant learning rate."""
        probe = copy.copy(self)
        probe._has_schedule = False
        with fork_rng(0):
            probe._fixed_batch = self.example_batch(num_samples)
        return probe

    def with_plain_sgd(self, seed: int) -> WeightCaptureTask:
        """Return a copy of the task whose updates are small, and proportional to the gradient."""
        model = self.build_model(seed)
        with fork_rng(seed):
            self.compute_loss(model, self._fixed_batch or self.example_batch(2)).mean.backward()
        gradients = [weight.grad for weight in model.parameters() if weight.grad is not None]
        weight_norm = float(get_total_norm(weight.detach() for weight in model.parameters() if weight.requires_grad))
        gradient_norm = float(get_total_norm(gradient.to_dense() for gradient in gradients))
        probe = copy.copy(self)
        probe.max_grad_norm = None
        probe._sgd_lr = _SMALL_UPDATE * (weight_norm or 1.0) / (gradient_norm or 1.0)
        return probe

    @property
    def has_fixed_batch(self) -> bool:
        """Whether its loss is the same for any batch, and so is no sum over the samples."""
        return self._fixed_batch is not None

    def has_random_loss(self, batch: int) -> bool:
        """Return whether the loss of a fixed batch depends on the random state."""
        example = self.example_batch(batch)
        losses = []
        for seed in range(_SEEDS_TO_DETECT_RANDOMNESS):
            model = self.build_model(0)  # a forward pass may change it
            with fork_rng(seed):
                losses.append([self.compute_loss(model, example.map(torch.clone)).mean.detach()])
        return tensor_lists_differ(losses)

    def _random_modules(self, batch: int) -> set[str]:
        """Return the modules whose own code draws random numbers, or did not run, as in a layer that was dropped.

        The others must stay in training mode, where they may add a loss or update a buffer.
        """
        model = self.build_model(0)
        example = self.example_batch(batch)
        called = set()
        drawing = set()
        running: list[nn.Module] = []
        numbers = peek_random_numbers()

        def switch_module(module: nn.Module, *_: object, enters: bool) -> None:
            nonlocal numbers
            previous = numbers
            numbers = peek_random_numbers()
            if running and numbers != previous:
                drawing.add(running[-1])
            called.add(module)
            if enters:
                running.append(module)
            else:
                running.pop()

        with (
            register_module_forward_pre_hook(partial(switch_module, enters=True)),
            register_module_forward_hook(partial(switch_module, enters=False)),
            fork_rng(0),
        ):
            self.compute_loss(model, example)
        steady = called - drawing
        return {name for name, module in model.named_modules() if module not in steady and not is_batch_norm(module)}

    def _has_random_data(self, batch: int) -> bool:
        batches = self.batches(0, 1, batch, 0)
        if not isinstance(batches, ShardedBatches) or batches.source.split_batch:
            return False
        draws = []
        for seed in range(_SEEDS_TO_DETECT_RANDOMNESS):
            with fork_rng(seed):
                draws.append(next(batches.source.unshuffled_batches(batch)).tensors())
        return tensor_lists_differ(draws)

    def unwrap(self, task_class: type[_T]) -> _T:
        return self._task.unwrap(task_class)

    def build_model(self, seed: int) -> nn.Module:
        model = self._task.build_model(seed)
        for name in self._modules_in_eval_mode:
            model.get_submodule(name).training = False
        return model

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        if self._reshuffle_other_shards and rank:
            seed ^= 1
        batches = self._task.batches(rank, num_workers, batch, seed)
        if not isinstance(batches, ShardedBatches):
            return batches
        if batches.source.has_clients:  # no single process has the batches and the weights of clients
            source = pooled_source(batches.source, batch)
            batches = ShardedBatches(source, rank=rank, num_workers=num_workers, batch=batch, seed=seed)
        if self._load_global_batch:
            # Every worker loads the whole global batch and slices it, so that all draw the same random transforms.
            source = batches.source
            data = source.data if source.factory_reads_rank else source.dataset
            source = replace(source, data=data, split_batch=_slice_samples)
            batches = ShardedBatches(source, rank=rank, num_workers=num_workers, batch=batch, seed=seed)
        if self._stream_shards is not None:
            batches.split_stream_for(self._stream_shards)
        return batches

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        self.weights = copy_weights(model)
        return {}

    def build_optimizer(self, model: nn.Module) -> Optimizer:
        if self._sgd_lr is not None:
            return torch.optim.SGD([weight for weight in model.parameters() if weight.requires_grad], self._sgd_lr)
        return self._task.build_optimizer(model)

    def build_scheduler(self, optimizer: Optimizer) -> LRScheduler | None:
        return self._task.build_scheduler(optimizer) if self._has_schedule else None

    def batch_loss(self, model: nn.Module, batch: Batch) -> LossOutput:
        if self._fixed_batch is not None:
            batch = self._fixed_batch.map(torch.clone)  # the loss may change it
        return self._task.batch_loss(model, batch)

    def split_points(self) -> Sequence[str] | None:
        return self._task.split_points()

    def sharding_blocks(self, model: nn.Module) -> tuple[Block, ...]:
        return self._task.sharding_blocks(model)


def _slice_samples(data: Any, start: int, stop: int) -> Any:
    shapes = [shape for shape in Batch(data, stop).shapes if shape]  # scalars have no batch dimension
    num_samples = shapes[0][0]
    return Batch(data, num_samples).slice(start, stop).data


def tensor_lists_differ(draws: Sequence[Sequence[Tensor]]) -> bool:
    """Return whether any of the lists of tensors differs from the first."""
    for draw in draws[1:]:
        for first, other in zip(draws[0], draw, strict=False):
            # NaN is unequal to itself, and would pass for a difference.
            if not torch.equal(first.to_dense().nan_to_num(), other.to_dense().nan_to_num()):
                return True
    return False
