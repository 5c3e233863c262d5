"""Simulate the step of `geartrain.analysis.studies.sharded` on meta tensors, to check that model.

    forward     all-gather layer 1; then compute each layer while all-gathering the next
    backward    from last to first, compute each layer while reduce-scattering the one after; then layer 1

Overlapped collectives run in sequence in a background task.

Source: derived, like the analytical model. See examples/fsdp2.py for the same on real processes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
import torch.distributed as dist

from geartrain.analysis.studies.sharded import ELEMENT_BYTES, DecoderShape, ShardedLayout, TrainingHardware, shard_numel
from geartrain.common.torch_compat import all_gather_single, reduce_scatter_single
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.capture.accounting import charge
from geartrain.perf.compute.compute import OpCost, Roofline
from geartrain.training.core.context import Context

Collective = Callable[[], object]


def simulated_step(
    model: DecoderShape, machines: TrainingHardware, layout: ShardedLayout, *, batch: int, seq_len: int = 4096
) -> float:
    """Return the simulated seconds of one step. Supports only full sharding without a pipeline."""
    program = _ShardedStepProgram(model, machines, layout, batch, seq_len)
    engine = SimulatedEngine(Roofline(machines.efficiency))
    record = engine.run(program, machines.cluster, workers=layout.ranks, meta=True)
    marks = [log.steps[0] for log in record.logs]
    return max(mark.end for mark in marks) - min(mark.begin for mark in marks)


@dataclass(frozen=True)
class _ShardedStepProgram:
    model: DecoderShape
    machines: TrainingHardware
    layout: ShardedLayout
    batch: int
    seq_len: int

    def __call__(self, ctx: Context) -> None:
        ctx.mark_step(0, "begin")
        _ShardedRank(self, ctx).step()
        ctx.mark_step(0, "end")


class _ShardedRank:
    """One rank's buffers, reused for every layer, and its part of the sharded step."""

    def __init__(self, program: _ShardedStepProgram, ctx: Context) -> None:
        model, layout = program.model, program.layout
        self._ctx, self._layers, self._reshard = ctx, model.num_layers, layout.reshard
        self._tp = layout.tensor
        ranks = range(layout.ranks)
        tp_groups = [ctx.group(ranks[first : first + layout.tensor]) for first in ranks[:: layout.tensor]]
        dp_groups = [ctx.group(ranks[first :: layout.tensor]) for first in range(layout.tensor)]
        self._tp_group = next(group for group in tp_groups if group is not None)
        self._dp_group = next(group for group in dp_groups if group is not None)
        tokens = program.batch / layout.replicas * program.seq_len
        flop = model.flop_per_token(program.seq_len) / model.num_layers * tokens / layout.tensor
        self._forward = OpCost("forward", flop=flop / 3, nbytes=0.0, dtype="bf16")
        self._backward = OpCost("backward", flop=2 * flop / 3, nbytes=0.0, dtype="bf16")
        numel = shard_numel(model, program.machines, layout)
        self._shard = self._empty(numel)
        self._layer = self._empty(numel * layout.replicas)
        self._activations = self._empty(round(tokens * model.hidden_size))

    def _empty(self, numel: int) -> torch.Tensor:
        tensor = torch.empty(numel, dtype=torch.bfloat16, device=self._ctx.device)
        assert tensor.element_size() == ELEMENT_BYTES
        return tensor

    def step(self) -> None:
        self._gather()
        for layer in range(self._layers):
            self._compute_overlapped(self._forward, [self._gather] * (layer + 1 < self._layers))
        for layer in reversed(range(self._layers)):
            collectives: list[Collective] = [self._scatter] * (layer + 1 < self._layers)
            collectives += [self._gather] * (self._reshard and layer > 0)
            self._compute_overlapped(self._backward, collectives)
        self._scatter()

    def _compute_overlapped(self, cost: OpCost, collectives: list[Collective]) -> None:
        """Compute a layer while `collectives` run in sequence in the background."""

        def run_collectives() -> None:
            for collective in collectives:
                collective()

        background = self._ctx.spawn(run_collectives, "parameters")
        charge(cost)
        if self._tp > 1:
            for _ in range(2):
                dist.all_reduce(self._activations, group=self._tp_group)
        background.join()

    def _gather(self) -> None:
        all_gather_single(self._layer, self._shard, group=self._dp_group)

    def _scatter(self) -> None:
        reduce_scatter_single(self._shard, self._layer, group=self._dp_group)
