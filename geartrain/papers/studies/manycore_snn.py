"""The training time of a spiking network on a manycore chip and on a GPU (Finkbeiner et al. 2024).

This models the paper's mapping: each tile holds a few neurons of one layer, all layers advance together, and spike
indices are multicast in every time step. It uses peak rates and omits the optimizer, so both times are optimistic.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from geartrain.common.errors import ConfigurationError
from geartrain.perf.cluster.device import Device
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.compute.models import OpCost, Roofline

_BARRIERS_PER_TIME_STEP = 8  # four compute and exchange phases in forward, and four in backward
_WORD_BYTES = 4


@dataclass(frozen=True, kw_only=True)
class SpikingStepShape:
    """The sizes of one training step of equally wide spiking layers. The defaults fill one `ipu-gc200` chip."""

    width: int = 980
    num_layers: int = 3
    neurons_per_tile: int = 2
    batch: int = 48
    time_steps: int = 100

    def sparse_step_seconds(self, cluster: Cluster, activity: float) -> float:
        """Return a spiking network's step time on a manycore chip if the fraction `activity` of its neurons spikes.

        Raises:
            ConfigurationError: If a layer does not fit on one chip.
        """
        tiles_per_chip = cluster.nodes[0].devices_per_node
        layers_per_chip = tiles_per_chip // math.ceil(self.width / self.neurons_per_tile)
        if not layers_per_chip:
            raise ConfigurationError(f"a layer needs more than {tiles_per_chip} tiles; raise neurons_per_tile")
        placement = Placement(cluster, tiles_per_chip + 1)
        spikes = self.batch * activity * self.width
        synapses = spikes * self.neurons_per_tile
        # Forward and the spike gradient read a weight, and the weight gradient is read and written.
        words_accessed = 4 * synapses + 6 * self.batch * self.neurons_per_tile
        work = OpCost("sparse layer", flop=4 * synapses, nbytes=_WORD_BYTES * words_accessed)
        seconds = Roofline().seconds(work, placement.device(0))
        # Indices and two counts per sample go forward, and gradients return through a two-stage reduction.
        seconds += _WORD_BYTES * (3 * spikes + 2 * self.batch) / placement.bandwidth(0, 1)
        seconds += _BARRIERS_PER_TIME_STEP * placement.route(0, 1).latency
        if self.num_layers > layers_per_chip:
            transfer = _WORD_BYTES * spikes / placement.bandwidth(0, tiles_per_chip)
            seconds += 2 * (placement.route(0, tiles_per_chip).latency + transfer)
        return self.time_steps * seconds

    def dense_step_seconds(self, gpu: Device) -> float:
        """Return a spiking network's GPU step time: three matmuls and two fused kernels per layer and time step."""
        states = self.batch * self.width
        matmul = OpCost("matmul", flop=2 * states * self.width, nbytes=_WORD_BYTES * (self.width**2 + 2 * states))
        neurons = OpCost("neurons", flop=0, nbytes=_WORD_BYTES * 3 * states)
        layer_seconds = 3 * Roofline().seconds(matmul, gpu) + 2 * Roofline().seconds(neurons, gpu)
        return self.time_steps * self.num_layers * layer_seconds
