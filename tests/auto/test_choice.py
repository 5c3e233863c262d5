"""What `auto` chooses for a job, without training it."""

from dataclasses import replace

import pytest
import torch
from torch import nn

import geartrain as gt
from benchmarks.common.tasks import cpu_cluster
from geartrain.auto import rule
from geartrain.auto.choice import choose, parse_choice
from geartrain.auto.job import AutoJob
from geartrain.auto.search import AutoSearch
from geartrain.common.errors import InsufficientMemoryError, StrategyError
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.models.workloads import get_workload
from tests.auto import jobs
from tests.auto.jobs import FAST, SLOW, UNEQUAL, make_task, mlp, with_device, with_memory, with_server

THIN = cpu_cluster(1, "100 Mbit/s", "20 us")


def job_of(*args, **options):
    return jobs.job_of(*args, keeps_all_nodes=True, allows_splitting=False, **options)


def with_batch_norm():
    return nn.Sequential(nn.BatchNorm1d(64), mlp())


def with_frozen_layer():
    return nn.Sequential(nn.Linear(64, 64).requires_grad_(False), mlp())


def test_the_link_decides():
    assert choose(job_of(FAST)).strategy == gt.DDP()
    assert choose(job_of(THIN)).strategy == rule.LOOK_AHEAD
    assert choose(job_of(THIN, exact=True)).strategy.effect == "exact"


def test_a_real_run_that_could_save_only_seconds_stays_exact():
    assert choose(job_of(SLOW, is_real=True, steps=10)).strategy.effect == "exact"
    assert choose(job_of(SLOW, is_real=True, steps=1000)).strategy.codec == "int4"


def test_local_steps_are_only_a_hint_that_takes_the_time_it_states():
    job = jobs.job_of(with_device(cpu_cluster(1, "40 kbit/s", "5 ms"), flops={"fp32": "0.02 GFLOP/s"}), steps=2000)
    choice = choose(job)
    assert choice.strategy.effect != "local"
    suggestion = AutoSearch(job).suggest_local_steps(AutoSearch(job).best())
    assert choice.reasons["Hint"] == str(suggestion)
    hinted = gt.Run(task=job.task, cluster=job.placement.cluster, strategy=suggestion.strategy, workers=2, batch=256)
    assert hinted.predict().step_time == pytest.approx(suggestion.step_time, rel=0.2)
    assert "Hint" not in choose(replace(job, steps=8)).reasons
    assert "Hint" not in choose(replace(job, exact=True)).reasons


@pytest.mark.parametrize(
    ("task_options", "options"),
    [
        ({"local_data": True}, {}),
        ({"partition": "sorted"}, {}),
        ({"model": with_frozen_layer, "after_step": lambda model, step: None}, {}),
        ({"model": with_batch_norm, "sync_batch_norm": True}, {}),
    ],
)
def test_some_jobs_cannot_look_ahead(task_options, options):
    assert choose(job_of(THIN, make_task(**task_options), **options)).strategy.effect == "lossy"


def test_a_sparse_table_costs_only_its_touched_rows():
    def model():
        return nn.Sequential(nn.Embedding(100_000, 64, sparse=True), nn.Flatten(), nn.Linear(64, 4))

    choice = choose(job_of(SLOW, make_task(model, torch.arange(512).view(512, 1)), batch=8))
    assert isinstance(choice.strategy, gt.DDP) and not choice.strategy.needs_dense_gradients
    assert choice.step_time < 1  # the whole table would take 200 s


def test_shares_follow_the_speeds_unless_they_would_change_the_result_or_the_user_has_decided():
    first, second = choose(job_of(UNEQUAL)).speeds
    assert first / second == pytest.approx(3)
    for job in (
        job_of(FAST),
        job_of(UNEQUAL.model_copy(update={"batch_split": "equal"})),
        job_of(UNEQUAL, make_task(with_batch_norm), exact=True),
        job_of(UNEQUAL, make_task(with_batch_norm), batch=4),
        job_of(UNEQUAL, make_task(partition="sorted")),
    ):
        assert choose(job).speeds is None


@pytest.mark.extended
def test_a_model_that_does_not_fit_is_split():
    def chosen(memory, is_elastic=False, **options):
        cluster = with_memory(cpu_cluster(4, "100 Mbit/s", "1 ms"), memory)
        if is_elastic:
            cluster = with_server(cluster)
        job = AutoJob(
            workload=get_workload("alexnet"), placement=Placement(cluster, 8), batch=8, compute_model=DEFAULT_COMPUTE
        )
        strategy = choose(replace(job, keeps_all_nodes=True, **options)).strategy
        assert parse_choice(str(strategy)) == strategy
        return strategy

    # The weights, their gradients and their momentum take 700 MiB.
    assert chosen("4 GiB", allows_splitting=False).name == "ddp"
    assert chosen("690 MiB", exact=True).splits_model
    is_elastic = chosen("690 MiB", is_elastic=True)
    assert is_elastic.dp_shard == 4 and is_elastic.supports_elastic
    with pytest.raises(InsufficientMemoryError):
        chosen("50 MiB")


@pytest.mark.parametrize(
    "text", ["mine.py:Mine", "ddp:codec=os:Codec", "ddp:codec=mine.py:Codec", "x.toml", "local_sgd", None]
)
def test_an_earlier_choice_cannot_name_code(text):
    with pytest.raises(StrategyError, match="cannot continue"):
        parse_choice(text)
