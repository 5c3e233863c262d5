"""Under `auto`, the shares of a fixed cluster follow the workers' speeds."""

import pytest
import torch

import geartrain as gt
from benchmarks.common.tasks import cpu_cluster
from tests.tuning.auto.jobs import make_task

pytestmark = pytest.mark.extended


def test_shares_follow_a_slowdown_and_keep_the_weights():
    slowdown = {"at": "1 us", "node": "machine-1", "action": "slows to 0.2 for 1 h"}
    cluster = cpu_cluster(1, "1000 Gbit/s", "0 us", events=[slowdown])
    options = {"engine": "simulated", "cluster": cluster, "workers": 2, "batch": 512, "steps": 30}
    adaptive = gt.train(make_task(), strategy="auto:exact=true", **options)
    fixed = gt.train(make_task(), strategy="ddp", **options)

    def last_step_seconds(result):
        return result.timing.loss_times[30] - result.timing.loss_times[29]

    assert last_step_seconds(adaptive) < 0.6 * last_step_seconds(fixed)
    torch.testing.assert_close(adaptive.model.state_dict(), fixed.model.state_dict())
