"""Under `auto`, the shares of a fixed cluster follow the workers' speeds."""

import time

import pytest
import torch
import torch.distributed as dist

import geartrain as gt
from benchmarks.common.tasks import cpu_cluster
from tests.auto.jobs import make_task
from tests.trainer import shared_job
from tests.trainer.run.chosen_ranks import choosing_ranks


@pytest.mark.extended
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


def model_without_buffers():
    model = shared_job.Model()
    del model.uses
    return model


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "tolerance"), [("ddp", 1e-6), ("ddp:codec=int8", 0.02), ("local_sgd:period=2", 0.1)]
)
def test_a_worker_that_becomes_too_slow_stands_by(tmp_path, strategy, tolerance):
    slowdown = {"at": "1 us", "node": "machine-0", "action": "slows to 0.01 for 1 h"}
    cluster = cpu_cluster(1, "1000 Gbit/s", "0 us", events=[slowdown])
    task = shared_job.make_task(model=model_without_buffers, eval_data=shared_job.DATA)
    options = {"workers": 2, "batch": shared_job.BATCH, "steps": 24, "evaluate_every": 5, "out": tmp_path}
    with choosing_ranks(None, strategy, adapts_shares=True):
        result = gt.train(task, strategy="auto", engine="simulated", cluster=cluster, **options)
    assert any("0 + 12" in note for note in result.notes)
    model, _ = shared_job.plain_loop(shared_job.global_batches(24))
    torch.testing.assert_close(list(result.model.parameters()), list(model.parameters()), rtol=0, atol=tolerance)


@pytest.mark.slow
def test_real_workers_move_samples_away_from_one_that_slows_down(tmp_path):
    def slowing_loss(model, indices):
        if torch.is_grad_enabled() and dist.is_initialized():
            time.sleep(len(indices) * (0.05 if dist.get_rank() == 1 else 0.001))
            (tmp_path / f"share-{dist.get_rank()}").write_text(str(len(indices)))
        return shared_job.token_loss(model, indices)

    task = shared_job.make_task(slowing_loss)
    result = gt.train(task, strategy="auto:exact=true", workers=2, batch=shared_job.BATCH, steps=14, device="cpu")
    assert int((tmp_path / "share-1").read_text()) < shared_job.BATCH // 2
    model, _ = shared_job.plain_loop(shared_job.global_batches(14))
    shared_job.assert_same_parameters(result.model.state_dict(), model)
