"""Jobs on torchft's quorum. Their hosts are in namespaces of their own, because torchft listens on all interfaces."""

import subprocess

import pytest
import torch

import geartrain as gt
from benchmarks.common.results import ROOT
from benchmarks.faults.chaos import find_unshare_command
from geartrain.common.errors import ConfigurationError, StrategyError

needs_hosts = [pytest.mark.multi, pytest.mark.xdist_group("processes"), pytest.mark.timeout(900)]

SLOW_SCENARIOS = [
    "ddp_equals_one_process_on_the_joint_batch",
    "ddp_with_unequal_hosts_and_a_moving_average",
    "ddp_with_each_kind_of_exchange",
    "presets_of_local_sgd",
    "a_host_joins_after_the_warmup",
    "sharded_replicas",
    "a_slow_host_on_a_slow_link_stays",
    "a_host_that_is_three_times_slower_is_in_every_round",
    "periods_end_by_time_while_hosts_come_and_go",
    "survivors_save_without_the_lighthouse_and_the_newest_checkpoint_wins",
    "survivors_save_without_a_quorum",
    "sigterm_ends_a_long_exchange",
    "one_worker_of_a_host_freezes",
    "nobody_waits_for_the_period_of_a_host_that_has_missed_a_round",
    "a_host_that_hangs_is_given_up",
    "hosts_that_do_not_fit_are_refused",
    "attach",
    "auto_is_chosen_together_and_taken_over",
    "attach_to_shards",
    "trainer",
    "lightning",
    "libraries_save_without_the_lighthouse",
]


@pytest.fixture
def chaos():
    pytest.importorskip("torchft")
    if find_unshare_command() is None:
        pytest.skip("this user cannot create namespaces with unshare")
    return pytest.importorskip("benchmarks.faults.quorum_chaos")


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("a_host_dies_and_another_joins", marks=[pytest.mark.extended, *needs_hosts]),
        *(pytest.param(name, marks=[pytest.mark.slow, *needs_hosts]) for name in SLOW_SCENARIOS),
    ],
)
def test_scenario(name, chaos, tmp_path):
    command = chaos.namespace_command("tests.faults.quorum_scenarios", tmp_path, name)
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=800)
    assert result.returncode == 0, f"{result.stdout}{result.stderr}the hosts' output is in {tmp_path}"


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.xdist_group("processes")
@pytest.mark.timeout(7200)
def test_a_job_goes_on_through_100_random_faults(chaos, tmp_path):
    outcomes = list(chaos.run_faults(100, tmp_path / "logs"))
    assert len(outcomes) == 100
    assert [outcome for outcome in outcomes if outcome.problems] == [], f"the hosts' output is in {tmp_path}"


@pytest.mark.extended
def test_random_faults_pair_each_kind_with_each_strategy_and_moment(chaos):
    faults = chaos.random_faults(15, seed=0)
    assert len({(fault.kind, fault.strategy) for fault in faults}) == 15
    assert len({(fault.kind, fault.moment) for fault in faults}) == 15


def task(**options):
    data = torch.utils.data.TensorDataset(torch.zeros(64, 2), torch.zeros(64, dtype=torch.int64))
    return gt.Task(
        model=lambda: torch.nn.Linear(2, 2),
        train_data=data,
        loss=lambda model, batch: model(batch[0]).sum(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
        **options,
    )


@pytest.mark.parametrize("strategy", ["fsdp", "single", "parameter_server", "dpsgd", "local_sgd:participation=0.5"])
def test_strategies_that_need_fixed_workers_are_refused(strategy, tmp_path):
    workers = 1 if strategy == "single" else 2
    with pytest.raises(StrategyError, match="lighthouse"):
        gt.train(task(), strategy=strategy, workers=workers, steps=1, lighthouse="head:1", out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("task_options", "options"),
    [
        ({"sync_batch_norm": True}, {}),
        ({"lr_scheduler": torch.optim.lr_scheduler.ReduceLROnPlateau}, {}),
        ({}, {"steps": None, "epochs": 1}),
        ({}, {"engine": "simulated"}),
        ({}, {"batch_split": "speed"}),
        ({}, {"lighthouse": "head:port"}),
    ],
)
def test_what_cannot_span_hosts_is_refused(task_options, options):
    with pytest.raises(ConfigurationError, match="lighthouse"):
        gt.train(task(**task_options), **{"steps": 1, "lighthouse": "head:1", **options})
