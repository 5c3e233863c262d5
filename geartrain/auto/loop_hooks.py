"""The step hooks of `auto` in a user's loop. See `ChoosesStrategy` for the members that they have in common."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from geartrain.auto import rule
from geartrain.auto.adaptive import AdaptiveHooks
from geartrain.auto.choice import RESUMED, Choice, choose, keep_choice, parse_choice
from geartrain.auto.hardware import measure_hardware, memory_for_exchange, untraced_workload, with_step_times
from geartrain.auto.job import AutoJob
from geartrain.auto.limits import can_look_ahead
from geartrain.auto.switch import SwitchingHooks
from geartrain.common.compute_accounting import untimed
from geartrain.common.units import format_time
from geartrain.core.context import Context
from geartrain.core.hooks import TrainingLoop
from geartrain.core.membership import Members
from geartrain.core.strategy import Strategy
from geartrain.simulator.compute.models import Roofline
from geartrain.trainer.run.choice import format_choice

logger = logging.getLogger(__name__)

CHOICE_KEY = "chosen strategy"

_TIMED_STEPS = 3
_UNEQUAL_STEP_TIMES = 1.25
"""The ratio of the slowest step to the mean, from which a user's loop is told that uneven batches would be faster."""


def without_choice(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of the chosen strategy's own hooks."""
    return {key: value for key, value in state.items() if key != CHOICE_KEY}


class ElasticLoopHooks(AdaptiveHooks):
    """Follows an elastic job, whose record has its length and says whether the nodes share one dataset."""

    def __init__(self, ctx: Context, loop: TrainingLoop, *, chooser: str, exact: bool) -> None:
        super().__init__(ctx, chooser=chooser, first=rule.EXACT, exact=exact)
        self.attach(ctx, loop)

    @property
    def chosen(self) -> Strategy | None:
        return self.exchange

    def use_shared_order(self) -> None:
        return

    def set_remaining_steps(self, count: int) -> None:
        return

    def ignore_step_time(self) -> None:
        return

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), CHOICE_KEY: str(self.exchange)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if CHOICE_KEY in state:
            self.replace_exchange(parse_choice(state[CHOICE_KEY]))
            super().load_state_dict(without_choice(state))


class FixedLoopHooks(SwitchingHooks):
    """Times the first steps on a fixed cluster with exact gradients, measures the links, and then chooses once."""

    def __init__(self, ctx: Context, loop: TrainingLoop, *, exact: bool) -> None:
        self.allows_look_ahead = not ctx.members_can_change and can_look_ahead(loop.model)
        self._exact = exact
        self._has_shared_order = False
        self._remaining_steps: int | None = None
        self._step_times: list[float] = []
        self._ignores_step = False
        self._has_chosen = ctx.uses_meta_tensors or ctx.num_workers == 1
        # Without overlap, the time until the end of backward is all compute.
        self.start(ctx, loop, replace(rule.EXACT, overlap=self._has_chosen))
        if not self._has_chosen:
            self._start_stopwatch()

    @property
    def chosen(self) -> Strategy | None:
        return self.exchange if self._has_chosen else None

    def use_shared_order(self) -> None:
        self._has_shared_order = True

    def set_remaining_steps(self, count: int) -> None:
        self._remaining_steps = count

    def ignore_step_time(self) -> None:
        self._ignores_step = True

    def _start_stopwatch(self) -> None:
        self._stopwatch = self._ctx.stopwatch(self._parameters[0].device)
        self._stopwatch.start()

    def after_backward(self) -> None:
        if not self._has_chosen:
            self._stopwatch.stop()
        super().after_backward()

    def after_step(self) -> None:
        super().after_step()
        if self._has_chosen:
            return
        if not self._ignores_step:
            self._step_times.append(float(self._stopwatch))
        self._ignores_step = False
        self._start_stopwatch()
        if len(self._step_times) == _TIMED_STEPS:
            self._adopt(self._choose())

    def _adopt(self, choice: Choice) -> None:
        self.replace_exchange(choice.strategy)
        self._has_chosen = True
        if self._ctx.rank == 0 and self._ctx.num_workers > 1:
            logger.warning("%s", format_choice(choice.lines()))

    def _choose(self) -> Choice:
        ctx = self._ctx
        # The first step warms up, and the loop may evaluate or save before another.
        step_time = max(min(self._step_times), 1e-9)
        memory = memory_for_exchange(ctx, self._loop.model)
        members = Members(group=ctx.workers, nodes=ctx.nodes[: ctx.num_workers])
        hardware = measure_hardware(ctx, members, step_time, samples=1, memory=memory)
        assert hardware.step_times is not None, "all have timed their steps"
        slowest = max(hardware.step_times)
        workload = untraced_workload(self._loop.model, hardware.device, slowest)
        compute_model = Roofline()
        job = AutoJob(
            workload=workload,
            placement=with_step_times(hardware.cluster(), hardware, workload, compute_model),
            batch=len(hardware.nodes),
            compute_model=compute_model,
            steps=self._remaining_steps,
            is_real=not ctx.control_plane.has_virtual_clock,
            exact=self._exact,
            has_fixed_layout=True,
            keeps_all_nodes=True,
            allows_look_ahead=self.allows_look_ahead and self._has_shared_order,
        )
        with untimed():
            choice = choose(job)

        balanced = len(hardware.step_times) / sum(1 / seconds for seconds in hardware.step_times)
        if slowest > _UNEQUAL_STEP_TIMES * balanced:
            text = (
                f"shares in proportion to speed save about {format_time(slowest - balanced)} a step; your loop gets "
                "them from `job.shard` or `job.share`"
            )
            choice = choice.with_reason("Batch", text)
        return choice.with_reason("Measured", hardware.describe())

    def state_dict(self) -> dict[str, Any]:
        if not self._has_chosen:
            return {}
        return {**super().state_dict(), CHOICE_KEY: str(self.exchange)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if CHOICE_KEY not in state:  # it was saved before the choice
            return
        exchange = keep_choice(state[CHOICE_KEY], exact=self._exact)
        if exchange != self.chosen:
            self._adopt(Choice(strategy=exchange, headline=RESUMED, reasons={}))
        super().load_state_dict(without_choice(state))
