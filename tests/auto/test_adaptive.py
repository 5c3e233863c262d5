"""When `auto` changes its exchange, and the warning of a strategy that was chosen by hand."""

import copy
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import geartrain as gt
from benchmarks.common.tasks import cpu_cluster
from geartrain.attach import hook_dispatch
from geartrain.auto import drift_deadline, rule
from geartrain.auto.choice import choose
from geartrain.auto.links import MeasuredLink
from geartrain.auto.review import (
    AdaptationLimits,
    Proposal,
    Review,
    WorkerObservation,
    exchange_for_lone_node,
    is_faster_with_standby,
    keeps_stream_for_lost_node,
    propose,
)
from geartrain.auto.step_timer import StepTimer
from geartrain.core.results.run_result import RunResult
from geartrain.core.task.definition import with_train_data_as_shard
from geartrain.core.task.rng import fork_rng
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.auto.jobs import FAST, SLOW, UNEQUAL, job_of, mlp
from tests.elastic.memory import MemoryServer
from tests.elastic.test_node import PATIENCE, in_thread
from tests.elastic.test_status import RECORD

pytestmark = pytest.mark.extended

GENERATOR = torch.Generator().manual_seed(0)
LABELS = torch.arange(4).repeat(1000)
INPUTS = 0.25 * torch.randn(4, 64, generator=GENERATOR)[LABELS] + torch.randn(len(LABELS), 64, generator=GENERATOR)
HELD_OUT = 400


def own_rows(rank, num_workers, is_iid):
    rows = torch.arange(HELD_OUT, len(LABELS))
    owners = rows // 4 if is_iid else rows
    return rows[owners % num_workers == rank]


class OwnStream(IterableDataset):
    def __init__(self, is_iid):
        self.is_iid = is_iid

    def __iter__(self):
        rank, size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        while True:
            for row in own_rows(rank, size, self.is_iid).tolist():
                yield INPUTS[row], LABELS[row]


def stream_task(*, is_iid=False, local_data=False):
    return gt.Task(
        model=mlp,
        train_data=OwnStream(is_iid),
        local_data=local_data,
        eval_data=TensorDataset(INPUTS[:HELD_OUT], LABELS[:HELD_OUT]),
        loss=lambda model, batch: F.cross_entropy(model(batch[0]), batch[1]),
        optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.003),
    )


def train(strategy, *, is_iid=False, local_data=True, steps=128, **options):
    task = stream_task(is_iid=is_iid, local_data=local_data)
    options = {"engine": "simulated", "cluster": SLOW, "workers": 2, "batch": 32, "progress": False, **options}
    return gt.train(task, strategy=strategy, steps=steps, **options)


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters())


def test_one_machine_reads_all_shards_of_a_stream_unless_they_are_local(tmp_path):
    assert train("auto", steps=2).forecast.workers == 2

    # With these options, the unsharded stream would give other batches.
    train("auto", local_data=False, is_iid=True, steps=3, batch=6, out=tmp_path)
    result = train("auto", local_data=False, is_iid=True, steps=5, batch=6, workers=1, out=tmp_path, resume=True)
    assert result.chosen == "single"
    torch.testing.assert_close(weights(result.model), weights(train("ddp", is_iid=True, steps=5, batch=6).model))


def test_streams_that_differ_between_processes_keep_all_nodes_and_equal_shares():
    assert choose(job_of(UNEQUAL, stream_task(), keeps_all_nodes=True)).speeds is not None
    choice = choose(job_of(UNEQUAL, with_train_data_as_shard(stream_task())))
    assert (choice.speeds, choice.active_ranks) == (None, None)


@pytest.fixture
def late_deadline(monkeypatch):
    """Allow local steps in runs that are short enough for a test."""
    monkeypatch.setattr(drift_deadline, "MAX_RUN_FRACTION", 1.0)


@pytest.mark.usefixtures("late_deadline")
def test_non_iid_streams_fall_back_in_the_same_way_across_checkpoints(tmp_path):
    whole = train("auto")
    (change,) = whole.changes
    assert parse(whole.chosen).effect == "local" and parse(change.strategy) == rule.FALLBACK
    assert not whole.warnings
    assert whole.forecast.has_local_data and whole.choice["Baseline"] in change.baseline
    assert {str(change), change.quality} <= {field.text for field in whole.summary_fields()}
    assert RunResult.model_validate(whole.saved_fields()).changes == whole.changes

    # A shorter run of `auto` would choose a shorter period.
    train(whole.chosen, steps=1, out=tmp_path)
    train("auto", steps=40, out=tmp_path, resume=True)
    before = train("auto", steps=125, out=tmp_path, resume=True)
    after = train("auto", out=tmp_path, resume=True)
    assert len(before.changes) == 1 and after.changes == before.changes
    assert after.chosen == change.strategy

    train(whole.chosen, steps=1, out=tmp_path / "once")
    once = train("auto", out=tmp_path / "once", resume=True)
    assert torch.equal(weights(after.model), weights(once.model))


@pytest.mark.usefixtures("late_deadline")
def test_iid_streams_keep_their_local_steps():
    result = train("auto", is_iid=True)
    assert result.setup.effect == "local" and not result.changes


@pytest.mark.parametrize("is_iid", [True, False])
def test_a_strategy_that_was_chosen_by_hand_only_warns(is_iid):
    result = train("diloco:period=8", is_iid=is_iid, steps=100)
    assert sum("drift" in warning for warning in result.warnings) == (not is_iid)
    assert not result.changes


def run_loop(strategy, cluster, steps, *, is_iid, seconds):
    """Return the hooks and the weights of two workers, whose loss scales differ while they take local steps."""

    def main(ctx):
        with fork_rng(0):
            model = mlp()
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        batches = own_rows(ctx.rank, 2, is_iid).split(8)
        with gt.attach(model, optimizer, strategy=strategy, ctx=ctx) as job:
            for step in job.steps(steps):
                ctx.clock.sleep(seconds)
                optimizer.zero_grad()
                scaler.scale(F.cross_entropy(model(INPUTS[batches[step]]), LABELS[batches[step]])).backward()
                scaler.step(optimizer)
                scaler.update(None if job.step_hooks.sums_gradients else 4.0 * (1 + ctx.rank))
        return job.step_hooks, weights(model)

    return SimulatedEngine().run(main, cluster, workers=2).results


@pytest.mark.usefixtures("late_deadline")
def test_a_loop_falls_back_with_equal_optimizers_and_loss_scales():
    (hooks, first), (_, second) = run_loop("auto", SLOW, 140, is_iid=False, seconds=0.001)
    assert [parse(change.strategy) for change in hooks.changes] == [rule.FALLBACK]
    assert torch.equal(first, second)


def test_a_loop_with_its_own_strategy_logs_the_warning(caplog):
    run_loop("local_sgd:period=8", FAST, 100, is_iid=False, seconds=0.001)
    assert "drift" in caplog.text


def test_a_loop_on_a_fixed_cluster_keeps_its_choice_when_a_link_slows_down():
    event = {"at": "20 s", "link": "machine-1", "action": "bandwidth 100 kbit/s"}
    cluster = cpu_cluster(1, "50 Mbit/s", "1 ms", events=[event])
    (hooks, first), (_, second) = run_loop("auto", cluster, 40, is_iid=True, seconds=1.0)
    assert hooks.chosen.effect == "exact" and not hooks.changes
    assert torch.equal(first, second)


@pytest.mark.usefixtures("late_deadline")
def test_a_run_that_drifts_keeps_all_its_workers():
    result = train("auto", local_data=False, batch=256, cluster=cpu_cluster(1, "20 Mbit/s", "10 us"))
    assert parse(result.chosen).effect == "local"
    assert [parse(change.strategy) for change in result.changes] == [rule.FALLBACK]
    assert len(result.nodes.ranks) == 2


def test_an_elastic_loop_that_gains_nothing_from_a_second_node_leaves_it_on_standby(monkeypatch):
    monkeypatch.setattr(hook_dispatch, "num_collectives_started", lambda: 0)
    monkeypatch.setattr("geartrain.elastic.shares.SpeedMeter.speed", 16.0)  # so a node takes 1 s alone
    monkeypatch.setattr(StepTimer, "compute", 1.0)
    monkeypatch.setattr(StepTimer, "wait", 0.05)

    def main(ctx, model):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        num_steps = 0
        with gt.attach(model, optimizer, strategy="auto", ctx=ctx) as job:
            for inputs, labels in job.shard(DataLoader(TensorDataset(INPUTS[:480], LABELS[:480]), batch_size=16)):
                optimizer.zero_grad()
                F.cross_entropy(model(inputs), labels).backward()
                optimizer.step()
                num_steps += 1
        return num_steps

    first = mlp()
    second = copy.deepcopy(first)
    with MemoryServer() as server:
        futures = [in_thread(partial(main, server.create_context(min_nodes=2), model)) for model in (first, second)]
        standby_steps, all_steps = sorted(future.result(PATIENCE) for future in futures)
    assert standby_steps < 20 and all_steps == 30
    assert torch.equal(weights(first), weights(second))


def elastic_review(speeds, compute=1.0, wait=1.0):
    observations = [
        WorkerObservation(node=node, compute=compute, wait=wait, drift=None, model_bytes=1, memory=2**34, has_gpu=False)
        for node in speeds
    ]
    return Review(observations=observations, replica_size=1, batch=60, speeds=speeds, allows_standby=True)


@pytest.mark.parametrize(("bandwidth", "standby"), [(1e9, []), (1.0, ["c"])])
def test_only_a_node_behind_a_hopeless_link_stands_by(bandwidth, standby):
    links = {"a": MeasuredLink(1e-4, 1e9), "b": MeasuredLink(1e-4, 1e9), "c": MeasuredLink(1e-4, bandwidth)}
    proposal = propose(elastic_review({"a": 20, "b": 20, "c": 20}), links, mlp(), AdaptationLimits(steps=1000))
    assert (proposal.exchange, proposal.standby) == ("ddp", standby)


def test_the_main_node_never_stands_by():
    links = {"a": MeasuredLink(1e-4, 1.0), "b": MeasuredLink(1e-4, 1e9), "c": MeasuredLink(1e-4, 1e9)}
    assert "a" not in propose(elastic_review({"a": 20, "b": 20, "c": 20}), links, mlp(), AdaptationLimits()).standby


@pytest.mark.parametrize(
    ("exchange", "ratio", "is_faster"),
    [("ddp", 0.9, True), ("ddp", 1.1, False), ("local_sgd:period=32", 1.1, True), ("local_sgd:period=32", 1.4, False)],
)
def test_a_node_that_measurably_helps_does_not_stand_by(exchange, ratio, is_faster):
    review = elastic_review({"a": 40, "b": 20})
    proposal = Proposal(exchange="ddp", reason="", step_seconds=ratio * review.step_seconds, standby=["b"])
    assert is_faster_with_standby(proposal, review, parse(exchange)) == is_faster


def test_the_baseline_is_the_time_that_a_node_took_alone():
    review = elastic_review({"a": 30, "b": 20})
    assert review.fastest_node({}) == ("a", 2.0)
    assert review.fastest_node({"b": 1.1}) == ("b", 1.1)


@pytest.mark.parametrize(("wait", "exact", "period"), [(0.05, False, 1), (0.29, False, 10), (0.29, True, 1)])
def test_a_lone_node_saves_round_trips_only_if_they_matter(wait, exact, period):
    review = elastic_review({"a": 60}, wait=wait)
    assert exchange_for_lone_node(review, gt.DDP(), AdaptationLimits(exact=exact)).steps_per_period == period


@pytest.mark.parametrize(
    ("exchange", "wait", "event", "seconds_ago", "is_kept"),
    [
        ("local_sgd:delay=1", 0.0, "failed", 60, True),
        ("local_sgd:delay=1", 0.0, "left", 60, True),
        ("local_sgd:delay=1", 0.0, "failed", 600, False),
        ("local_sgd:delay=1", 0.0, "joined", 60, False),
        ("local_sgd:delay=1", 0.5, "failed", 60, False),
        ("ddp:codec=int4", 0.0, "failed", 60, False),
    ],
)
def test_a_lone_node_keeps_a_free_stream_while_another_may_return(exchange, wait, event, seconds_ago, is_kept):
    record = RECORD.replace(events=()).with_event(event, RECORD.members[0], RECORD.time - seconds_ago)
    assert keeps_stream_for_lost_node(elastic_review({"a": 60}, wait=wait), parse(exchange), record) == is_kept
