"""Reviews a running `auto` job from time to time, and changes its exchange if necessary.

An elastic job adapts to its nodes and links. A fixed cluster keeps its first choice unless its replicas drift apart.

All workers must reach the same decision after the same step. So a decision depends only on the `ReviewState`, on what
the review has gathered from all members, and on the record that an elastic job has committed for it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

from geartrain.auto import rule
from geartrain.auto.choice import describe_forecast, describe_untimed, list_values, parse_choice
from geartrain.auto.drift_deadline import DriftDeadline
from geartrain.auto.hardware import memory_for_exchange
from geartrain.auto.links import MeasuredLink, measure_node_links
from geartrain.auto.review import (
    MIN_REVIEW_STEPS,
    MODELS_PER_CHANGE,
    PAYBACK,
    TRAINING_PER_RETRY,
    AdaptationLimits,
    Proposal,
    Review,
    ReviewState,
    WorkerObservation,
    exchange_for_lone_node,
    is_faster_with_standby,
    is_similar,
    keeps_stream_for_lost_node,
    propose,
    standby_steps,
)
from geartrain.auto.step_timer import StepTimer
from geartrain.auto.switch import SwitchingHooks
from geartrain.checkpoint.barrier import CheckpointBarrier
from geartrain.common.compute_accounting import untimed
from geartrain.common.units import format_time
from geartrain.core.adaptation import StrategyChange
from geartrain.core.context import Context
from geartrain.core.elastic import ElasticNode
from geartrain.core.gradients.sparse_gradients import modules_with_sparse_gradients
from geartrain.core.hooks import StepHooks, TaskLoop, TrainingLoop
from geartrain.core.membership import Members
from geartrain.core.results.forecast import Forecast
from geartrain.core.strategy import Strategy, is_sharding_invariant
from geartrain.core.strategy_parser import replace_options
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.local.drift import DRIFT_LIMIT, DriftMonitor, min_window_steps
from geartrain.strategies.local.local_sgd import LocalSGD, LocalSGDHooks
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.trainer.run.choice import format_decision

logger = logging.getLogger(__name__)

# All of these are chosen, not measured.
_TIMED_STEPS = 8
_STEPS_TO_MEASURE = 3
_MIN_ROUNDS_PER_REVIEW = 4
_MAX_SECONDS_PER_REVIEW = 60.0
_CHANGED_TIME_RATIO = 1.3
_MIN_COMPUTE_SPEEDUP = 1.05
_MAX_SLOW_REVIEWS = 2
_MAX_REMEMBERED_NODES = 256


def exchange_of(strategy: Strategy) -> Strategy | None:
    """Return the part of `strategy` that synchronizes its replicas, or None if it has none that can be replaced."""
    if isinstance(strategy, Parallel):
        return strategy.replicate
    if isinstance(strategy, DDP | LocalSGD):
        return replace(strategy, num_microbatches=1, activation_checkpoint="none")
    return None


class AdaptiveHooks(SwitchingHooks):
    """The hooks of one worker of an `auto` job. See `AttachableAdapter`.

    Args:
        ctx: The context of all workers of this launch, even if the exchange runs between sharded replicas.
        first: The strategy to start with. Its layout stays.
        forecast: The figures that were printed for it, if any.
    """

    def __init__(
        self,
        ctx: Context,
        *,
        chooser: str,
        first: Strategy,
        limits: AdaptationLimits,
        forecast: Forecast | None = None,
    ) -> None:
        self._launch_ctx = ctx
        self.chooser = chooser
        self._first = first
        self._limits = limits
        members = self._current_members()
        self._state = ReviewState(
            members=members,
            announced_members=members,
            forecast=forecast,
        )
        self._has_announced = False
        self._timer = StepTimer(ctx.clock)
        self._is_near_review = False

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        exchange = exchange_of(self._first)
        assert exchange is not None, "otherwise the run has no adapter"
        self.start(ctx, loop, exchange)
        return self

    def _use(self, hooks: StepHooks) -> None:
        super()._use(hooks)
        if isinstance(hooks, LocalSGDHooks):
            hooks.warns_of_drift = False

    @property
    def is_sharding_invariant(self) -> bool:
        return is_sharding_invariant(self.strategy)

    @property
    def strategy(self) -> Strategy:
        return self._in_layout(self.exchange)

    @property
    def changes(self) -> Sequence[StrategyChange]:
        return self._state.changes

    @property
    def forecast(self) -> Forecast | None:
        return None if self._state.awaits_timing else self._state.forecast

    @property
    def _follows_hardware(self) -> bool:
        return self._launch_ctx.elastic is not None

    @property
    def _times_steps(self) -> bool:
        return self._follows_hardware or self._state.awaits_timing

    def _in_layout(self, exchange: Strategy) -> Strategy:
        first = self._first
        if isinstance(first, Parallel):
            return replace(first, replicate=exchange)
        return replace_options(
            exchange, num_microbatches=first.num_microbatches, activation_checkpoint=first.activation_checkpoint
        )

    @property
    def _drift_monitor(self) -> DriftMonitor | None:
        return self._hooks.drift_monitor if isinstance(self._hooks, LocalSGDHooks) else None

    @property
    def _model_bytes(self) -> int:
        return sum(parameter.nbytes for parameter in self._parameters)

    def warnings(self) -> list[str]:
        if self._state.has_drifted and not self._limits.allows_gradients:
            return ["replicas drift apart, but cannot exchange float16 gradients; use autocast=torch.bfloat16"]
        return []

    # --- steps --------------------------------------------------------------------------------------------------------

    def before_forward(self) -> None:
        with self._timer.waiting():
            super().before_forward()

    def after_backward(self) -> None:
        with self._timer.waiting():
            super().after_backward()

    def after_step(self) -> None:
        with self._timer.waiting():
            super().after_step()
        self._timer.end_step()
        self._review_if_due()

    def skip_step(self, optimizer_step: Callable[[], Any]) -> None:
        super().skip_step(optimizer_step)
        self._review_if_due()

    def _review_if_due(self) -> None:
        state = self._state
        state.step += 1
        if not self._times_steps and self._drift_monitor is None:
            return
        # Only when a round starts are all nodes sure to have seen the same commits.
        is_boundary = not isinstance(self._hooks, LocalSGDHooks) or self._hooks.has_started_round
        if is_boundary and self._remaining_steps > 0:
            self._note_members()
            if state.step >= state.next_review:
                self._review()
            self._note_joining_node()
            # Reading the clock waits for the GPU, so only the last whole rounds before a review are timed.
            self._is_near_review = state.next_review - state.step <= max(_TIMED_STEPS, self.steps_per_round)
        elif self._reviews_within_period and state.step >= state.next_review and self._remaining_steps > 0:
            self._review()
        is_near_review = self._is_near_review or self._reviews_within_period
        self._timer.begin_step(is_timed=self._times_steps and is_near_review)

    @property
    def _has_lone_period(self) -> bool:
        """Whether the exchange is the `local_sgd` of `exchange_for_lone_node`, which never leaves a round open."""
        exchange = self.exchange
        if not self._follows_hardware or not isinstance(exchange, LocalSGD):
            return False
        return exchange == LocalSGD(period=exchange.period)

    @property
    def _reviews_within_period(self) -> bool:
        """A period that was chosen for one node may be far too long for two, so their review cannot wait for it."""
        return self._state.has_new_members and self._has_lone_period

    @property
    def _remaining_steps(self) -> float:
        return math.inf if self._limits.steps is None else self._limits.steps - self._state.step

    def _current_members(self) -> list[str]:
        ctx = self._launch_ctx
        if ctx.elastic is not None:
            return [] if ctx.elastic.record is None else sorted(ctx.elastic.record.reports)
        return [str(rank) for rank in range(ctx.num_workers)]

    def _note_members(self) -> None:
        """If the members have changed, review the job as soon as they have timed a few steps."""
        state = self._state
        members = self._current_members()
        if members == state.members or not self._follows_hardware:
            return
        state.members = members
        self._review_soon()

    def _note_joining_node(self) -> None:
        """A lone node needs no agreement on who is joining. The new node receives its schedule with the state."""
        node = self._ctx.elastic
        if node is None or node.record is None or not node.record.joining:
            return
        if len(node.record.reports) == 1 and self._has_lone_period:
            self._review_soon()

    def _review_soon(self) -> None:
        state = self._state
        if not state.has_new_members:  # or constant churn would put off the review forever
            state.has_new_members = True
            state.slow_reviews = 0
            state.next_review = state.step + max(_STEPS_TO_MEASURE, self._min_overlapped_steps)
            self._timer.clear()

    @property
    def _min_overlapped_steps(self) -> int:
        """A review may have to wait for a delayed round, so several of those must lie between two reviews."""
        return _MIN_ROUNDS_PER_REVIEW * self.exchange.delay if isinstance(self.exchange, LocalSGD) else 0

    # --- deciding -----------------------------------------------------------------------------------------------------

    def _review(self) -> None:
        review = self._gather_review()
        self._timer.clear()
        if review is None:
            return
        state = self._state
        if self._reviews_within_period:  # this may have been the first round of a new node
            state.members = self._current_members()
        num_steps = state.step - state.last_review
        state.seconds_since_probe += num_steps * review.step_seconds
        state.last_review = state.step
        self._schedule_review(review.step_seconds)
        if review.drift > DRIFT_LIMIT and review.num_replicas > 1:
            self._stop_drift(review)
        elif review.compute > 0:
            self._update_forecast(review)
            if self._follows_hardware:
                self._follow_hardware(review)
            if state.announced_members != state.members:
                self._announce(f"Keeping {self.strategy} after step {state.step}.", review.num_replicas)

    def _schedule_review(self, step_seconds: float = 0.0) -> None:
        """Reviews become rarer while nothing changes."""
        state = self._state
        interval = (state.step - state.last_change) // 8
        if step_seconds:
            interval = min(interval, math.ceil(_MAX_SECONDS_PER_REVIEW / step_seconds))
        interval = max(interval, MIN_REVIEW_STEPS)
        if self._ctx.elastic is not None:
            interval = max(interval, self._min_overlapped_steps)
        state.next_review = state.step + interval

    def _stop_drift(self, review: Review) -> None:
        """Exchange gradients from now on. If that is not possible, shorten the period, which helps much less."""
        assert isinstance(self.exchange, LocalSGD), "only local steps drift"
        self._state.has_drifted = True
        exchange: Strategy = rule.FALLBACK
        if not self._limits.allows_gradients:
            exchange = rule.with_period(self.exchange, max(1, self.exchange.period // 4))
        elif modules_with_sparse_gradients(self._loop.model):
            exchange = DDP()
        reason = f"replicas drifted apart, as on non-IID data ({review.drift:.2f}, limit {DRIFT_LIMIT})"
        self._change(exchange, reason, review, step_seconds=None)

    # --- following the nodes and links of an elastic job --------------------------------------------------------------

    @property
    def _node(self) -> ElasticNode:
        node = self._launch_ctx.elastic
        assert node is not None, "only elastic jobs follow their hardware"
        return node

    def _follow_hardware(self, review: Review) -> None:
        state = self._state
        has_new_members = state.has_new_members
        state.has_new_members = False
        if len(review.nodes) == 1:
            self._train_alone(review)
            return

        if review.allows_standby and not self._is_worth_measuring(review):
            state.has_new_members = has_new_members  # their shares may not have settled yet
            self._compare_with_main_node(review)
            return

        state.expected_seconds = state.expected_seconds or review.step_seconds
        ratio = review.step_seconds / state.expected_seconds
        has_other_speed = max(ratio, 1 / ratio) > _CHANGED_TIME_RATIO
        # A link that has become faster does not show in the step time if the exchange was already hidden.
        probe_interval = state.probe_seconds * (PAYBACK if has_other_speed else TRAINING_PER_RETRY)
        are_links_stale = state.seconds_since_probe >= probe_interval

        is_ideal = self.exchange.effect == "exact" and review.step_seconds <= rule.TOLERANCE * review.compute
        # With new members, the exchange may still be that of a lone node, so it is chosen again at any cost.
        should_choose = has_new_members or (are_links_stale and self._pays_back(state.probe_seconds, review))
        if should_choose and not is_ideal:
            self._choose_again(review, probes=are_links_stale, has_new_members=has_new_members)
        elif review.allows_standby:
            self._compare_with_main_node(review)

    def _is_worth_measuring(self, review: Review) -> bool:
        """Return whether any exchange could make these nodes faster than the main node, for long enough to matter."""
        computes_faster = _MIN_COMPUTE_SPEEDUP * review.compute < self._main_node_seconds(review)
        return computes_faster and self._pays_back(self._state.probe_seconds, review)

    def _main_node_seconds(self, review: Review) -> float:
        """Return the step time of the main node alone. No other node can train without it."""
        return review.seconds_alone(self._state.lone_seconds)[review.nodes[0]]

    def _pays_back(self, seconds: float, review: Review) -> bool:
        return self._remaining_steps * review.step_seconds >= PAYBACK * seconds

    def _transfer_seconds(self, review: Review) -> float:
        """Estimate the time for sending the training state over the slowest link."""
        bandwidths = [link.bandwidth for node, link in self._state.links.items() if node in review.nodes]
        model_bytes = max(observation.model_bytes for observation in review.observations)
        return MODELS_PER_CHANGE * model_bytes / min(bandwidths, default=math.inf)

    def _train_alone(self, review: Review) -> None:
        self._state.lone_seconds = {review.nodes[0]: review.compute}
        record = self._node.record
        if record is not None and keeps_stream_for_lost_node(review, self.exchange, record):
            return
        exchange = exchange_for_lone_node(review, self.exchange, self._limits)
        reason = "one node trains alone"
        if exchange.effect == "local":
            reason += ", and can take the same steps in fewer rounds"
        wait = review.round_seconds(self.exchange) / exchange.steps_per_period
        self._change(exchange, reason, review, step_seconds=review.compute + wait)

    def _compare_with_main_node(self, review: Review) -> None:
        """Leave the job to the main node if the measured steps, whatever was predicted, are slower than that node's."""
        state = self._state
        seconds = self._main_node_seconds(review)
        factor = rule.step_factor(self.exchange, replicas=review.num_replicas)
        if factor * review.step_seconds <= seconds:
            state.slow_reviews = 0
            return
        state.slow_reviews += 1
        if state.slow_reviews < _MAX_SLOW_REVIEWS:
            state.next_review = state.step + max(2 * _STEPS_TO_MEASURE, self._min_overlapped_steps)
            return
        reason = (
            f"{len(review.nodes)} nodes took {format_time(factor * review.step_seconds)} for the progress that the "
            f"main node makes in {format_time(seconds)}"
        )
        self._stand_by(review.nodes[1:], review, reason)

    def _choose_again(self, review: Review, *, probes: bool, has_new_members: bool) -> None:
        state = self._state
        probes = probes or not state.links.keys() >= set(review.nodes)
        proposal = self._agree_on_proposal(review, probes=probes, has_new_members=has_new_members)
        if proposal is None:  # the members have changed meanwhile
            state.members = []
            return
        state.expected_seconds = None
        if probes:
            state.links = dict(list((state.links | proposal.links).items())[-_MAX_REMEMBERED_NODES:])
            state.probe_seconds = proposal.probe_seconds
            state.seconds_since_probe = 0.0
        if proposal.standby:  # the exchange is chosen once they have left, so that no change crosses their links
            if is_faster_with_standby(proposal, review, self.exchange):
                self._stand_by(proposal.standby, review, proposal.reason)
        elif has_new_members or self._pays_back(self._transfer_seconds(review), review):
            self._change(parse_choice(proposal.exchange), proposal.reason, review, step_seconds=proposal.step_seconds)

    def _agree_on_proposal(self, review: Review, *, probes: bool, has_new_members: bool) -> Proposal | None:
        """Let one worker choose, because predictions may differ between machines."""
        ctx = self._launch_ctx
        links = self._state.links
        begin = ctx.clock.now()
        if probes:
            links = self.run_round("links", self._measure_links) or {}
        probe_seconds = ctx.clock.now() - begin

        own = None
        if self._is_leader and links.keys() >= set(review.nodes):
            limits = self._limits
            if self._state.has_drifted:
                limits = replace(limits, allows_local_steps=False)
            deadline = self._drift_deadline(has_same_nodes=not has_new_members)
            with untimed():
                proposal = propose(review, links, self._loop.model, limits, deadline)
            proposal.links = {node: links[node] for node in review.nodes}
            proposal.probe_seconds = probe_seconds
            own = proposal.model_dump()
        proposals = self._gather(own)
        return Proposal.model_validate(proposals[0]) if proposals else None

    def _drift_deadline(self, *, has_same_nodes: bool) -> DriftDeadline | None:
        """A new exchange measures drift from the beginning, so only the remaining steps count."""
        if not self._limits.has_own_data:
            return None
        current_period = 0
        if has_same_nodes and isinstance(self.exchange, LocalSGD):
            current_period = self.exchange.period
        return DriftDeadline(
            min_window=min_window_steps(self._loop.optimizer),
            remaining_steps=None if self._limits.steps is None else self._limits.steps - self._state.step,
            completed_steps=self._state.step,
            current_period=current_period,
        )

    def _measure_links(self, members: Members) -> dict[str, MeasuredLink]:
        record = self._node.record
        assert record is not None, "this node is in a round"
        names = [member.id for member in record.members]
        links = measure_node_links(self._ctx, members, self._model_bytes)
        return dict(zip(names, links, strict=False))  # a lone node has no link

    # --- acting -------------------------------------------------------------------------------------------------------

    def _change(self, exchange: Strategy, reason: str, review: Review, *, step_seconds: float | None) -> None:
        """Continue with `exchange`, whose predicted step time is `step_seconds`."""
        is_possible = self._limits.allows_gradients or exchange.effect == "local"
        if not is_possible or is_similar(exchange, self.exchange):
            return
        if self.change_exchange(exchange, partial(self._commit, exchange)):
            self._state.awaits_timing = step_seconds is None
            if step_seconds is not None:
                self._state.forecast = self._forecast_at(step_seconds, review)
            self._record_change(reason, review)

    def _commit(self, exchange: Strategy) -> bool:
        node = self._ctx.elastic
        repeats_steps = isinstance(self._loop, TaskLoop) and exchange.effect != "local"
        return node is None or node.change_strategy(str(self._in_layout(exchange)), repeats_steps=repeats_steps)

    def _stand_by(self, node_ids: Sequence[str], review: Review, reason: str) -> None:
        node = self._node
        assert node.record is not None, "this node has taken part in the review"
        state = self._state
        step_seconds = self._main_node_seconds(review)
        trial_seconds = state.probe_seconds + self._transfer_seconds(review) + MIN_REVIEW_STEPS * review.wait
        if node.id in node_ids:
            is_confirmed = node.id in state.former_standby
            steps = standby_steps(trial_seconds / step_seconds, self._remaining_steps, is_confirmed=is_confirmed)
            node.request_standby(steps)
        state.former_standby = [*state.former_standby, *node_ids][-_MAX_REMEMBERED_NODES:]
        for node_id in node_ids:
            state.links.pop(node_id, None)
        names = [member.name for member in node.record.members if member.id in node_ids]
        if names:
            self._record_change(f"{reason}, so {list_values(names)} will stand by", review)

    def _record_change(self, reason: str, review: Review) -> None:
        state = self._state
        strategy = self.strategy
        figures = self._describe_figures(review.num_replicas)
        change = StrategyChange(
            step=state.step,
            strategy=str(strategy),
            effect=strategy.effect,
            reason=reason,
            baseline=figures["Baseline"],
            quality=figures["Quality"],
        )
        state.changes.append(change)
        state.last_change = state.step
        state.has_new_members = False
        state.expected_seconds = None
        state.slow_reviews = 0
        self._schedule_review()
        self._announce(f"Changed {change}.", review.num_replicas)

    # --- reporting ----------------------------------------------------------------------------------------------------

    def _update_forecast(self, review: Review) -> None:
        """Use the measured step time, also for the last change if that had no prediction."""
        state = self._state
        state.forecast = self._forecast_at(review.step_seconds, review)
        if state.awaits_timing:
            state.awaits_timing = False
            baseline = self._describe_figures(review.num_replicas)["Baseline"]
            state.changes[-1] = replace(state.changes[-1], baseline=baseline)

    def _forecast_at(self, step_seconds: float, review: Review) -> Forecast | None:
        """Return the figures of the current exchange, if a step takes `step_seconds`."""
        if not rule.has_step_factor(self.exchange):
            return None
        factor = rule.step_factor(self.exchange, replicas=review.num_replicas)
        forecast = Forecast(
            workers=len(review.observations),
            step_time=step_seconds,
            steps=self._limits.steps,
            loss_increase=rule.loss_increase_at(factor, steps=self._limits.steps),
            step_factor=factor,
        )
        if self._has_local_data and len(review.nodes) > 1:
            return replace(forecast, has_local_data=True)
        name, single_seconds = self._best_single_machine(review)
        return replace(
            forecast,
            single_machine=name,
            single_machine_step_time=single_seconds,
            speedup=None if single_seconds is None else single_seconds / (factor * step_seconds),
        )

    @property
    def _has_local_data(self) -> bool:
        node = self._launch_ctx.elastic
        if node is not None and node.record is not None:
            return any(member.local_samples for member in node.record.members)
        return self._limits.has_local_data

    def _best_single_machine(self, review: Review) -> tuple[str | None, float | None]:
        """Return its name and its step time. Both are None if the model fits on no single machine."""
        node = self._launch_ctx.elastic
        earlier = self._state.forecast
        if node is None and earlier is not None:  # the first choice knew the shares and the memory
            return earlier.single_machine, earlier.single_machine_step_time
        fastest, seconds = review.fastest_node(self._state.lone_seconds)
        if len(review.nodes) == 1:
            seconds = review.compute
        member = None if node is None or node.record is None else node.record.member(fastest)
        return f"node{fastest}" if member is None else member.name, seconds

    def _announce(self, sentence: str, replicas: int) -> None:
        """Log `sentence`, the comparison with the best single machine, and the cost in quality."""
        state = self._state
        state.announced_members = state.members
        if self.forecast is None and rule.has_step_factor(self.exchange):
            state.announced_members = []  # the next review that has timed steps gives the comparison
        self._log(sentence, self._describe_figures(replicas))

    def _describe_figures(self, replicas: int) -> dict[str, str]:
        if self.forecast is None:
            return describe_untimed(self.exchange, steps=self._limits.steps, replicas=replicas)
        return describe_forecast(self.forecast)

    def _log(self, sentence: str, lines: dict[str, str]) -> None:
        self._has_announced = True
        ctx = self._launch_ctx
        is_simulated_task = ctx.control_plane.has_virtual_clock and isinstance(self._loop, TaskLoop)
        if ctx.rank == 0 and not is_simulated_task:  # its result says so, and a comparison has many
            logger.warning("%s", format_decision(sentence, lines))

    # --- gathering ----------------------------------------------------------------------------------------------------

    @cached_property
    def _barrier(self) -> CheckpointBarrier:
        return CheckpointBarrier(self._launch_ctx)

    @property
    def _is_leader(self) -> bool:
        return self._node.is_main and self._launch_ctx.rank == 0

    def _gather(self, value: dict[str, Any] | None) -> list[dict[str, Any]]:
        """Return the values of all workers of all nodes that have one. A node that has dropped out gets none."""
        ctx = self._launch_ctx
        values = [value]
        if ctx.num_workers > 1:
            by_rank = self._barrier.arrive_and_wait("exchange reviewed", self._state.step, value)
            values = [by_rank[rank] for rank in sorted(by_rank)]
        if ctx.elastic is not None:
            by_node = ctx.elastic.all_gather(values) or []
            values = [each for of_node in by_node for each in of_node]
        return [each for each in values if each is not None]

    def _gather_review(self) -> Review | None:
        ctx = self._launch_ctx
        monitor = self._drift_monitor
        own = WorkerObservation(
            node=str(ctx.nodes[ctx.rank]) if ctx.elastic is None else ctx.elastic.id,
            compute=self._timer.compute,
            wait=self._timer.wait,
            drift=None if monitor is None else monitor.drift,
            model_bytes=self._model_bytes,
            memory=memory_for_exchange(ctx, self._loop.model),
            has_gpu=ctx.device.type == "cuda",
        )
        is_member = ctx.roster is None or ctx.roster.is_member
        observations = [WorkerObservation(**each) for each in self._gather(own.model_dump() if is_member else None)]
        if not observations:
            return None
        review = Review(observations=observations, replica_size=ctx.num_workers // self._ctx.num_workers)
        if ctx.elastic is None or ctx.elastic.record is None:
            return review
        return review.with_record(ctx.elastic.record)

    # --- state --------------------------------------------------------------------------------------------------------

    def shared_state_dict(self) -> dict[str, Any]:
        return {**super().shared_state_dict(), "review": self._state.model_dump_json()}

    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        super().load_shared_state_dict(state)
        self._timer.clear()
        if self._ctx.elastic is not None:  # in one launch, absent workers take part in the reviews too
            self._state = ReviewState.model_validate_json(state["review"])
            if not self._has_announced and self.forecast is not None:
                self._log(f"The job uses {self.strategy}. Before this node joined:", describe_forecast(self.forecast))

    def adapter_state_dict(self) -> dict[str, Any]:
        monitor = self._drift_monitor
        return {
            "review": self._state.model_dump_json(),
            "drift": None if monitor is None else monitor.state_dict(),
            "worker": [self._launch_ctx.rank, self._launch_ctx.num_workers],
        }

    def load_adapter_state_dict(self, state: dict[str, Any] | None, step: int) -> None:
        self._timer.clear()
        if state is None:
            self._state.step = step
            self._state.last_review = step
            self._state.last_change = step
            self._schedule_review()
            return
        self._state = ReviewState.model_validate_json(state["review"])
        monitor = self._drift_monitor
        is_own = state["worker"] == [self._launch_ctx.rank, self._launch_ctx.num_workers]
        if monitor is not None and state["drift"] is not None and is_own:
            monitor.load_state_dict(state["drift"])
