"""A paper's claim about overlap or traffic, timed on real processes. This is the data; `scale_model.py` runs it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import tomlkit
from pydantic import ConfigDict, TypeAdapter, with_config

from geartrain.papers.shared.estimates import PaperEstimate, ratio, speedups

SETTING_FILE = "measurement.toml"
RECORD_FILE = "measurement.json"


@with_config(ConfigDict(extra="forbid"))
@dataclass(frozen=True, kw_only=True)
class ScaleModel:
    """A small job with the proportions of a paper's. It is the content of the paper's `measurement.toml`.

    Attributes:
        ratio: The time of a ring all-reduce of the gradients, over that of a worker's forward and backward passes.
        source: A sentence that says where the proportions come from.
        methods: Strategies by label: the paper's method, its baseline, and then simple alternatives.
        published: The paper's speedup, or empty if we could read none.
        seconds: The sum of the two times of `ratio`. It must dwarf the host's own work.
        intra_node: The bandwidth within a node, as a multiple of that between nodes.
        layers, width: The number of square linear layers, and their inputs.
        samples, positions: The local batch size, and how often those layers are applied to a sample.
        dense: The inputs and outputs of further layers, which are applied once to a sample, as in a CNN.
    """

    ratio: float
    source: str
    methods: Mapping[str, str]
    published: str = ""
    seconds: float = 0.5
    workers: int = 4
    workers_per_node: int = 1
    intra_node: float = 1.0
    link_per: Literal["node", "device"] = "node"
    mtu: int = 1500
    layers: int = 16
    width: int = 128
    samples: int = 32
    positions: int = 1
    dense: tuple[int, ...] = ()


@dataclass(frozen=True, kw_only=True)
class MeasuredSteps:
    """The seconds per step of a scale model, by the label of the method.

    Attributes:
        measured: One value for each run on real processes.
        simulated: The simulator's value for the same job.
    """

    setting: ScaleModel
    measured: Mapping[str, Sequence[float]]
    simulated: Mapping[str, float]

    @property
    def method(self) -> str:
        """The label of the paper's method."""
        return next(iter(self.setting.methods))

    @property
    def alternative(self) -> str:
        """The label of the nearest simple method."""
        return list(self.setting.methods)[2]

    @property
    def baseline(self) -> str:
        """The label of the paper's baseline."""
        return list(self.setting.methods)[1]

    def speedup(self, label: str) -> PaperEstimate:
        """Return a method's measured speedup over the paper's baseline."""
        values = speedups(self.measured[self.baseline], self.measured[label])
        return ratio(f"speedup of {label} over {self.baseline} in step time", values, self.setting.published)

    def simulated_speedup(self, label: str) -> PaperEstimate:
        """Return the simulator's value of `speedup`."""
        return ratio(label, self.simulated[self.baseline] / self.simulated[label])


def read_setting(folder: Path) -> ScaleModel:
    """Read the scale model of the paper in `folder`."""
    return TypeAdapter(ScaleModel).validate_python(tomlkit.parse((folder / SETTING_FILE).read_bytes()).unwrap())


def read_measurement(folder: Path) -> MeasuredSteps | None:
    """Read the recorded times of the paper in `folder`, if it has any."""
    path = folder / RECORD_FILE
    return TypeAdapter(MeasuredSteps).validate_json(path.read_bytes()) if path.is_file() else None
