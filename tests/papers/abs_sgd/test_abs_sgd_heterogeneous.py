"""Tests ABS-SGD on three emulated devices with speeds 1, 1 and 0.5."""

import pytest

from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.simulator.cluster import LinkSpec, Star
from geartrain.simulator.cluster.overrides import NodeOverride, Overrides
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.emulated.engine import EmulatedEngine
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.trainer import Trainer
from tests.simulator.emulated.support import cluster

pytestmark = [pytest.mark.emu, pytest.mark.xdist_group("processes")]

HETEROGENEOUS = cluster(
    Star(link=LinkSpec(bandwidth="100 Mbit/s", latency="50 us", mtu="1500 B")),
    count=3,
    overrides=Overrides(nodes=(NodeOverride(node=2, speed=0.5),)),
    flops=1e8,
)


@pytest.fixture(scope="module", autouse=True)
def networks_are_taken_away():
    yield
    EmulatedEngine().close()


def measure_idle_fractions(text, steps):
    """Return each worker's idle fraction and sample count, excluding the first steps."""
    training = Trainer(strategy=parse(text), task=Digits(), steps=steps, batch=48, evaluate=False)
    record = EmulatedEngine(Roofline()).run(training, HETEROGENEOUS, workers=3)
    found = []
    for rank in compute_run_time_breakdown(record).ranks:
        still = sum(step.times.wait + step.times.exposed_communication for step in rank.steps[2:])
        found.append(still / sum(step.times.time for step in rank.steps[2:]))
    samples = [sum(step.values["samples"] for step in log.steps[2:]) for log in record.logs]
    return found, samples


@pytest.mark.slow
def test_abs_sgd_idles_less_than_synchronous_on_heterogeneous_devices():
    """Host load affects timings, so both strategies run back to back and are compared."""
    (*waiting, _), samples = measure_idle_fractions("ddp", 4)
    assert min(waiting) > 0.3 and len(set(samples)) == 1
    open_batches, samples = measure_idle_fractions("abs_sgd:microbatch_size=2,min_microbatches=4", 5)
    assert max(open_batches) < min(waiting) / 3
    assert all(1.5 < samples[fast] / samples[2] < 2.5 for fast in (0, 1))
