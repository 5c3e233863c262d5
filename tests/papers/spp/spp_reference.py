"""The SPP paper's cost model and bound, against which the tests check the planner and the scheduler."""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.papers.shared.uneven_pipeline.list_scheduling import MicrobatchTimes, StageTransferTimes
from geartrain.papers.spp.device_order import BandwidthMatrix


@dataclass(frozen=True)
class HomogeneousStageCostModel:
    """The SPP paper's cost model: identical devices, with compute divided evenly among replicas.

        P_n = sum of p / r,   c = d / (r r' min b(v, v')),   A = 2 (r - 1)/r sum of alpha / min b within the stage

    Args:
        forward, backward: Seconds per micro-batch of each block on one device.
        activations, gradients: Bytes per micro-batch sent forward and backward at each split point.
        parameters: Bytes of each block.
        bandwidths: Bytes per second between devices.
    """

    forward: Sequence[float]
    backward: Sequence[float]
    activations: Sequence[float]
    gradients: Sequence[float]
    parameters: Sequence[float]
    bandwidths: BandwidthMatrix

    @property
    def num_blocks(self) -> int:
        return len(self.forward)

    @property
    def num_devices(self) -> int:
        return len(self.bandwidths)

    def compute_times(self, blocks: range, ranks: tuple[int, ...]) -> tuple[float, float]:
        forward = sum(self.forward[block] for block in blocks)
        backward = sum(self.backward[block] for block in blocks)
        return forward / len(ranks), backward / len(ranks)

    def stage_transfer_times(
        self, cut: int, senders: tuple[int, ...], receivers: tuple[int, ...]
    ) -> StageTransferTimes:
        slowest = min(self.bandwidths[a][b] for a, b in itertools.product(senders, receivers))
        bandwidth = len(senders) * len(receivers) * slowest
        return StageTransferTimes(self.activations[cut - 1] / bandwidth, self.gradients[cut - 1] / bandwidth)

    def all_reduce_time(self, blocks: range, ranks: tuple[int, ...]) -> float:
        if len(ranks) == 1:
            return 0.0
        bandwidth = min(self.bandwidths[a][b] for a, b in itertools.permutations(ranks, 2))
        return 2 * (len(ranks) - 1) / len(ranks) * sum(self.parameters[block] for block in blocks) / bandwidth

    def stage_fits(self, blocks: range, ranks: tuple[int, ...]) -> bool:
        return True


def bottleneck(times: MicrobatchTimes) -> float:
    """Return the seconds per micro-batch of the slowest stage or channel."""
    stages = [forward + backward for forward, backward in zip(times.forward, times.backward, strict=True)]
    return max(stages + [channel.busy_time for channel in times.channels])


def makespan_bound(times: MicrobatchTimes, num_microbatches: int) -> float:
    """Return an upper bound in seconds on a list-scheduled step, with one chunk per stage and no latency."""
    return (num_microbatches + 4 * len(times.all_reduce_times) - 4) * bottleneck(times) + max(times.all_reduce_times)
