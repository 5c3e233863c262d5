"""A run in which `auto` leaves out some workers trains what one process would, and gives all of them the model."""

import pytest
import torch

import geartrain as gt
from benchmarks.common.tasks import cpu_cluster
from geartrain.checkpoint.disks import SHARED_DISK, Disks
from geartrain.reports.training_page import training_page
from tests.tiers import slow
from tests.trainer.run.chosen_ranks import choosing_ranks
from tests.trainer.run.test_node_disks import launch, weights
from tests.trainer.shared_job import BATCH, assert_same_parameters, global_batches, make_task, plain_loop


def test_the_disks_of_a_subset_are_numbered_anew():
    disks = Disks((0, 0, 2, 2, 4), "attempt")
    assert disks.select([2, 3]) == SHARED_DISK
    assert disks.select([1, 2, 3]) == Disks((0, 1, 1), "attempt")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("engine", "ranks"),
    [
        ("simulated", (1, 3)),
        slow("simulated", (2,)),
        ("real", (2,)),
        pytest.param("real", (1, 3), marks=pytest.mark.slow),
        pytest.param("emulated", (1, 3), marks=[pytest.mark.slow, pytest.mark.emu]),
    ],
)
def test_a_subset_trains_and_resumes(tmp_path, engine, ranks):
    options = {"strategy": "auto", "engine": engine, "workers": 4, "batch": BATCH, "out": tmp_path, "resume": True}
    if engine != "real":
        options["cluster"] = cpu_cluster(1, "1 Gbit/s", "10 us")
    with choosing_ranks(ranks):
        gt.train(make_task(), steps=3, **options)
    result = gt.train(make_task(), steps=6, **options)

    model, losses = plain_loop(global_batches(6))
    assert_same_parameters(result.model.state_dict(), model)
    assert result.quality.losses == pytest.approx(losses, rel=1e-5)
    assert len(result.nodes.ranks) == len(ranks)
    assert str(result)
    assert training_page(result)


@pytest.mark.extended
def test_a_node_that_is_left_out_costs_no_time():
    def step_time(ranks, events):
        cluster = cpu_cluster(1, "1 Gbit/s", "10 us", events=events)
        with choosing_ranks(ranks):
            result = gt.train(make_task(), strategy="auto", engine="simulated", cluster=cluster, workers=3, steps=6)
        return result.timing.step_time

    slowdown = {"at": "1 us", "node": "machine-0", "action": "slows to 0.01 for 1 h"}
    death = {"at": "2 ms", "node": "machine-0", "action": "dies"}
    healthy = step_time((1, 2), [])
    assert step_time((1, 2), [slowdown]) == pytest.approx(healthy)
    assert step_time((1, 2), [death]) < 2 * healthy < step_time((0, 2), [slowdown])


@pytest.mark.multi
@pytest.mark.timeout(600)
@pytest.mark.xdist_group("processes")
@pytest.mark.parametrize("size", [pytest.param(2, marks=pytest.mark.extended), pytest.param(3, marks=pytest.mark.slow)])
def test_the_first_node_of_a_launch_stands_by_and_keeps_its_callbacks(tmp_path, size):
    results = launch(tmp_path, "standby", num_hosts=size)
    assert results["logged"] == [1, 2, 3, 4]
    assert results["resumed"]["resumed_from"] == 4
    assert results["resumed"]["losses"] == pytest.approx(results["whole"]["losses"], rel=1e-5)
    for node in "abc"[:size]:
        torch.testing.assert_close(weights(tmp_path / "standby" / node), weights(tmp_path / "whole" / "shared"))
