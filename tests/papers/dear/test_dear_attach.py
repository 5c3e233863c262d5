"""Tests of DeAR in a user's loop, where it defers nothing."""

import pytest
import torch
from torch import nn

import geartrain
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.conformance.cases import real_engine
from tests.papers.dear.test_dear import equal
from tests.trainer.loops import CLUSTER, UserLoop, data, uneven

GROUPS = ["dear:modules_per_bucket=1", "dear", "dear:modules_per_bucket=2,exchange=ring", "bytescheduler"]


def results(train, workers=2):
    return SimulatedEngine().run(train, CLUSTER, workers=workers).results


LOOP_SETTINGS = [
    {},
    {"adam": True, "clip": 0.1},
    {"num_microbatches": 2},
    {"weighted": True},
    {"keep_grads": True},
    {"uses_optional_layer": uneven},
    {"uses_optional_layer": uneven, "skip_unused": True, "adam": True},
    {"autocast": True},
]


def loop_case(settings, text):
    """CI runs every loop with the most buckets, and every strategy with the loops that clip or skip parameters."""
    in_ci = text == "dear:modules_per_bucket=1" or "clip" in settings or "skip_unused" in settings
    name = ",".join(settings) or "plain"
    return pytest.param(settings, text, marks=[] if in_ci else [pytest.mark.slow], id=f"{name}-{text}")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("settings", "text"), [loop_case(settings, text) for settings in LOOP_SETTINGS for text in GROUPS]
)
def test_attached_loop_matches_synchronous(text, settings, monkeypatch):
    # Without `skip_unused`, these strategies give an unused parameter zeros. Plain `ddp` would leave it out.
    monkeypatch.setattr("geartrain.comm.codecs.dense.Dense.keeps_negative_zero", False)
    actual = results(UserLoop(text, **settings))
    other = results(UserLoop("ddp", **settings))
    for rank in range(2):
        assert equal(actual[rank]["weights"], other[rank]["weights"])
        assert actual[rank]["rates"] == other[rank]["rates"] and actual[rank]["names"]
        assert actual[rank]["hooks"] == other[rank]["hooks"]


def test_single_worker_loop_is_unchanged():
    assert equal(results(UserLoop("dear"), 1)[0]["weights"], results(UserLoop("none"), 1)[0]["weights"])


def test_tuner_state_is_saved_and_restored():
    def main(ctx):
        model = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        states = []
        for resumed in (False, True):
            with geartrain.attach(model, optimizer, strategy=parse("dear:bucket_size=1MB,tune=true"), ctx=ctx) as job:
                running = job.step_hooks
                if resumed:
                    running.load_state_dict(states[0])
                for step in range(12):
                    inputs, targets = data(ctx.rank, step)
                    optimizer.zero_grad()
                    nn.functional.mse_loss(model(inputs), targets).backward()
                    optimizer.step()
                states.append(running.state_dict())
        return [len(state["tuner"]["history"]) for state in states]

    # The first step of a block has no step before it to be measured from.
    assert SimulatedEngine().run(main, CLUSTER, workers=2).results == [[1, 3], [1, 3]]


@pytest.mark.multi
def test_real_attached_loop_matches_simulation():
    train = UserLoop("dear:modules_per_bucket=1", uses_optional_layer=uneven)
    actual = real_engine().run(train, CLUSTER, workers=2).results
    assert equal(actual[0]["weights"], results(train)[0]["weights"])
