"""On a slow link, a plan's times to evaluate and to save are those of a simulated run."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.simulator.cluster import LinkSpec, Star
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.simulator.emulated.support import cluster

BYTES_PER_SECOND = 2.5e6
HOSTS = cluster(Star(link=LinkSpec(bandwidth="20 Mbit/s", latency="0 s")), 2)
BATCH = 128
WIDTH = 256


def make_task(num_frozen):
    def build():
        blocks = [nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)) for _ in range(4)]
        for block in blocks[:num_frozen]:
            block.requires_grad_(False)
        return nn.Sequential(*blocks)

    data = TensorDataset(torch.linspace(-9, 9, 8 * BATCH * WIDTH).view(-1, WIDTH).sin())
    return gt.Task(
        model=build,
        train_data=data,
        eval_data=data,
        eval_batch_size=BATCH,
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.AdamW([p for p in model.parameters() if p.requires_grad]),
    )


@pytest.fixture(scope="module")
def job():
    return gt.plan(task=make_task(0), cluster=HOSTS, workers=2, batch=BATCH, epochs=1).job


def estimate(job, task, strategy):
    prediction = gt.Run(task=task, cluster=HOSTS, strategy=strategy, workers=2, batch=BATCH).predict()
    request = replace(job.plan.request, workload=prediction.spec.workload)
    return replace(job, plan=replace(job.plan, request=request, best=PlanCandidate(analytical=prediction)))


def simulate_evaluation(task, strategy):
    def run_rank(ctx):
        worker = parse(strategy).bind(ctx, task)
        begin = ctx.clock.now()
        worker.prepare_evaluation()
        if ctx.rank == 0:
            with worker.evaluation_model():
                pass
        worker.close()
        return ctx.clock.now() - begin

    return max(SimulatedEngine().run(run_rank, HOSTS, workers=2).results)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "num_frozen"), [("fsdp", 0), ("fsdp", 3), ("tensor_parallel", 0), ("pipeline", 0)]
)
def test_evaluation(job, strategy, num_frozen):
    task = make_task(num_frozen)
    predicted = estimate(job, task, strategy).evaluation_seconds
    assert predicted == pytest.approx(simulate_evaluation(task, strategy), rel=0.1)


@pytest.mark.slow
def test_saving_sends_the_second_hosts_shards_to_the_shared_folder(job, tmp_path):
    task = make_task(0)
    gt.train(task, strategy="fsdp", workers=2, steps=1, engine="simulated", cluster=HOSTS, out=tmp_path, evaluate=False)
    written = sum(path.stat().st_size for path in tmp_path.rglob("__1_*.distcp"))
    assert estimate(job, task, "fsdp").saving_seconds == pytest.approx(written / BYTES_PER_SECOND, rel=0.1)
