"""The control plane of simulated ranks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from geartrain.engines.simulated.compute import SpeedSampler
from geartrain.engines.simulated.control_log import SimulatedControlLog
from geartrain.engines.simulated.core.scheduler import SimEvent
from geartrain.engines.simulated.fabric import Fabric, RankState
from geartrain.perf.trace.log import RankLog
from geartrain.training.core.context import Context
from geartrain.training.core.control_plane import ControlLog, ControlPlane


class SimulatedControlPlane(ControlPlane):
    """`ControlPlane` implementation for a simulated rank.

    Args:
        ctx: The rank's context, which creates random generators on demand.
        state: The rank's simulation state.
        generators: The generators created so far, by purpose.
        speed_sampler: Samples the rank's compute speed.
    """

    has_virtual_clock = True

    def __init__(
        self,
        ctx: Context,
        fabric: Fabric,
        state: RankState,
        generators: dict[str, torch.Generator],
        speed_sampler: SpeedSampler,
    ) -> None:
        self._ctx, self._fabric, self._state, self._generators, self._speed_sampler = (
            ctx,
            fabric,
            state,
            generators,
            speed_sampler,
        )
        self.elastic = fabric.elastic

    def open_control_log(self, name: str) -> ControlLog:
        return SimulatedControlLog(self._fabric, name)

    def random_state(self) -> dict[str, Any]:
        streams = {purpose: generator.get_state() for purpose, generator in self._generators.items()}
        # Save the step too: a rank that marks no steps samples its speed differently.
        return {"streams": streams, "pace": self._speed_sampler.state(), "step": self._state.step}

    def load_random_state(self, state: Mapping[str, Any]) -> None:
        for purpose, stream in state["streams"].items():
            self._ctx.rng(purpose).set_state(stream)
        if "pace" in state:
            self._speed_sampler.load_state(state["pace"])
            self._state.step = state["step"]

    def resume_clock_at(self, timestamp: float) -> None:
        scheduler = self._fabric.scheduler
        if timestamp > scheduler.current_thread().now:
            scheduler.wait(SimEvent("the moment at which the saved run continues"), timestamp)

    def written(self) -> RankLog:
        return self._state.log

    def link_bytes(self) -> dict[str, float]:
        return self._fabric.link_bytes()
