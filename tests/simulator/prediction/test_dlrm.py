"""Tests of DLRM through `predict` and the simulator: host overhead, and sharded embedding tables."""

import pytest
import torch
from torch import nn

import geartrain as gt
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER


def sharded_run(workload, workers=4):
    strategy = f"parallel:dp_shard={workers},ep={workers}"
    return gt.Run(workload=workload, strategy=strategy, cluster="dgx-a100", workers=workers, batch=2048 * workers)


def test_host_time_matters_less_with_larger_batches():
    shares = []
    for batch in (512, 2048, 8192):
        setup = {"workload": "dlrm-ddp:optimizer=sgd", "cluster": "dgx-v100", "workers": 1, "batch": batch}
        kernels = gt.Run(**setup, strategy="single", framework="eager:host_time=0").predict()
        shares.append(1 - kernels.step_time / gt.Run(**setup, strategy="single").predict().step_time)
    assert shares[0] > shares[1] > shares[2] > 0


def test_more_lookups_send_more_indices_but_no_more_vectors():
    few, many = (sharded_run(f"dlrm:lookups={lookups}").predict().bytes_per_rank for lookups in (100, 200))
    tables = 8
    index_bytes = 8
    assert many - few == pytest.approx(2048 * tables * 100 * index_bytes * 3 / 4)


def test_mlperf_tables_are_sharded_although_their_rows_are_uneven():
    prediction = sharded_run("dlrm-mlperf", 8).predict()
    assert prediction.fits and prediction.bytes_per_rank < 100e6  # the tables have 96 GB


@pytest.mark.extended
def test_predicted_traffic_of_pooled_tables_matches_training():
    task = gt.Task(
        model=lambda: nn.Sequential(nn.EmbeddingBag(1001, 32), nn.Linear(32, 1)),
        train_data=list(torch.randint(1001, (512, 6), generator=torch.Generator().manual_seed(0))),
        loss=lambda model, bags: model(bags).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    setup = {"task": task, "cluster": "ethernet-10g", "workers": 4, "batch": 512}
    strategy = "parallel:dp_shard=4,ep=4"
    (row,) = gt.compare(**setup, strategies=[strategy], steps=3, jobs=1).records()
    assert row["bytes_sent_per_rank"] == pytest.approx(
        gt.Run(**setup, strategy=strategy).predict().bytes_per_rank, rel=0.03
    )


def test_late_rank_delays_the_all_to_all_by_its_lateness():
    def end_times(delay):
        def main(ctx):
            ctx.clock.sleep(delay if ctx.rank == 1 else 0.0)
            torch.distributed.all_to_all_single(torch.zeros(300), torch.ones(300), group=ctx.workers)
            return ctx.clock.now()

        return SIMULATED.run(main, CLUSTER, workers=3).results

    assert end_times(0.5) == pytest.approx([end + 0.5 for end in end_times(0.0)])
