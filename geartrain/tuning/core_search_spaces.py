"""The search spaces of the training library's strategies, registered in `tuning/entry_points.toml`."""

from __future__ import annotations

from typing import ClassVar

from geartrain.tuning.search_space import OptionValues, SearchSpace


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


class DiLoCoSearchSpace(SearchSpace):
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
