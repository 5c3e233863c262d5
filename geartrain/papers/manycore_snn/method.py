"""Model-parallel training of a spiking network, in which ranks exchange spike indices instead of weights."""

from __future__ import annotations

import copy
import math
from collections import Counter
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional

from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Claims
from geartrain.core.optim.optimizer_scope import OptimizerScope
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.options.fields import Proportion
from geartrain.core.splits import shard_range
from geartrain.core.strategy import Paper, Requirements, Strategy, TrainingEffect
from geartrain.core.strategy_api import Batches, Context, StepResult, Task, Worker
from geartrain.papers.manycore_snn.network import SpikingNetwork
from geartrain.papers.manycore_snn.spike_exchange import SparseSpikes, SpikeExchange
from geartrain.papers.manycore_snn.task import SPIKING_TASKS
from geartrain.simulator.descriptions import describes

# As in the authors' accuracy runs.
_INITIAL_GRAD_THRESHOLD = -100.0
_THRESHOLD_DECAY = 0.5
_THRESHOLD_WARMUP_STEPS = 14  # from then on, the threshold is within 0.01 of its final value


@dataclass(frozen=True, kw_only=True)
class ManycoreSNN(Strategy):
    """Each worker holds some neurons of every spiking layer, with their weights and optimizer state.

        forward:   all-gather the indices of the active neurons; add up the weights of those that spiked
        backward:  all-reduce one gradient per index; weight gradients stay on their worker

    A neuron is active while its potential is above the task's `grad_threshold`. Differs from the paper: the spikes of
    all time steps travel together, once per layer, and are not padded to a fixed size.

    Args:
        max_activity: the fraction of a layer that may be active per sample and time step, at least one neuron. Beyond
            it, neurons without a spike are dropped first, then spikes. Evaluation drops nothing.
        threshold_warmup: start `grad_threshold` at -100, and halve its distance from the task's value in every step,
            as the authors do. Silent neurons then get gradients too in the first ten steps, which send more.

    Costs, per layer: 4 bytes to every other worker for each active neuron, sample and time step, and an all-reduce of
    as many gradients. The logits are all-reduced once.

    Use it for a spiking task with wide layers and few spikes. With small layers or long sequences, `ddp` sends less.

    Example:
        >>> str(ManycoreSNN(max_activity=0.05))
        'manycore_snn:max_activity=0.05'
    """

    name = "manycore_snn"
    summary = "spiking networks: workers split the neurons and exchange only spike indices"
    paper = Paper(
        title="Harnessing Manycore Processors with Distributed Memory for Accelerated Training of Sparse and "
        "Recurrent Models",
        authors="Jan Finkbeiner et al.",
        year=2024,
        venue="arXiv 2311.04386",
        section="the introduction and the authors' code",
    )
    task_kind = SPIKING_TASKS
    requirements = Requirements(data_dependent=True)
    on_resize = "parts"
    attach_unsupported_reason = "it splits the neurons of a SpikingTask"
    splits_model = True

    max_activity: Proportion = 1.0
    threshold_warmup: bool = False

    @property
    def effect(self) -> TrainingEffect:
        return "lossy" if self.max_activity < 1 or self.threshold_warmup else "exact"

    @property
    def profiling_steps(self) -> int:
        return _THRESHOLD_WARMUP_STEPS if self.threshold_warmup else 0

    @property
    def optimizer_split_granularity(self) -> OptimizerScope:
        return "element"

    def check_task(self, task: Task, num_workers: int) -> None:
        if task.autocast:
            raise StrategyError("manycore_snn does not support autocast; leave it out, or use ddp")
        if type(task.build_model(0)) is not SpikingNetwork:
            raise StrategyError("manycore_snn can split only the network that SpikingTask builds; use ddp")
        super().check_task(task, num_workers)

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        return 0, 1  # every rank computes its neurons for the whole batch

    def bind(self, ctx: Context, task: Task) -> Worker:
        return NeuronShardWorker(ctx, task, self.max_activity, self.threshold_warmup)


@describes(ManycoreSNN)
class ManycoreSNNClaims(Claims):
    """The results that `manycore_snn` must reproduce."""

    matches_single_process = False  # sparse sums round differently


class ShardedSpikingNetwork(nn.Module):
    """Computes a `SpikingNetwork` on sparse spikes. It takes over the layers, and shards their weights by row.

    Attributes:
        spike_counts: The "possible", "fired" and "dropped" spikes of all layers and ranks in the last forward pass.
    """

    def __init__(self, network: SpikingNetwork, ctx: Context, max_activity: float) -> None:
        # Import lazily: DTensor is slow to load, and predictions do not need it.
        from torch.distributed.tensor import Shard, distribute_tensor

        super().__init__()
        self._group = ctx.workers
        self._neuron = network.neuron
        self.layers: Any = network.layers
        self.readout: Any = network.readout
        mesh = ctx.mesh(("neurons", ctx.num_workers))
        for layer in (*self.layers, self.readout):
            # All ranks built the same weights, so each takes its rows without communication.
            sharded = distribute_tensor(layer.weight.detach(), mesh, [Shard(0)], src_data_rank=None)
            layer.weight = nn.Parameter(sharded)
        self._exchanges = []
        for weight in self.layers.parameters():
            width = len(weight)
            capacity = max(1, round(max_activity * width))
            owned = self._local_neuron_range(width)
            self._exchanges.append(SpikeExchange(ctx.workers, self._neuron, width, owned, capacity))
        self.spike_counts: dict[str, int] = {}

    def warm_up_grad_threshold(self, step: int) -> None:
        """Set the potential above which neurons get gradients to its value in the zero-based `step` of the warm-up."""
        final = self._neuron.grad_threshold
        if final <= _INITIAL_GRAD_THRESHOLD:
            return
        grad_threshold = final + (_INITIAL_GRAD_THRESHOLD - final) * _THRESHOLD_DECAY**step
        for exchange in self._exchanges:
            exchange.neuron = replace(self._neuron, grad_threshold=grad_threshold)

    def _local_neuron_range(self, num_rows: int) -> range:
        """Return the rows of a weight that `Shard(0)` gives this rank."""
        chunk = math.ceil(num_rows / self._group.size())
        rank = self._group.rank()
        return range(num_rows)[rank * chunk : (rank + 1) * chunk]

    def forward(self, inputs: Tensor) -> Tensor:
        """Map spike trains `(batch, time, channels)` to logits `(batch, classes)`. Both are the same on all ranks."""
        batch, time_steps, _ = inputs.shape
        spikes = SparseSpikes.from_dense(inputs.flatten(0, 1))
        for layer, exchange in zip(self.layers, self._exchanges, strict=True):
            currents = spikes.apply_linear(layer.weight.to_local()).unflatten(0, (batch, time_steps))
            spikes = exchange(self._neuron.integrate(currents).flatten(0, 1))
        self.spike_counts = {
            "possible": batch * time_steps * sum(exchange.width for exchange in self._exchanges),
            "fired": sum(exchange.num_spikes for exchange in self._exchanges),
            "dropped": sum(exchange.num_dropped for exchange in self._exchanges),
        }
        # Giving all time steps of a sample the same row makes the readout sum over time.
        spikes_by_sample = replace(spikes, rows=spikes.rows // time_steps, num_rows=batch)
        return self._gather_logits(spikes_by_sample.apply_linear(self.readout.weight.to_local()))

    def _gather_logits(self, local_logits: Tensor) -> Tensor:
        classes = self._local_neuron_range(self.readout.out_features)
        logits = functional.pad(local_logits, (classes.start, self.readout.out_features - classes.stop))
        # The other ranks' classes are zero, so the sum gathers them. It works in place, unseen by autograd: every rank
        # computes the whole loss, so backward needs no communication here.
        dist.all_reduce(logits.detach(), group=self._group)
        return logits


class NeuronShardWorker(Worker):
    """Trains a shard of a spiking network, logging the fraction of neurons that spiked and the dropped spikes."""

    def __init__(self, ctx: Context, task: Task, max_activity: float, threshold_warmup: bool) -> None:
        self._ctx = ctx
        self._task = task
        self._threshold_warmup = threshold_warmup
        network = task.build_model(ctx.seed)
        assert isinstance(network, SpikingNetwork)
        self._meta_network = copy.deepcopy(network).to("meta")
        self._sharded = ShardedSpikingNetwork(network, ctx, max_activity)
        self.model = self._sharded
        self._optimizer = OptimizerStep(task, self._sharded)
        self._spike_totals: Counter[str] = Counter()

    @property
    def nonfinite_flag_param(self) -> Tensor:
        return torch.zeros(1)  # all workers compute the same loss, so each detects divergence itself

    def step(self, batches: Batches) -> StepResult:
        self.model = self._sharded  # `gather_full_model` may have replaced it with a dense copy
        batch = batches.take().to(self._ctx.device)
        if self._threshold_warmup:
            # The optimizer's count of steps also survives a resume with another number of workers.
            self._sharded.warm_up_grad_threshold(self._optimizer.schedule_state_dict()["steps"])
        self._optimizer.zero_grad()
        loss = self._task.compute_loss(self._sharded, batch).mean
        loss.backward()
        self._optimizer.step()
        counts = self._sharded.spike_counts
        self._spike_totals.update(counts)
        samples = shard_range(batch.num_samples, self._ctx.num_workers, self._ctx.rank)  # count shared samples once
        values = {"activity": counts["fired"] / counts["possible"], "dropped_spikes": counts["dropped"]}
        return StepResult(loss.item(), len(samples), values=values)

    def finish(self) -> None:
        totals = self._spike_totals
        if not totals:
            return
        activity = totals["fired"] / totals["possible"]
        dropped = totals["dropped"] / max(totals["fired"], 1)
        self.notes = (f"{activity:.1%} of the neurons spiked per time step; {dropped:.1%} of the spikes were dropped",)

    def gather_full_model(self) -> None:
        weights = {name: weight.full_tensor() for name, weight in self.model_state_dict().items()}
        self.model = copy.deepcopy(self._meta_network)
        self.model.load_state_dict(weights, assign=True)

    def model_state_dict(self) -> dict[str, Any]:
        return self._sharded.state_dict()

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model_state_dict(), "optimizer": self._optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._sharded.load_state_dict(state["model"])
        self._optimizer.load_state_dict(state["optimizer"])
