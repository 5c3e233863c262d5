"""The control plane of simulated ranks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from geartrain.engines.simulated.compute import Pacer
from geartrain.engines.simulated.core.scheduler import Event
from geartrain.engines.simulated.fabric import Fabric, RankState
from geartrain.engines.simulated.ledger import SimulatedLedger
from geartrain.perf.trace.log import RankLog
from geartrain.training.core.context import Context
from geartrain.training.core.control_plane import ControlPlane, Ledger


class SimulatedControlPlane(ControlPlane):
    """See `ControlPlane`.

    Args:
        ctx: whose; its streams are made when they are asked for.
        state: of the rank.
        generators: those that were.
        pacer: draws how fast the rank computes.
    """

    virtual = True

    def __init__(
        self, ctx: Context, fabric: Fabric, state: RankState, generators: dict[str, torch.Generator], pacer: Pacer
    ) -> None:
        self._ctx, self._fabric, self._state, self._generators, self._pacer = ctx, fabric, state, generators, pacer
        self.elastic = fabric.elastic

    def ledger(self, name: str) -> Ledger:
        return SimulatedLedger(self._fabric, name)

    def random_state(self) -> dict[str, Any]:
        streams = {purpose: generator.get_state() for purpose, generator in self._generators.items()}
        # The step, too: a rank that marks none has its pace drawn in another way.
        return {"streams": streams, "pace": self._pacer.state(), "step": self._state.step}

    def load_random_state(self, state: Mapping[str, Any]) -> None:
        for purpose, stream in state["streams"].items():
            self._ctx.rng(purpose).set_state(stream)
        if "pace" in state:
            self._pacer.load_state(state["pace"])
            self._state.step = state["step"]

    def go_on_at(self, moment: float) -> None:
        kernel = self._fabric.kernel
        if moment > kernel.me().now:
            kernel.wait(Event("the moment at which the saved run continues"), moment)

    def written(self) -> RankLog:
        return self._state.log

    def link_bytes(self) -> dict[str, float]:
        return self._fabric.link_bytes()
