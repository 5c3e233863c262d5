"""Lets a paper's code time its own kernels on the device of the calling simulated rank."""

from __future__ import annotations

from geartrain.common.compute_accounting import op_time_accumulator
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.compute.models import ComputeModel


def simulated_device() -> tuple[Device, ComputeModel] | None:
    """Return the calling rank's simulated device and compute model, or None if its operators take no virtual time."""
    return getattr(op_time_accumulator(), "simulated_device", None)
