"""A fixed cluster that turns out to be slower than one of its machines leaves the run to that machine."""

from unittest import mock

import pytest
import torch

import geartrain as gt
from benchmarks.common.tasks import cpu_cluster
from geartrain.auto import drift_deadline
from geartrain.common.errors import RunError
from geartrain.reports.training_page import training_page
from geartrain.trainer.run import restart
from tests.auto.jobs import SLOW, make_task, plain_loop
from tests.auto.test_adaptive import stream_task, train, weights
from tests.trainer.run.chosen_ranks import restarting_on

pytestmark = pytest.mark.extended

OPTIONS = {"engine": "simulated", "cluster": SLOW, "workers": 2, "batch": 32, "steps": 20}


def test_one_machine_takes_over_when_replicas_drift(monkeypatch):
    monkeypatch.setattr(drift_deadline, "MAX_RUN_FRACTION", 1.0)
    options = {"local_data": False, "batch": 256, "cluster": cpu_cluster(1, "20 Mbit/s", "10 us")}
    result = train("auto", **options)
    assert result.chosen.startswith("local_sgd")
    assert [change.strategy for change in result.changes] == ["ddp"]
    assert (len(result.nodes.ranks), result.traffic.bytes_sent_per_rank) == (1, 0)
    assert list(result.timing.loss_times) == list(range(1, 129))
    assert 0.5 < result.timing.training_time / (128 * result.forecast.single_machine_step_time) < 1.1
    assert training_page(result)


def test_the_machine_continues_all_shards_of_a_stream():
    with restarting_on(1):
        result = gt.train(stream_task(), strategy="auto", evaluate_every=8, **OPTIONS)
    expected = gt.train(stream_task(), strategy="ddp", **OPTIONS)
    assert len(result.nodes.ranks) == 1
    assert list(result.timing.evaluation_times) == [8, 16]
    assert result.quality.losses == pytest.approx(expected.quality.losses, rel=1e-5)
    torch.testing.assert_close(weights(result.model), weights(expected.model))


def test_a_run_that_fails_during_the_restart_resumes_on_that_machine(tmp_path, monkeypatch):
    task = make_task()
    monkeypatch.setattr(restart, "_save_history", mock.Mock(side_effect=RunError("killed")))
    with restarting_on(1), pytest.raises(RunError, match="killed"):
        gt.train(task, strategy="auto", out=tmp_path, **OPTIONS)
    result = gt.train(task, strategy="auto", out=tmp_path, resume=True, **OPTIONS)
    assert (result.resumed_from, len(result.nodes.ranks), len(result.changes)) == (16, 1, 1)
    torch.testing.assert_close(result.model.state_dict(), plain_loop(task, 32, 20))


@pytest.mark.parametrize("machine", [{"step_seconds": 10.0}, {"sample_seconds": 1e-20}])
def test_a_machine_that_is_or_has_become_slow_does_not_take_over(machine):
    with restarting_on(1, **machine):
        assert not gt.train(make_task(), strategy="auto", **OPTIONS).changes


@pytest.mark.slow
def test_a_comparison_counts_the_time_before_the_restart():
    with restarting_on(1):
        results = gt.compare(task=make_task(), strategies="auto", jobs=1, **OPTIONS).results
    (result,) = [result for result in results if result.changes]
    assert result.timing.training_time > result.timing.loss_times[16] > 100 * result.timing.step_time
