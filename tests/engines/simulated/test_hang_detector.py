"""The watch of simulated ranks does not change what it watches."""

import threading
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from geartrain.common.errors import RankFailed
from geartrain.engines.simulated import hang_detector
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.engines.simulated.hang_detector import Hangs
from geartrain.perf.cluster import load_cluster
from geartrain.perf.compute.compute import Roofline


def test_a_rank_that_gets_on_is_not_looked_at(monkeypatch):
    """A look holds the rank's variables for a moment; autograd then copies a gradient, which costs virtual time."""
    looked = []
    monkeypatch.setattr(hang_detector.Activity, "look", lambda self: looked.append(self))
    rank = SimpleNamespace(thread=threading.current_thread(), calls=0, now=0.0)
    watch = Hangs(SimpleNamespace(kernel=SimpleNamespace(running=rank, switches=1)))
    for _ in range(3):
        rank.calls += 1
        watch()
    assert looked == []
    assert watch() == pytest.approx(watch()) and len(looked) == 2


def waits_for_a_value(ctx):
    values = torch.zeros(3)
    if ctx.rank == 1:
        while not (values > 0).any():  # computes, so that virtual time goes on
            pass
    dist.all_reduce(values)


def test_a_rank_that_waits_for_a_value_for_good_is_named(monkeypatch):
    monkeypatch.setattr(hang_detector, "PATIENCE", 1.0)
    monkeypatch.setattr(hang_detector, "COMPUTES", 0.0)
    engine = SimulatedEngine(compute=Roofline(0.5))
    with pytest.raises(RankFailed, match=r"rank 1 \(worker\) has been in a loop without progress") as failed:
        engine.run(waits_for_a_value, load_cluster("ethernet-1g"), workers=2)
    assert failed.value.rank == 1 and "(values > 0).any()" in str(failed.value)
