"""Tests that the hang detector finds hung ranks without disturbing healthy ones."""

import threading
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from geartrain.common.errors import RankFailed
from geartrain.engines.simulated import hang_detector
from geartrain.engines.simulated.compute_pool import ComputePool
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.engines.simulated.hang_detector import SimulatedHangDetector
from geartrain.perf.cluster import load_cluster
from geartrain.perf.compute.models import Roofline


def test_progressing_rank_is_not_inspected(monkeypatch):
    """Inspection briefly holds the rank's variables, making autograd copy a gradient in virtual time."""
    looked = []
    monkeypatch.setattr(hang_detector.LivenessProbe, "check", lambda self: looked.append(self))
    rank = SimpleNamespace(os_thread=threading.current_thread(), calls=0, now=0.0)
    detector = SimulatedHangDetector(
        SimpleNamespace(compute_pool=ComputePool(), scheduler=SimpleNamespace(running=rank, switches=1))
    )
    for _ in range(3):
        rank.calls += 1
        detector()
    assert looked == []
    assert detector() == pytest.approx(detector()) and len(looked) == 2


def spin_on_tensor(ctx):
    values = torch.zeros(3)
    if ctx.rank == 1:
        while not (values > 0).any():  # computes, so virtual time advances
            pass
    dist.all_reduce(values)


@pytest.mark.extended
def test_rank_spinning_forever_is_reported(monkeypatch):
    monkeypatch.setattr(hang_detector, "IDLE_TIMEOUT", 1.0)
    monkeypatch.setattr(hang_detector, "BUSY_WAIT_THRESHOLD", 0.0)
    engine = SimulatedEngine(compute=Roofline(0.5))
    with pytest.raises(RankFailed, match="in a loop") as failed:
        engine.run(spin_on_tensor, load_cluster("ethernet-1g"), workers=2)
    assert failed.value.rank == 1 and "(values > 0).any()" in str(failed.value)
