"""DASO: averages gradients within nodes in every step, and models across nodes in the background."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from statistics import fmean
from typing import Any, ClassVar, Literal

import torch.distributed as dist
from torch import Tensor, nn

from geartrain.comm.averaging.flat_tensors import FlatTensors
from geartrain.comm.averaging.node_groups import create_node_groups
from geartrain.comm.exchange.rounds import FlatChannel
from geartrain.comm.gradients.grad_reduce import AsyncGradReducer
from geartrain.common.compute_accounting import repeatable_hook
from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Equivalence
from geartrain.compare.conformance.local_claims import LocalSGDClaims
from geartrain.core.gradients.bucket_plan import DEFAULT_BUCKET_SIZE
from geartrain.core.gradients.buckets import Bucket, bucket_layouts, trainable_parameters
from geartrain.core.hooks import WorkerGroups
from geartrain.core.options.fields import Count, Size
from geartrain.core.strategy import Paper
from geartrain.core.strategy_api import Context, GradientSyncHooks, NoOpHooks, StepHooks, TrainingLoop
from geartrain.papers.daso.node_average import LeaderChannel, intra_node_collective_cost, rotate_node_leaders
from geartrain.papers.daso.schedule import LossAdaptiveSyncSchedule
from geartrain.papers.shared.baselines import equals_baseline
from geartrain.papers.shared.own_schedule import ScheduledLocalSGD
from geartrain.simulator.costs import local_sgd as cost
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.local_sgd import LocalSGDCostModel
from geartrain.simulator.costs.terms import (
    DEFAULT_COMPUTE,
    ComputeModel,
    Cost,
    Placement,
    Traffic,
    Workload,
    sum_traffic,
)
from geartrain.simulator.descriptions import describes
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.local.hooks import LocalSGDHooks
from geartrain.strategies.local.local_sgd import LocalSGD


@dataclass(frozen=True, kw_only=True)
class DASO(ScheduledLocalSGD):
    """Averages within each machine in every step, and between machines periodically in the background.

        every step, in each of the P machines:
            g <- mean of the machine's gradients,  x <- x - lr * g            with the task's optimizer
        every `period` steps, one worker of each machine, in turn:
            starts the all-reduce sum_m x_m between the machines
        `delay` steps later, on the same workers:
            x <- (2 * delay * x + sum_m x_m) / (2 * delay + P),               the mean for a delay of 0
            and x is broadcast within the machine
        from then until the next inter-node all-reduce starts:
            gradients are averaged only in every `local_skip`-th step; in the others, each worker applies its own
        in the first `warmup` steps, from step `cooldown` on, and in the last step of an epoch:
            x <- mean_m x_m, blocking
        after an epoch, if the loss has not fallen by 5 % in the last three:
            period <- period / 2,  delay <- delay - 1,  local_skip <- local_skip / 2,  all at least 1
            after a period of 1:  period <- max_period,  delay and local_skip <- max_period / 4

    It is `local_sgd` between machines, and takes its codecs, exchanges, aggregators and outer optimizers: the workers
    send x_m as its difference from a shared model, and the result of the outer step stands for the mean. `fragments`,
    `local_weight` and the options for clients are refused.

    Differs from the paper: epochs are counted in steps, and the schedule is fixed without `steps_per_epoch`. An average
    is merged after exactly `delay` steps and before the next one starts; with a period of 1 or 2, the authors' code
    merges after that start, and near an epoch's end it may not merge at all. Nothing is rounded unless you give
    `codec=bf16`. Machines may have different numbers of workers, which weight their models. A single machine neither
    merges nor skips. Training ends with a blocking average. Unlike the authors' code, an epoch's first average starts
    after `period` steps instead of one, when the models have barely moved apart; turns continue across epochs; and a
    merged model is not broadcast again when the next average starts.

    Args:
        period: steps between two averages of the machines, 1 or more; the authors' code starts with 4.
        delay: steps that an average takes in the background, 0 to `period`; the authors' code starts with 1. With 0
            workers wait for it.
        merge: "blend" as in the paper; "displacement" loses none of the steps that were taken during the delay.
        local_skip: steps between two gradient all-reduces within a machine while no model average is in flight; 1:
            every step. Above 1, a machine's workers drift apart until the next broadcast overwrites all but one.
        warmup: number of initial steps that each end with a blocking model average; 4 epochs in the authors' code.
        cooldown: step at which blocking averages start again; 0: never. The last 4 epochs in the authors' code.
        steps_per_epoch: number of steps after which period, delay and local_skip adapt to the loss; 0: they are fixed.
        max_period: the period that follows a period of 1; 8 in the authors' code.
        bucket_size: size at which a bucket of gradients is closed; none: one bucket for the whole model.

    Costs, for M bytes of parameters and machines of q workers: in every step an all-reduce of the gradients inside each
    machine, during backward; every `period` steps an all-reduce of the model between P workers, one of each machine, so
    each machine sends 2 M (P - 1)/P bytes, and a broadcast inside it, or two with `local_skip`. Memory: one extra copy
    of the gradients, and two float32 copies of the model.

        round = period * t_c + max(0, A - delay * t_c) + broadcast,    t_c a step with its all-reduce inside a machine,
                                                                       A the all-reduce between machines

    Use it with several devices per machine on fast links and a slow network between machines, with delay = ceil(A /
    t_c). With one worker per machine it is dasgd. A merge loses part of the progress of the last `delay` steps: keep
    the delay short compared with the period. In your own loop, `steps_per_epoch` needs the loss of every step:
    `job.observe(loss)`. Batch-norm statistics stay local to each worker, and the optimizer's
    state to each machine.

    Example:
        >>> str(DASO(period=8, delay=2))
        'daso:period=8,delay=2'
    """

    name = "daso"
    summary = "gradients are averaged inside each machine, models between machines every few steps in the background"
    paper = Paper(
        title="Accelerating Neural Network Training with Distributed Asynchronous and Selective Optimization (DASO)",
        authors="Daniel Coquelin and others",
        year=2022,
        venue="Journal of Big Data 9:14, arXiv 2104.05588",
        section="abstract, introduction and the authors' code, whose defaults these are",
    )
    needs_dense_gradients = True
    refused_options: ClassVar[Mapping[str, str]] = {
        "fragments": "its schedule is for the whole model",
        "local_weight": "it derives that weight from the delay and the number of machines",
    }

    period: Count = 4
    delay: int = 1
    merge: Literal["displacement", "blend"] = "blend"
    local_skip: Count = 1
    warmup: int = 0
    cooldown: int = 0
    steps_per_epoch: int = 0
    max_period: Count = 8
    bucket_size: Size | None = DEFAULT_BUCKET_SIZE

    @property
    def is_plain_on_one_worker(self) -> bool:
        return self.takes_the_mean and self.inner_optimizer == "task"  # a single machine does not merge

    @property
    def initial_sync_schedule(self) -> LossAdaptiveSyncSchedule:
        """The intervals between model averages at the start of training, before they adapt to the loss."""
        return LossAdaptiveSyncSchedule(self.period, self.delay, self.local_skip)

    @property
    def profiling_steps(self) -> int:
        return self.warmup

    def create_hooks(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        if self.steps_per_epoch and ctx.uses_meta_tensors:
            raise StrategyError(f"{self} adapts to the loss, which a timing-only run lacks; leave out steps_per_epoch")
        if self.is_idle(ctx):
            return NoOpHooks()
        return DASOHooks(self, ctx, loop)

    def has_rounds(self, num_nodes: int) -> bool:
        """Return whether models are exchanged. On a single machine, only an outer optimizer needs rounds."""
        return num_nodes > 1 or not self.takes_the_mean


@describes(DASO)
class DASOCostModel(LocalSGDCostModel):
    """The cost of a step of `daso`."""

    strategy: DASO
    includes_accumulation = False

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        """Estimate the time, traffic and memory of a mean training step, outside warm-up and cool-down.

        A node's workers take turns in the inter-node all-reduce, so its traffic is averaged over them.
        """
        strategy = self.strategy
        workload = self.trained_workload(workload)
        compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model)
        turns = rotate_node_leaders(placement.nodes[: placement.num_workers], strategy)
        num_nodes = len(turns[0])
        has_rounds = strategy.has_rounds(num_nodes)

        # Within a node: an all-reduce per bucket, of which backward hides a part.
        groups, numels = cost_terms.plan_buckets(workload, strategy.bucket_size)
        buckets = [intra_node_collective_cost(placement, "all_reduce", n, workload.element_size) for n in numels]
        bucket_seconds = [seconds for seconds, _ in buckets]
        intra_node_exposed = cost_terms.exposed_comm_time(compute, workload, groups, bucket_seconds, overlap=True)
        step_seconds = compute.forward_backward + intra_node_exposed + compute.update
        reducing_steps = strategy.period
        if num_nodes > 1:
            reducing_steps = sum(
                map(strategy.initial_sync_schedule.should_all_reduce_gradients, range(strategy.period))
            )
        traffic = [sent for _, sent in buckets] * reducing_steps * len(turns)

        # Between nodes: local SGD among each turn's leaders, without overlap so far, and then their broadcasts.
        rounds: tuple[cost.RoundProfile, ...] = ()
        if placement.num_workers > 1 or has_rounds:
            local_weight = merge_weight(strategy.delay, num_nodes)
            rounds = cost.profile_rounds(
                workload, strategy.create_fragments, local_weight, cache_key=(strategy, num_nodes)
            )
        if not has_rounds:
            rounds = tuple(replace(profile, buckets=(), op_costs=()) for profile in rounds)
        num_broadcasts = 0
        if has_rounds:
            num_broadcasts = 2 if strategy.local_skip > 1 and strategy.delay and num_nodes > 1 else 1
        costs = []
        broadcast_seconds = 0.0
        for turn, leaders in enumerate(turns):
            costs.append(
                cost.mean_step_cost(
                    workload,
                    placement.subgroup(leaders, [leaders]),
                    compute,
                    compute_model,
                    rounds,
                    strategy,
                    period=1,  # so that it gives the totals of a round
                    delay=0,
                    warmup=0,
                    accumulates=placement.num_workers > 1,  # the buckets keep the gradients too
                )
            )
            sent_by_leader = dict(zip(leaders, costs[-1].sent, strict=True))
            traffic.append([sent_by_leader.get(rank, Traffic()) for rank in range(placement.num_workers)])
            size = max(4, workload.element_size)
            seconds, sent = intra_node_collective_cost(placement, "broadcast", workload.num_parameters, size, turn)
            broadcast_seconds += num_broadcasts * seconds / len(turns)
            traffic += [sent] * num_broadcasts
        sent = [total.amortized(strategy.period * len(turns)) for total in sum_traffic(traffic, placement.num_workers)]
        inter_node_seconds = fmean(each.exposed_communication for each in costs)
        inter_node_exposed = max(0.0, inter_node_seconds - strategy.delay * step_seconds)

        exposed = reducing_steps * intra_node_exposed + inter_node_exposed + broadcast_seconds
        communication = reducing_steps * sum(bucket_seconds) + inter_node_seconds + broadcast_seconds
        plain_step = compute.forward_backward + compute.update
        return replace(
            costs[0],
            compute=plain_step + (costs[0].compute - plain_step) / strategy.period,
            codec=costs[0].codec / strategy.period,
            exposed_communication=exposed / strategy.period,
            hidden_communication=max(0.0, communication - exposed) / strategy.period,
            sent=tuple(sent),
            notes=("between warm-up and cool-down",) if strategy.warmup or strategy.cooldown else (),
        )


@describes(DASO)
class DASOClaims(LocalSGDClaims):
    """The results that `daso` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        """Return the configurations in which DASO trains like another strategy, given one worker per machine.

        On a single machine, DASO is the same as `ddp`.
        """
        return (
            Equivalence(DASO(period=1, delay=0), "close", DDP(), needs_linear_optimizer=True),
            Equivalence(DASO(delay=0), "equals", LocalSGD()),
            Equivalence(DASO(warmup=1000), "equals", DASO(period=1, delay=0)),
            Equivalence(DASO(cooldown=1), "equals", DASO(period=1, delay=0)),
            *equals_baseline(DASO(), "dasgd:local_weight=0.5", num_workers=2),
        )


def merge_weight(delay: int, num_nodes: int) -> float:
    """Return the weight of a node's own model in a merge: it counts 2 * delay times, and each sent model once."""
    return 2 * delay / (2 * delay + num_nodes)


class NodeGradients(GradientSyncHooks):
    """Averages the gradients within a node, in the steps for which `is_due` returns True."""

    def __init__(self, strategy: DASO, ctx: Context, loop: TrainingLoop, is_due: Callable[[], bool]) -> None:
        group = create_node_groups(ctx)
        assert group is not None, "every worker is on a node"
        self.group = group
        self._loss_scale = loop.loss_scale
        self._is_due = is_due

        def weight_within_node() -> float:
            if strategy.weights == "equal":
                return 1 / group.size()
            return loop.batch_weight() / (group.size() / ctx.num_workers)

        layouts = bucket_layouts(trainable_parameters(loop.model), strategy.bucket_size)
        node_loop = replace(loop, batch_weight=weight_within_node)
        super().__init__(node_loop, layouts, AsyncGradReducer(group), group, overlap=True)

    def after_backward(self) -> None:
        super().after_backward()
        if self._loss_scale() != 1:
            for flat in self._buckets.flat_buffers:
                flat.mul_(self._loss_scale())

    def _start_bucket(self, bucket: Bucket) -> None:
        # After an overflow in a step without an all-reduce, the workers of a node have different loss scales.
        if self._loss_scale() != 1:
            bucket.flat.div_(self._loss_scale())
        if self._is_due():
            super()._start_bucket(bucket)


class DASOHooks(LocalSGDHooks):
    """Runs the rounds of `local_sgd` between the nodes' leaders, on DASO's schedule. All keep the shared model."""

    _changes: LeaderChannel

    def __init__(self, strategy: DASO, ctx: Context, loop: TrainingLoop) -> None:
        self._daso = strategy
        self._nodes = list(ctx.nodes[: ctx.num_workers])
        self._num_nodes = len(set(self._nodes))
        self._gradients = NodeGradients(strategy, ctx, loop, self._should_all_reduce_gradients)
        super().__init__(replace(strategy, warmup=0), ctx, loop)  # this warm-up averages models, not gradients
        self._schedule = strategy.initial_sync_schedule
        self._loss: Tensor | None = None  # of this worker, summed over the epoch
        self._last_sync_step = 0  # all models were equal after it; periods are counted from it
        self._placement_changed = False  # whether the checkpoint had another rank-to-node mapping
        self._node_may_drift = False  # once its workers' optimizers have seen different gradients, it stays so

    def _create_channel(self, messages: dict[int, FlatTensors]) -> FlatChannel:
        return LeaderChannel(self._daso, self._ctx, messages, self._gradients.group, background=self._daso.delay > 0)

    # --- gradients within the node ------------------------------------------------------------------------------------

    def gradient_group(self, ctx: WorkerGroups) -> dist.ProcessGroup | None:
        return self._gradients.group

    @repeatable_hook
    def on_grad_ready(self, parameter: nn.Parameter, *, last: bool) -> None:
        self._gradients.on_grad_ready(parameter, last=last)

    def after_backward(self) -> None:
        self._gradients.after_backward()

    def _should_all_reduce_gradients(self) -> bool:
        step = self._step + 1
        # A single node need not broadcast, so its workers would not agree again after a skipped all-reduce.
        if self._num_nodes == 1 or self._is_blocking_step(step):
            return True
        return self._schedule.should_all_reduce_gradients(step - self._last_sync_step)

    # --- the schedule -------------------------------------------------------------------------------------------------

    def observe(self, loss: Tensor) -> None:
        if not self._daso.steps_per_epoch:
            return
        earlier_losses = 0.0 if self._loss is None else self._loss
        self._loss = loss.detach() + earlier_losses

    def _is_epoch_end(self, step: int) -> bool:
        return self._daso.steps_per_epoch > 0 and step % self._daso.steps_per_epoch == 0

    def _is_blocking_step(self, step: int) -> bool:
        """Return whether `step`, counted from 1, ends with a blocking average of all models."""
        is_warmup = step <= self._daso.warmup
        is_cooldown = 0 < self._daso.cooldown <= step
        return is_warmup or is_cooldown or self._is_epoch_end(step)

    def after_step(self) -> None:
        self._step += 1
        if self._placement_changed:
            # Workers that now share a node may hold different models, and averaging gradients would not join them.
            self._placement_changed = False
            self._average_now()
        if not self._daso.has_rounds(self._num_nodes):
            return
        if self._schedule.local_skip > 1 and self._num_nodes > 1:
            self._node_may_drift = True
        if self._is_epoch_end(self._step):
            self._adapt_period_to_loss()
        if self._is_blocking_step(self._step) or self._last_sync_step == self._step:
            self.finish()
            return
        self._merge_if_due()  # with delay == period, in the step in which the next round starts
        if (self._step - self._last_sync_step) % self._schedule.period == 0:
            if self._schedule.delay:
                self._send_changes(0, self._schedule.delay)
            else:
                self._average_now()

    def _adapt_period_to_loss(self) -> None:
        """All-reduce the epoch's loss, and average models across nodes more often if it has stopped falling."""
        if self._loss is None:
            raise StrategyError(
                f"{self._daso} adapts to the loss, but the training loop did not report it.\n"
                "  call job.observe(loss) in every step, or leave out steps_per_epoch"
            )
        mean = self._loss / (self._daso.steps_per_epoch * self._ctx.num_workers)
        dist.all_reduce(mean, group=self._ctx.workers)
        self._loss = None
        # The last epoch of the warm-up sets the loss that the next ones have to beat.
        if self._step >= self._daso.warmup:
            self._schedule = self._schedule.after_epoch(mean.item(), self._daso.max_period)

    def finish(self) -> None:
        """Give all workers the same model."""
        if self._daso.has_rounds(self._num_nodes) and self._last_sync_step < self._step:
            self._average_now()

    def _average_now(self) -> None:
        self._receive()
        if self._round is None or self._progress[0].sent_after < self._step:
            self._send_changes(0, delay=0)  # an older round is not merged, which would lose the steps since then
            self._receive()
        self._merge()
        self._last_sync_step = self._step

    def _merge(self) -> None:
        if self._round is None:
            return
        self._round = None
        fragment = self._fragments[0]
        progress = self._progress[0]
        delay = self._step - progress.sent_after
        keeps_loaded_weights = progress.is_stale
        if not keeps_loaded_weights and delay:
            fragment.merge(merge_weight(delay, self._num_nodes))
        elif not keeps_loaded_weights:
            fragment.theta.unpack_parameters()
        if delay and self._node_may_drift and self._gradients.group.size() > 1:
            fragment.buffer.pack_parameters()
            self._changes.broadcast()
            if not self._changes.is_leader and not keeps_loaded_weights:
                fragment.buffer.unpack_parameters()
        self._changes.end_turn()

    # --- state --------------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        return {
            **super().state_dict(),
            "nodes": self._nodes,
            "turn": self._changes.turn,
            "last_sync_step": self._last_sync_step,
            "node_may_drift": self._node_may_drift,
            "schedule": asdict(self._schedule),
            "loss": self._loss,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._placement_changed = state["nodes"] != self._nodes
        if self._placement_changed:  # the new leaders of a turn may have saved different states of the codec
            state = {**state, "shared": self._changes.reducer.shared_state_dict(), "turn": 0}
        super().load_state_dict(state)
        self._changes.turn = state["turn"]
        self._last_sync_step = state["last_sync_step"]
        self._node_may_drift = state["node_may_drift"] or self._placement_changed
        self._schedule = LossAdaptiveSyncSchedule(**state["schedule"])
        self._loss = state["loss"]
