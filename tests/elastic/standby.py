"""Puts nodes on standby at chosen steps, however busy the machine is."""

from collections import Counter
from contextlib import contextmanager
from unittest import mock

from geartrain.common.job_record import Advice
from geartrain.elastic import admission
from geartrain.elastic.coordinator import Coordinator


@contextmanager
def standby_by_steps(steps):
    """A member without a share stands by at once, for `steps` steps at first, and then for twice as many each time."""
    is_over = Coordinator._is_standby_over
    return_steps = {}
    times = Counter()

    def is_over_by_steps(coordinator, node_id):
        if coordinator.latest.standby[node_id] != "slow":
            return is_over(coordinator, node_id)
        if coordinator.step < return_steps.setdefault(node_id, coordinator.latest.step + steps * 2 ** times[node_id]):
            return False
        del return_steps[node_id]
        times[node_id] += 1
        return True

    with (
        mock.patch.object(admission, "SECONDS_BEFORE_STANDBY", 0),
        mock.patch.object(Coordinator, "_is_standby_over", is_over_by_steps),
    ):
        yield


class Dismissal:
    """A `JobAdapter` for a main node. It finds each node in `node_ids` unhelpful, once and for long."""

    def __init__(self, node_ids=()):
        self.node_ids = set(node_ids)

    def review(self, record):
        standby = tuple(member.id for member in record.members if member.id in self.node_ids)
        self.node_ids.difference_update(standby)
        return Advice(standby=standby, trial_seconds=3600)

    def follow(self, record, step):
        pass
