"""When a node that is slow between two epochs stands by."""

from types import SimpleNamespace

import pytest

from geartrain.attach.epoch_pause import EpochPauses
from geartrain.common.job_record import Report

RECORD = SimpleNamespace(spec=SimpleNamespace(steps_per_epoch=100))


def commit(pauses, *, own_pause=0.0, main_pause=0.0, begins_epoch=False, has_joined=False):
    """The main node takes 0.8 s for its share. This node's saves it 0.2 s per step, and so 20 s per epoch."""
    own = Report(samples=20, pause_seconds=own_pause)
    main = Report(samples=80, speed=100, pause_seconds=main_pause)
    pauses.on_commit(RECORD, own, main, begins_epoch=begins_epoch, has_joined=has_joined)


@pytest.mark.parametrize(
    ("delay", "join_seconds", "expected"),
    [(-5, 1, 0), (0.5, 0.1, 0), (10, 1, 1), (10, 15, 0), (50, 15, 1), (15, 50, 0), (50, 30, 700)],
)
def test_the_cheapest_of_waiting_rejoining_and_staying_out_is_chosen(delay, join_seconds, expected):
    pauses = EpochPauses()
    commit(pauses, main_pause=join_seconds, has_joined=True)
    commit(pauses, own_pause=5 + delay, main_pause=5, begins_epoch=True)
    commit(pauses)
    assert pauses.standby_steps(remaining_steps=700) == expected
