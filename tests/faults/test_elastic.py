"""Faults in elastic jobs, with a real server and with nodes behind NAT. The jobs are in `elastic_scenarios.py`."""

import os

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import ConfigurationError, StrategyError
from geartrain.network.invite import Invite
from geartrain.pool.users import create_credentials
from tests.job_server import require_nats_server

# The scenarios of one line run at the same time. Those of CI have each kind of fault: of another node, of the main
# node, of one worker of a node, and with a mean in flight.
CI_SCENARIOS = ["node_faults_ddp main_faults_ddp sharded_ddp look_ahead"]
SLOW_SCENARIOS = [
    "node_faults_delay_and_feedback other_options",
    "auto_shares attach_shares worker_raises_ddp",
    "main_faults_delay_and_feedback ddp_with_feedback worker_raises_diloco",
    "node_faults_diloco sharded_diloco two_workers_diloco",
    "low_rank ring int8 warmup",
    "streaming sparta cocod_sgd periods_by_time",
    "int2_stream",
    "unequal_nodes auto",
    "node_faults_look_ahead main_faults_look_ahead",
    "unequal_look_ahead attach_look_ahead",
    "too_few_nodes slow_link dropped_straggler",
    "attach_ddp attach_diloco attach_auto",
    "attach_sharded_ddp attach_sharded_diloco",
    "trainer",
    "lightning",
]


def import_chaos_test(name):
    """Return a module of `benchmarks.faults` that runs a job on a `Wan`. Skip the test if this machine cannot."""
    require_nats_server()
    module = pytest.importorskip(f"benchmarks.faults.{name}")
    from benchmarks.common import wan

    if not wan.is_available():
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up("the nodes' network needs root, iproute2 and nftables")
    return module


@pytest.fixture
def chaos():
    return import_chaos_test("elastic_chaos")


@pytest.mark.multi
@pytest.mark.xdist_group("processes")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "names",
    [
        *(pytest.param(names, marks=pytest.mark.extended) for names in CI_SCENARIOS),
        *(pytest.param(names, marks=pytest.mark.slow) for names in SLOW_SCENARIOS),
    ],
)
def test_scenarios(names, chaos, tmp_path):
    result = chaos.run_isolated("tests.faults.elastic_scenarios", tmp_path, *names.split(), timeout=800)
    assert result.returncode == 0, f"the nodes' output is in {tmp_path}"


@pytest.mark.extended
def test_every_scenario_is_listed(chaos):
    from tests.faults.elastic_scenarios import SCENARIOS

    assert sorted(" ".join(CI_SCENARIOS + SLOW_SCENARIOS).split()) == sorted(SCENARIOS)


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.xdist_group("processes")
@pytest.mark.timeout(7200)
def test_jobs_survive_random_faults(chaos, tmp_path):
    outcomes = chaos.run_faults(chaos.DEFAULT_FAULTS, tmp_path / "logs")
    assert [outcome for outcome in outcomes if outcome.problem] == [], f"the nodes' output is in {tmp_path}"
    assert sum(outcome.has_passed for outcome in outcomes) == chaos.DEFAULT_FAULTS


@pytest.mark.extended
def test_every_job_gets_every_kind_of_fault(chaos):
    faults = chaos.random_faults(chaos.DEFAULT_FAULTS, seed=0, num_setups=len(chaos.SETUPS))
    for index in range(len(chaos.SETUPS)):
        assert {fault.kind for fault in faults if fault.setup == index} == set(chaos.KINDS)
    assert sum(chaos.SETUPS[fault.setup] in chaos.DDP_SETUPS for fault in faults) == 100


@pytest.fixture(scope="module")
def invite():
    credentials = create_credentials()
    return Invite("127.0.0.1:1", credentials.fingerprint, "user", "token").encode()


def task(**options):
    data = torch.utils.data.TensorDataset(torch.zeros(64, 2), torch.zeros(64, dtype=torch.int64))
    return gt.Task(
        model=lambda: torch.nn.Linear(2, 2),
        train_data=data,
        loss=lambda model, batch: model(batch[0]).mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
        **options,
    )


@pytest.mark.parametrize("main", [True, False])
@pytest.mark.parametrize("strategy", ["fsdp", "single", "parameter_server", "dpsgd", "local_sgd:local_epochs=1"])
def test_strategies_that_need_fixed_workers_are_refused(strategy, main, invite, tmp_path):
    workers = 1 if strategy == "single" else 2
    with pytest.raises(StrategyError, match=r"elastic|join"):
        gt.train(task(), strategy=strategy, workers=workers, steps=1, join=invite, main=main, out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(("task_options", "options"), [({"sync_batch_norm": True}, {}), ({}, {"engine": "simulated"})])
def test_what_cannot_span_nodes_is_refused(task_options, options, invite):
    with pytest.raises(ConfigurationError, match="join"):
        gt.train(task(**task_options), steps=1, join=invite, **options)
