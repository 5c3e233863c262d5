"""The range of a predicted step time, which widens with what is uncertain about the run.

Each cause of error applies to a run with a weight between 0 and 1, and has a width on either side. Causes are
independent, so their widths add in squares:

    high = exp(sqrt(sum((weight * slower) ** 2)))        low = exp(-sqrt(sum((weight * faster) ** 2)))

`benchmarks/accuracy/unseen_sources.py` fits the widths to the errors on repositories that were left out of the fit of
the frameworks, and writes `error_widths.json`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Literal

from pydantic import TypeAdapter

from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.compute.kernel_efficiency import load_kernel_efficiencies
from geartrain.simulator.graph.framework_overhead import FrameworkComputeModel
from geartrain.simulator.graph.kernel_fusion import contains_op
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.workload.spec import Workload

ERROR_WIDTHS_FILE = Path(__file__).with_name("error_widths.json")

ErrorCause = Literal["typical", "framework", "borrowed_gpu", "host", "communication", "pcie", "offload", "experts"]
CauseWeights = Mapping[ErrorCause, float]

_CAUSE_DESCRIPTIONS: Mapping[ErrorCause, str] = {
    "framework": "few runs of such training code were measured",
    "borrowed_gpu": "the GPU's kernels were not measured",
    "host": "the step depends on the speed of the host's CPU",
    "communication": "the step depends on the speed of collectives",
    "pcie": "PCIe can be several times slower than its data sheet",
    "offload": "offloading depends on the host",
    "experts": "kernels for experts differ between frameworks",
}
_MIN_REPORTED_WIDTH = 0.07


@dataclass(frozen=True)
class CauseWidth:
    """How much faster and slower than predicted a cause of error can make a step, as natural logarithms."""

    faster: float
    slower: float


ErrorWidths = Mapping[ErrorCause, CauseWidth]


@dataclass(frozen=True)
class ErrorRange:
    """Four in five such runs are expected to take between `low` and `high` times the predicted time.

    Attributes:
        causes: What widens the range noticeably, the largest first.
    """

    low: float
    high: float
    causes: tuple[ErrorCause, ...]

    @property
    def mean(self) -> float:
        """The mean multiple of the predicted time, by Swanson's rule for the 10th, 50th and 90th percentile."""
        return 0.3 * self.low + 0.4 + 0.3 * self.high

    def around(self, value: float) -> tuple[float, float]:
        """Return the range of a predicted time."""
        return value * self.low, value * self.high

    def describe_causes(self) -> str:
        return "; ".join(_CAUSE_DESCRIPTIONS[cause] for cause in self.causes)


@cache
def load_error_widths() -> ErrorWidths:
    """Return the fitted widths that the package ships."""
    return TypeAdapter(dict[ErrorCause, CauseWidth]).validate_json(ERROR_WIDTHS_FILE.read_bytes())


def weigh_error_causes(
    spec: RunSpec, *, launch: float, exposed: float, hidden: float, offloads: bool
) -> CauseWeights | None:
    """Return how much each cause of error applies to a run, or None if its compute model was not validated.

    Args:
        launch, exposed, hidden: Fractions of the step in which the host launches kernels, and in which
            communication is exposed and hidden.
        offloads: Whether any state or activation is kept in host memory.
    """
    if not isinstance(spec.framework_compute_model, FrameworkComputeModel):
        return None
    framework = spec.framework_profile
    is_measured = framework.measured_runs > 0 and not framework.validated_on
    # A slow link also exposes the communication that is predicted to be hidden.
    pcie = min(1.0, exposed + hidden) if _uses_pcie(spec.cluster, spec.ranks) else 0.0
    return {
        "typical": 1.0,
        "framework": float(not is_measured),
        "borrowed_gpu": float(_borrows_kernel_times(spec.cluster)),
        "host": min(1.0, launch),
        "communication": exposed,
        "pcie": pcie,
        "offload": float(offloads),
        "experts": float(has_experts(spec.workload)),
    }


def has_experts(workload: Workload) -> bool:
    """Return whether a model is a mixture of experts."""
    return contains_op(workload.layers, "_grouped_mm")


def _uses_pcie(cluster: Cluster, num_workers: int) -> bool:
    link = cluster.topology.intra_node
    if link is None or link.transport is None or link.transport.name != "PCIe":
        return False
    return min(num_workers, cluster.nodes[0].devices_per_node) > 1


def _borrows_kernel_times(cluster: Cluster) -> bool:
    for group in cluster.nodes:
        profile = group.device.efficiency_profile
        if profile is None or load_kernel_efficiencies()[profile].device_name != group.device.name:
            return True
    return False


def error_range(weights: CauseWeights, widths: ErrorWidths, floor: float) -> ErrorRange:
    """Combine the causes of error of a run into the range of its step time, which starts no lower than `floor`."""
    faster = {}
    slower = {}
    for cause, weight in weights.items():
        faster[cause] = weight * widths[cause].faster
        slower[cause] = weight * widths[cause].slower
    sizes = {cause: max(faster[cause], slower[cause]) for cause in _CAUSE_DESCRIPTIONS}
    causes = [cause for cause, size in sizes.items() if size >= _MIN_REPORTED_WIDTH]
    causes.sort(key=lambda cause: -sizes[cause])
    return ErrorRange(
        low=max(floor, math.exp(-math.hypot(*faster.values()))),
        high=math.exp(math.hypot(*slower.values())),
        causes=tuple(causes),
    )
