"""Our DASO gives the same answers as other people's code."""

import pytest

from geartrain.papers.daso.method import DASO
from geartrain.papers.shared.setups import changed_cluster
from tests.papers.outside.inputs import predictions
from tests.papers.outside.recorded import recorded
from tests.papers.outside.training import FLOAT32, sgd, train


def test_daso_schedule():
    expected = recorded("daso")
    schedule = DASO().initial_sync_schedule
    for loss, intervals in zip(expected["epoch_losses"], expected["schedules"], strict=True):
        schedule = schedule.after_epoch(loss, DASO().max_period)
        assert [schedule.period, schedule.delay, schedule.local_skip] == intervals


@pytest.mark.parametrize("strategy", recorded("daso")["runs"])
def test_daso(strategy):
    """The runs avoid the deliberate differences that the strategy lists, such as a period of 2."""
    expected = recorded("daso")["runs"][strategy]
    topology = {"intra_node": {"bandwidth": "300 GB/s", "latency": "3 us"}}
    pairs = changed_cluster("ethernet-10g", nodes=[{"devices_per_node": 2}], topology=topology)
    result = train(strategy, sgd(expected["lr"], momentum=0.9), steps=expected["steps"], workers=4, cluster=pairs)
    assert list(result.quality.losses.values()) == pytest.approx(expected["losses"], abs=FLOAT32)
    assert predictions(result.model) == pytest.approx(expected["predictions"], abs=FLOAT32)
