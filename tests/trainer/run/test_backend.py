"""A real run uses the simulator only if it needs a cost model."""

import pytest

from geartrain.simulator.runs.backend import ClusterBackend
from geartrain.strategies import parse
from geartrain.trainer.run.backend import RealBackend, select_backend
from geartrain.trainer.run.config import TrainConfig


@pytest.mark.parametrize(
    ("strategy", "options", "expected"),
    [
        ("ddp", {}, RealBackend),
        ("diloco", {"batch_split": "speed"}, RealBackend),
        ("ddp", {"engine": "simulated"}, ClusterBackend),
        ("ddp", {"engine": "emulated", "cluster": "ethernet-1g"}, ClusterBackend),
        ("auto", {}, ClusterBackend),
        ("auto", {"join": "invite"}, RealBackend),
        ("pipeline", {}, ClusterBackend),
    ],
)
def test_the_backend_follows_from_the_engine_and_the_strategy(strategy, options, expected):
    assert select_backend(TrainConfig("digits", **options), parse(strategy)) is expected
