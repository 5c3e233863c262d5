"""Krizhevsky's "one weird trick": data parallelism for convolutions, tensor parallelism for the final linear layers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.common.options import Option
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.layout import ActivationExchange, ParallelLayout, ShardedHead
from geartrain.core.optim.shardability import check_optimizer_shardable
from geartrain.core.options.fields import Positive
from geartrain.core.strategy import Paper, Strategy, TrainingEffect
from geartrain.core.strategy_api import Batches, Context, Service, StepResult, Task, Worker
from geartrain.papers.one_weird_trick.forward import (
    find_final_linear_layers,
    verify_head_can_be_sharded,
)
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import CostBasedChoice
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.simulator.graph.cost import layout_cost
from geartrain.simulator.graph.sharded_classifier import (
    classifier_linear_names,
    with_global_batch,
)
from geartrain.simulator.models.workload_cache import cached_task_workload
from geartrain.simulator.search_space import SearchSpace
from geartrain.simulator.timing_only.step_graph_replay import StepGraphReplayWorker
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single


@dataclass(frozen=True, kw_only=True)
class OneWeirdTrick(CostBasedChoice, Strategy):
    """Replicates a CNN's convolutions and shards its final linear layers, the head, by output features.

        a_i = convolutions(x_i)                         on each worker's own samples
        each round    send some of the a_i to all workers; forward and backward of the head; return their gradients
        backward of the convolutions                    all-reduce their gradients; the head's are never sent

    Differs from the paper: activations travel in the backend's collectives instead of point-to-point copies, and each
    worker computes the loss of its own samples, so that labels are never sent.

    Args:
        exchange: the samples of a round. "gather" (the paper's scheme a): all, in one round. "broadcast" (b): those of
            one worker. "interleave" (c): a part of every worker's. With several rounds, transfers overlap with compute.
        update_every_round: update the head after each round, so that its batch size is that of one worker, while the
            convolutions use the global batch. Training then no longer equals that of one process.
        head_lr_scale: multiplier of the head's learning rate with `update_every_round`; none: 1 / rounds, the linear
            scaling rule.
        head_start: name of the first linear layer to shard; none: the first one after the last convolution.

    Costs, per worker and step, for W workers with b samples each: b A (W - 1) bytes for the head's inputs of A bytes
    per sample, b N (W - 1) for each linear layer's outputs of N bytes, as much again in backward, and an all-reduce of
    the other layers' gradients. The head and its optimizer state take 1/W of the memory.

    Use it if the head holds most of the parameters, as in VGG, and the links are too slow for `ddp` to hide its
    all-reduce. Otherwise prefer `ddp`. Its traffic grows with W, so it suits one node or a few. It gains nothing for
    ResNets.

    Example:
        >>> str(OneWeirdTrick(exchange="broadcast", update_every_round=True))
        'one_weird_trick:exchange=broadcast,update_every_round=true'
    """

    name = "one_weird_trick"
    summary = "data-parallel convolutions, with the final linear layers sharded"
    paper = Paper(
        title="One weird trick for parallelizing convolutional neural networks",
        authors="Alex Krizhevsky",
        year=2014,
        venue="arXiv 1404.5997",
        section="sections 4 to 7, and the author's code",
    )
    on_resize = "parts"
    attach_unsupported_reason = "it shards the final linear layers and runs their forward and backward passes itself"
    splits_model = True

    exchange: ActivationExchange = "interleave"
    update_every_round: bool = False
    head_lr_scale: Positive | None = None
    head_start: str | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.update_every_round and self.exchange == "gather":
            raise StrategyError("update_every_round needs several rounds; give exchange=interleave or broadcast")
        if self.head_lr_scale is not None and not self.update_every_round:
            raise StrategyError("head_lr_scale applies to updates between rounds; give update_every_round=true")

    @property
    def effect(self) -> TrainingEffect:
        return "partial" if self.update_every_round else "exact"

    def build_layout(self, linear_layers: Sequence[str], num_workers: int) -> ParallelLayout:
        """Return the parallel layout that shards these linear layers."""
        if not linear_layers:
            raise StrategyError(
                "one_weird_trick needs a model that ends in trainable nn.Linear layers with inputs of shape "
                "(batch, features).\n  use ddp, or tensor_parallel for a transformer"
            )
        first = self.head_start or linear_layers[0]
        if first not in linear_layers:
            raise StrategyError(f"head_start={first} is not one of the final linear layers: {', '.join(linear_layers)}")
        layers = tuple(linear_layers[linear_layers.index(first) :])
        head = ShardedHead(layers=layers, exchange=self.exchange, update_every_round=self.update_every_round)
        return ParallelLayout(mesh=(("dp", num_workers),), head=head)

    def _verified_layout(self, task: Task, num_workers: int) -> ParallelLayout:
        if self.update_every_round and task.autocast == torch.float16:
            raise StrategyError("update_every_round cannot undo updates after a float16 overflow; use bfloat16")
        model = task.build_model(0)
        check_optimizer_shardable(task.build_optimizer(model), "element", self.name)
        if self.update_every_round:
            check_optimizer_shardable(task.build_optimizer(model), "partial_steps", self.name)
        layout = self.build_layout(find_final_linear_layers(task, model), num_workers)
        assert layout.head is not None
        verify_head_can_be_sharded(task, model, layout.head)
        return layout

    def check_task(self, task: Task, num_workers: int) -> None:
        if num_workers == 1:
            return
        if isinstance(task, TimingOnlyTask):
            self.build_layout(classifier_linear_names(task.workload), num_workers)
        else:
            self._verified_layout(task, num_workers)

    def choose_options(
        self,
        workload: Workload | None,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel = DEFAULT_COMPUTE,
        task: Task | None = None,
    ) -> OneWeirdTrick:
        if placement.speeds is not None:
            raise StrategyError(
                "one_weird_trick gives all workers equal shards of the head; leave out {}", Option("batch_split")
            )
        return self

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        if ctx.num_workers == 1:
            return Single().bind(ctx, task)
        if ctx.uses_meta_tensors:
            workload = task.workload if isinstance(task, TimingOnlyTask) else cached_task_workload(task)
            layout = self.build_layout(classifier_linear_names(workload), ctx.num_workers)
            return SimulatedShardedHeadWorker(ctx, task, layout)
        # Import lazily: DTensor and FSDP take as long to load as PyTorch, and predictions do not need them.
        from geartrain.papers.one_weird_trick.worker import ShardedHeadWorker

        with untimed():
            layout = self._verified_layout(task, ctx.num_workers)
        return ShardedHeadWorker(ctx, task, layout, self.head_lr_scale)


@describes(OneWeirdTrick)
class OneWeirdTrickCostModel(CostModel):
    """The cost of a step of `one_weird_trick`."""

    strategy: OneWeirdTrick

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        num_workers = placement.num_workers
        if num_workers == 1:
            return CostModel.of(Single()).step_cost(workload, placement, batch, compute_model)
        strategy.choose_options(workload, placement, batch)  # raises for unequal batch sizes
        layout = strategy.build_layout(classifier_linear_names(workload), num_workers)
        assert layout.head is not None
        cost = layout_cost(workload, with_global_batch(layout, batch), placement, batch, compute_model)
        notes = [f"sharded over {num_workers} workers: {', '.join(layout.head.layers)}"]
        if strategy.exchange != "gather":
            notes.append(
                "optimistic on a slow network, where overlapping rounds compete for links; "
                f"check with {Option('simulate', True)}"
            )
        return replace(cost, notes=tuple(notes))


@describes(OneWeirdTrick)
class OneWeirdTrickSearchSpace(SearchSpace):
    """What the searches try for `one_weird_trick`."""

    options = {"exchange": ("gather", "interleave")}


@describes(OneWeirdTrick)
class OneWeirdTrickClaims(Claims):
    """The results that `one_weird_trick` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(OneWeirdTrick(), "equals", Single(), num_workers=1),
            Equivalence(OneWeirdTrick(), "close", DDP()),
        )


class SimulatedShardedHeadWorker(StepGraphReplayWorker):
    """Simulates a step with a sharded classifier head, whose sub-batches depend on the batch sizes of all ranks."""

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take()
        global_batch = round(batch.num_samples / batch.weight)
        layout = with_global_batch(self.local_model.layout, global_batch)
        if layout != self.local_model.layout:
            self.local_model = replace(self.local_model, layout=layout)
        self.replay(batch.num_samples)
        return StepResult(None, batch.num_samples)
