"""The step hooks of `auto` in an elastic job. The main node reviews each commit, and all nodes follow its record."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from geartrain.auto import rule
from geartrain.auto.choice import parse_choice
from geartrain.auto.codec_rates import time_codecs
from geartrain.auto.limits import can_look_ahead
from geartrain.auto.review import JobReview, Limits
from geartrain.auto.switch import SwitchingHooks
from geartrain.auto.table import CodecRates, Gradients, TableRow
from geartrain.common.job_record import Advice, ExchangeChange, JobRecord
from geartrain.common.torch_compat.introspection import tensor_version
from geartrain.core.adaptation import StrategyChange
from geartrain.core.context import Context
from geartrain.core.gradients.sparse_gradients import modules_with_sparse_gradients
from geartrain.core.hooks import StepHooks, TaskLoop, TrainingLoop
from geartrain.core.strategy import Strategy, is_sharding_invariant
from geartrain.core.strategy_parser import replace_options
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.model_parallel.parallel import Parallel

logger = logging.getLogger(__name__)


def exchange_of(strategy: Strategy) -> Strategy | None:
    """Return the part of `strategy` that synchronizes its replicas, or None if it has none that can be replaced."""
    if isinstance(strategy, Parallel):
        return strategy.replicate
    if isinstance(strategy, DDP):
        return replace(strategy, num_microbatches=1, activation_checkpoint="none")
    return None


class AdaptiveHooks(SwitchingHooks):
    """The hooks of one worker. See `AttachableAdapter` and `JobAdapter`.

    Args:
        ctx: The context of all workers of this node, even if the exchange runs between sharded replicas.
        first: The strategy to start with. Its layout stays.
        exact: Whether only exact gradients are allowed.

    Attributes:
        allows_look_ahead: False if the training would not work with it.
    """

    def __init__(
        self, ctx: Context, *, chooser: str, first: Strategy, exact: bool, allows_look_ahead: bool = True
    ) -> None:
        assert ctx.elastic is not None, "only elastic jobs adapt"
        self.chooser = chooser
        self.allows_look_ahead = allows_look_ahead
        self._node = ctx.elastic
        self._rank = ctx.rank
        self._first = first
        self._allows_rounding = not exact
        self._review = JobReview()
        self._lock = threading.Lock()  # with look-ahead, another thread commits
        self._changes: list[StrategyChange] = []
        self._versions: list[int] | None = None  # of the weights, during the first step
        self._has_seen_step = False
        self._codec_seconds: dict[int, float] | None = None
        self._step_start: tuple[float, float] | None = None  # on the wall clock and on the thread's
        self._busy_fraction = 1.0
        self._has_warned = False  # of inexact gradients. Not in the checkpoint, so a resumed job says it again

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        exchange = exchange_of(self._first)
        assert exchange is not None, "an elastic job has one"
        if modules_with_sparse_gradients(loop.model, include_frozen=True):
            self._allows_rounding = False
        if any(parameter.is_complex() for parameter in loop.model.parameters()):
            self._allows_rounding = False
        if self._first.splits_model or not can_look_ahead(loop.model):
            self.allows_look_ahead = False
        self.start(ctx, loop, exchange)
        self._node.adapter = self
        return self

    @property
    def strategy(self) -> Strategy:
        return self._in_layout(self.exchange)

    @property
    def is_sharding_invariant(self) -> bool:
        return is_sharding_invariant(self.strategy)

    @property
    def changes(self) -> Sequence[StrategyChange]:
        return self._changes

    def _in_layout(self, exchange: Strategy) -> Strategy:
        first = self._first
        if isinstance(first, Parallel):
            return replace(first, replicate=exchange)
        return replace_options(
            exchange, num_microbatches=first.num_microbatches, activation_checkpoint=first.activation_checkpoint
        )

    # --- on the main node ---

    def review(self, record: JobRecord) -> Advice:
        limits = Limits(
            gradients=self._gradients(),
            codec_rates=self._codec_rates,
            allows_rounding=self._allows_rounding,
            allows_look_ahead=self.allows_look_ahead and self._has_seen_step,
        )
        with self._lock:
            decision = self._review.review(record, self.exchange, limits)
        change = None
        planned = record.exchange_change
        is_planned = planned is not None and planned.step >= record.step  # A join replaces that plan.
        if decision.exchange is not None and (decision.exchange != self.exchange or is_planned):
            change = ExchangeChange(
                # With look-ahead, the others have begun the next step, and the one after it must wait for its own mean.
                step=record.step if self.look_ahead is None else record.step + 2,
                strategy=str(self._in_layout(decision.exchange)),
                repeats_steps=isinstance(self._loop, TaskLoop) and decision.exchange.effect != "late",
                reason=decision.reason,
            )
        return Advice(
            change=change, standby=decision.standby, trial_seconds=decision.trial_seconds, recalled=decision.recalled
        )

    def _gradients(self) -> Gradients:
        return Gradients(
            num_values=sum(parameter.numel() for parameter in self._parameters),
            num_bytes=sum(parameter.nbytes for parameter in self._parameters),
            last_bytes=self._parameters[0].nbytes,
            num_microbatches=self._loop.num_microbatches,
        )

    def _codec_rates(self) -> CodecRates:
        if self._codec_seconds is None:  # The first node is joining, so this is the training thread, in a pause.
            self._codec_seconds = time_codecs(self._gradients().num_values, self._parameters[0].device)
        return CodecRates(seconds_per_value=self._codec_seconds, busy_fraction=self._busy_fraction)

    def _note_busy_fraction(self) -> None:
        """A codec on the CPU delays a step only as far as that computes there, and does not wait for other things."""
        if self._step_start is not None and self._parameters[0].is_cpu:
            wall, thread = self._step_start
            self._busy_fraction = min(1.0, (time.thread_time() - thread) / max(time.perf_counter() - wall, 1e-9))
        self._step_start = None

    # --- on all nodes ---

    def follow(self, record: JobRecord, step: int) -> None:
        change = record.exchange_change
        if change is not None and change.strategy != str(self.strategy):
            if step >= change.step:
                self.change_exchange(exchange_of(parse_choice(change.strategy)) or rule.EXACT)
            elif step + 1 == change.step and self.look_ahead is not None:
                self.look_ahead.expect_pause()
        self._note_exchange(record, step)
        if not self._has_seen_step:
            self._versions = self._weight_versions()
        if self._node.is_main and self._rank == 0:
            with self._lock:
                self._review.begin_step(step, self.exchange, time.time())
            self._step_start = (time.perf_counter(), time.thread_time())

    def _note_exchange(self, record: JobRecord, step: int) -> None:
        """Record and log a change in what the replicas send. A single one sends nothing, and so is exact."""
        is_alone = len(record.members) == 1 and record.main.shards.count(0) == 1
        strategy = self._in_layout(rule.EXACT) if is_alone else self.strategy
        if not is_alone and TableRow.of(self.exchange).bits == 4 and not self._has_warned and self._rank == 0:
            self._has_warned = True
            logger.warning("Four-bit gradients may need a few percent more steps; auto:exact=true avoids them")
        previous = self._changes[-1].strategy if self._changes else str(self._first)
        was_exact = (self._changes[-1].effect if self._changes else self._first.effect) == "exact"
        if str(strategy) == previous or (was_exact and strategy.effect == "exact"):  # other buckets are no news
            return
        reason = ""
        if record.exchange_change is not None and record.exchange_change.step == step:
            reason = record.exchange_change.reason
        change = StrategyChange(
            step=step, strategy=str(strategy), effect=strategy.effect, reason=reason or "the nodes have changed"
        )
        self._changes.append(change)
        if self._rank > 0:
            return
        logger.info("From step %d on, the job uses %s, because %s", step + 1, strategy, change.reason)

    def _weight_versions(self) -> list[int]:
        return [tensor_version(parameter) for parameter in self._parameters]

    def after_backward(self) -> None:
        self._note_busy_fraction()
        if self._versions is not None and self._versions != self._weight_versions():
            self.allows_look_ahead = False  # what a forward pass writes to provisional weights is lost
        self._versions = None
        if isinstance(self._loop, TaskLoop):  # a user's loop may run another backward pass
            self._has_seen_step = True
        super().after_backward()

    def after_step(self) -> None:
        self._has_seen_step = True
        super().after_step()

    # --- checkpoints ---

    def adapter_state_dict(self) -> dict[str, Any]:
        return {"changes": [asdict(change) for change in self._changes]}

    def load_adapter_state_dict(self, state: dict[str, Any]) -> None:
        self._changes = [StrategyChange(**change) for change in state["changes"]]
