"""The MSfusion worker, which trains a narrow sub-model on its device and keeps the full model in host memory."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.distributed.collectives.p2p import post_batched_send_recv, wait_all
from geartrain.perf.capture.compute_accounting import add_simulated_op_time, uncharged
from geartrain.perf.compute.host_work import host_device_copy_cost
from geartrain.strategies.submodel.msfusion.contrastive_loss import ModelContrastiveLoss
from geartrain.strategies.submodel.msfusion.neuron_windows import RollingNeuronWindows
from geartrain.strategies.submodel.msfusion.width_slicing import SubmodelBuilder, SubmodelSlice
from geartrain.training.core.backward import cache_op_costs_if_static_graph
from geartrain.training.core.buckets import find_nonfinite_flag_param, trainable_parameters
from geartrain.training.core.initial_sync import check_same_weights
from geartrain.training.core.optimizer_step import OptimizerStep
from geartrain.training.core.task_backward import TaskBackward
from geartrain.training.strategy_api import Batches, Context, Stateful, StepResult, StrategyError, Task, Worker
from geartrain.training.task.rng import fork_rng

_NUM_BATCH_NORM_CALIBRATION_BATCHES = 8


@dataclass(frozen=True, kw_only=True)
class SubmodelTrainingConfig:
    """The options of `MSFusion`, with one width fraction for each worker."""

    widths: Sequence[float]
    windows: RollingNeuronWindows
    period: int
    rescale: bool
    contrastive_weight: float
    temperature: float


def create_submodel_builder(task: Task, model: nn.Module, widths: Sequence[float]) -> SubmodelBuilder:
    """Analyze how a task's model can be narrowed to `widths`. Raises `StrategyError` if no layer can."""
    batch = task.example_batch(2)
    slicer = SubmodelBuilder(model, lambda module: task.compute_loss(module, batch.map(torch.clone)), widths)
    if min(widths) < 1 and not slicer.groups:
        reason = "; ".join(slicer.rejected) or "it has no hidden width between linear, convolution or attention layers"
        raise StrategyError(f"msfusion cannot narrow this model: {reason}.\n  use local_sgd, which trains all of it")
    return slicer


def average_overlapping_slices_into(full: Tensor, slices: Sequence[tuple[tuple[Tensor, ...], Tensor, float]]) -> None:
    """Set each element of `full` to its weighted mean over the `(index, values, weight)` slices that contain it.

    Elements in no slice are unchanged. A running mean keeps a value on which all slices agree exact.
    """
    total_weight = torch.zeros_like(full, dtype=torch.promote_types(full.dtype, torch.float32))
    for index, values, weight in slices:
        total_weight[index] += weight
        share = torch.full_like(total_weight[index], weight) / total_weight[index]
        full[index] = torch.where(share == 1, values, full[index].lerp(values, share.to(full.dtype)))


class SubmodelWorker(Stateful, Worker):
    """Trains a sliding slice of every layer, and averages the slices of all workers after each round of steps.

    Attributes:
        model: The full model as of the last average, on the CPU. Its parameters are identical on all workers.
    """

    saved = (
        "model",
        "_submodel",
        "_submodel_optimizer",
        "_contrastive",
        "_num_steps",
        "_round_samples",
        "_local_batch",
    )

    @uncharged()
    def __init__(self, ctx: Context, task: Task, config: SubmodelTrainingConfig) -> None:
        self._ctx = ctx
        self._task = task
        self._config = config
        self._num_steps = self._round_samples = self._local_batch = 0
        self.model = task.build_model(ctx.seed)
        check_same_weights(self.model, ctx)
        self._slicer = create_submodel_builder(task, self.model, config.widths)
        self._submodel = self._slicer.build_submodel(config.widths[ctx.rank], config.rescale).to(ctx.device)
        self._worker_slices_for_round(0)[ctx.rank].copy_to_submodel(self.model, self._submodel)
        self._contrastive = None
        if config.contrastive_weight:
            self._contrastive = ModelContrastiveLoss(
                task, self._submodel, config.contrastive_weight, config.temperature
            )
        self._submodel_optimizer = OptimizerStep(task, self._submodel)
        self._initial_optimizer_state = {
            p: copy.deepcopy(s) for p, s in self._submodel_optimizer.optimizer.state.items()
        }
        self._backward = TaskBackward(task, self._submodel, scaler=self._submodel_optimizer.scaler)
        # Rescaled inputs enlarge the gradients, which would make the task's SGD learning rate too high.
        self._gradient_scale = config.widths[ctx.rank] if config.rescale else 1.0
        self._trainable = {name: p for name, p in self.model.named_parameters() if p.requires_grad}
        total = sum(parameter.numel() for parameter in self._trainable.values())
        shares = dict.fromkeys(
            f"{sum(self._submodel_parameter_numels(part)) / total:.0%}" for part in self._worker_slices_for_round(0)
        )
        self.notes = (f"a worker trains {' or '.join(shares)} of the parameters at a time", *self._slicer.rejected)

    @property
    def nonfinite_flag_param(self) -> Tensor:
        return find_nonfinite_flag_param(self._submodel)

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take().to(self._ctx.device)
        with cache_op_costs_if_static_graph(self._task, self._submodel, batch):
            if self._contrastive:
                loss, objective = self._contrastive.compute_losses(batch)
            else:
                loss = objective = self._task.compute_loss(self._submodel, batch)
            self._backward.count_loss_items(objective, batch)
            self._backward.backward(objective, batch, self._gradient_scale)
        self._backward.check_overflow(loss.mean.detach())
        self._submodel_optimizer.step()
        self._submodel_optimizer.zero_grad()
        self._num_steps += 1
        self._round_samples += batch.num_samples
        self._local_batch = batch.num_samples
        if self._num_steps % self._config.period == 0:
            self._average_and_load_next_slice()
        return StepResult(loss.mean.item(), batch.num_samples, items=loss.items)

    @uncharged()
    def _worker_slices_for_round(self, round_index: int) -> list[SubmodelSlice]:
        """Return the part of the model that each worker trains between two model averages."""
        windows = {}
        for index, group in enumerate(self._slicer.groups):
            widths = [self._slicer.num_kept_units(group, fraction) for fraction in self._config.widths]
            windows[group] = self._config.windows.neuron_indices_by_worker(group.num_units, widths, index, round_index)
        return [
            SubmodelSlice(self.model, {group: units[rank] for group, units in windows.items()})
            for rank in range(self._ctx.num_workers)
        ]

    def _submodel_parameter_numels(self, part: SubmodelSlice) -> list[int]:
        return [part.shape(name).numel() for name in self._trainable]

    @torch.no_grad()
    def _average_and_load_next_slice(self) -> None:
        """Average all workers' sub-models into the full model, and load this worker's next slice."""
        round_index = (self._num_steps - 1) // self._config.period
        slices = self._worker_slices_for_round(round_index)
        next_slice = self._worker_slices_for_round(round_index + 1)[self._ctx.rank]
        messages = self._exchange_submodels(slices)
        # The average runs on the host. A simulation charges the copies to and from it.
        add_simulated_op_time(
            host_device_copy_cost(sum(message.nbytes for message in messages) + messages[self._ctx.rank].nbytes)
        )
        with uncharged():
            slices[self._ctx.rank].copy_from_submodel(self.model, self._submodel)
            if self._contrastive:
                next_slice.copy_to_submodel(self.model, self._contrastive.negative)
            self._average_submodels(slices, messages)
            next_slice.copy_to_submodel(self.model, self._submodel)
            if self._contrastive:
                next_slice.copy_to_submodel(self.model, self._contrastive.positive)
            if any(not kept.equal(next_slice.kept[key]) for key, kept in slices[self._ctx.rank].kept.items()):
                self._reset_optimizer_state()
        self._round_samples = 0

    def _exchange_submodels(self, slices: Sequence[SubmodelSlice]) -> list[Tensor]:
        """Return every worker's flattened trainable parameters, each followed by its mean local batch size."""
        rank = self._ctx.rank
        parts = [parameter.flatten() for parameter in trainable_parameters(self._submodel)]
        own = torch.cat([*parts, parts[0].new_full([1], self._round_samples / self._config.period)])
        messages = [
            own if peer == rank else own.new_empty(sum(self._submodel_parameter_numels(part)) + 1)
            for peer, part in enumerate(slices)
        ]
        peers = [peer for peer in range(len(slices)) if peer != rank]
        received = [(messages[peer], peer) for peer in peers]
        wait_all(post_batched_send_recv(received, [(own, peer) for peer in peers], self._ctx.workers))
        return messages

    def _average_submodels(self, slices: Sequence[SubmodelSlice], messages: Sequence[Tensor]) -> None:
        chunks = [
            torch.split(flat.cpu(), [*self._submodel_parameter_numels(part), 1])
            for part, flat in zip(slices, messages, strict=True)
        ]
        for position, (name, full) in enumerate(self._trainable.items()):
            contributions = [
                (part.index(name), values[position].view(part.shape(name)).to(full.dtype), float(values[-1]))
                for part, values in zip(slices, chunks, strict=True)
            ]
            average_overlapping_slices_into(full, contributions)

    def _reset_optimizer_state(self) -> None:
        """Reset momentum and other optimizer state, which belongs to the neurons that this worker trained before."""
        state = self._submodel_optimizer.optimizer.state
        state.clear()
        state.update({parameter: copy.deepcopy(values) for parameter, values in self._initial_optimizer_state.items()})

    def finish(self) -> None:
        if self._round_samples:
            self._average_and_load_next_slice()
        self._recompute_batch_norm_statistics()

    def prepare_evaluation(self) -> None:
        self._recompute_batch_norm_statistics()

    @uncharged()
    @torch.no_grad()
    def _recompute_batch_norm_statistics(self) -> None:
        """Estimate the full model's running statistics on all workers' data. Those of sub-models do not apply to it."""
        ctx = self._ctx
        norms: list[Any] = [m for m in self.model.modules() if m.training and getattr(m, "track_running_stats", False)]
        if not norms or not self._slicer.groups:
            return
        momenta = [norm.momentum for norm in norms]
        for norm in norms:
            norm.reset_running_stats()
        batch_size = torch.tensor(self._local_batch, device=ctx.device)
        dist.all_reduce(batch_size, group=ctx.workers)
        batches = self._task.batches(ctx.rank, ctx.num_workers, int(batch_size), ctx.seed)
        for count in range(1, _NUM_BATCH_NORM_CALIBRATION_BATCHES + 1):
            for norm in norms:
                norm.momentum = 1 / count
            with fork_rng(count):
                self._task.compute_loss(self.model, batches.take())
        for norm, momentum in zip(norms, momenta, strict=True):
            norm.momentum = momentum
            statistics = torch.stack([norm.running_mean, norm.running_var]).to(ctx.device) / ctx.num_workers
            dist.all_reduce(statistics, group=ctx.workers)
            norm.running_mean.copy_(statistics[0])
            norm.running_var.copy_(statistics[1])

    def close(self) -> None:
        self._backward.close()
