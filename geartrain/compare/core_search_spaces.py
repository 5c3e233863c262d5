"""The search spaces of the training library's strategies, registered in `compare/entry_points.toml`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, ClassVar

from geartrain.simulator.search_space import OptionValues, SearchSpace

if TYPE_CHECKING:
    from geartrain.strategies.local.local_sgd import LocalSGD

_WARMUP_FRACTION = 0.1


class DDPSearchSpace(SearchSpace):
    """What the searches try for `ddp`."""

    options: ClassVar[OptionValues] = {
        "bucket_size": (5 * 2**20, 25 * 2**20, 50 * 2**20, 100 * 2**20, 200 * 2**20),
        "exchange": ("auto", "ring", "hierarchical", "halving_doubling", "tree"),
        "codec": ("none", "bf16", "int8", "int4"),
        "delay": (0, 1),
    }


class DDPPresetSearchSpace(SearchSpace):
    """What the searches try for `DDPPreset`."""

    options: ClassVar[OptionValues] = {}


class PowerSGDSearchSpace(SearchSpace):
    """What the searches try for `powersgd`."""

    options: ClassVar[OptionValues] = {"rank": (8, 4, 2, 1), "delay": (0, 1)}


class TopKSearchSpace(SearchSpace):
    """What the searches try for `top_k`."""

    options: ClassVar[OptionValues] = {"density": (0.1, 0.03, 0.01, 0.001), "delay": (0, 1)}


class PeerToPeerSearchSpace(SearchSpace):
    """What the searches try for `peer_to_peer`."""

    options: ClassVar[OptionValues] = {
        "kind": ("sharded", "broadcast"),
        "sends": ("one_at_a_time", "all_at_once"),
    }


class DPSGDSearchSpace(SearchSpace):
    """What the searches try for `dpsgd`."""

    options: ClassVar[OptionValues] = {"period": (1, 2, 4, 8, 16)}


class LocalSGDSearchSpace(SearchSpace):
    """What the searches try for `local_sgd`."""

    options: ClassVar[OptionValues] = {
        "period": (2, 4, 8, 16, 32, 64, 128),
        "codec": ("none", "int8", "int4"),
        "delay": (0, 1, 2, 4, 8, 16, 32, 64),
    }

    strategy: LocalSGD

    def refinements(self, steps: float) -> Sequence[Mapping[str, object]]:
        # DiLoCo's published momentum of 0.9 needs many rounds, and overshoots in a short job.
        outer_steps: list[Mapping[str, object]] = [
            {"outer_optimizer": "nesterov", "outer_lr": 0.7, "outer_momentum": 0.5},
            {"outer_optimizer": "sgd", "outer_lr": None, "outer_momentum": None},
            {"outer_optimizer": "nesterov", "outer_lr": None, "outer_momentum": None},
        ]
        # Whole periods, so that evaluations still fall on the ends of rounds.
        period = self.strategy.period
        warmup = period * max(1, round(_WARMUP_FRACTION * steps / period))
        return [*outer_steps, {"warmup": 0 if self.strategy.warmup else warmup}]


class DiLoCoSearchSpace(LocalSGDSearchSpace):
    """What the searches try for `diloco`."""

    options: ClassVar[OptionValues] = {
        "period": (5, 10, 20, 50, 100),
        "codec": ("none", "int8", "int4"),
        "delay": (0, 2, 5, 10),
    }


class SPARTASearchSpace(SearchSpace):
    """What the searches try for `sparta`."""

    options: ClassVar[OptionValues] = {"density": (0.02, 0.005, 0.001)}


class ParameterServerSearchSpace(SearchSpace):
    """What the searches try for `parameter_server`."""

    options: ClassVar[OptionValues] = {
        "servers": (),
        "placement": ("dedicated", "colocated"),
        "chunk_size": (None, 4 * 2**20),
        "overlap": (False, True),
        "partition": ("even", "tensors"),
    }
