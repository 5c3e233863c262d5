"""Tests of measuring a device's profile."""

from contextlib import nullcontext
from dataclasses import replace

import pytest
import torch

from geartrain.simulator.calibration import kernel_benchmark
from geartrain.simulator.calibration.measurement_budget import QUICK_BUDGET
from geartrain.simulator.compute.device_profile import DeviceProfile


@pytest.mark.extended
def test_every_kernel_runs_and_the_profile_loads(tmp_path, monkeypatch):
    monkeypatch.setattr(kernel_benchmark, "_MAX_FLOP", 1 << 20)
    monkeypatch.setattr(kernel_benchmark, "_MAX_INPUT_COPIES", 2)
    monkeypatch.setattr(kernel_benchmark, "_CONV_KERNEL_SIZES", (1,))
    budget = replace(QUICK_BUDGET, max_repeats=1, max_message_bytes=1 << 18)
    profile = kernel_benchmark.measure_device_profile(
        torch.device("cpu"), budget, name="here", stage=lambda title: nullcontext()
    )
    assert "could not be run" not in profile.source
    assert {"lookup", "scatter", "update", "attention"} < set(profile.curves)
    profile.save(tmp_path / "here.json")
    assert DeviceProfile.load(tmp_path / "here.json").overheads == profile.overheads
