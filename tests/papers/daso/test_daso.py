"""Tests of DASO (arXiv 2104.05588): special cases, merging, leader rotation, schedule and timing."""

import pytest
import torch

import geartrain
from geartrain.common.errors import StrategyError
from geartrain.papers.daso.schedule import LossAdaptiveSyncSchedule
from geartrain.papers.shared.setups import changed_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import (
    StepRunner,
    assert_resumes_after_every_step,
    assert_resumes_from_any_step,
    predicted_traffic,
    run,
    sent_per_step,
)
from tests.conformance.tasks import CurveFitTask
from tests.strategies.non_iid import train
from tests.strategies.quadratic import Quadratic, history, target
from tests.strategies.round_timing import BATCH, cluster, local_step_time, round_time, workload
from tests.tiers import slow

EXACT = {"rtol": 1e-13, "atol": 1e-13}
INNER = {"topology": {"intra_node": {"bandwidth": "300 GB/s", "latency": "3 us"}}}
PAIRS = changed_cluster("ethernet-10g", nodes=[{"devices_per_node": 2}], **INNER)
ONE_NODE = changed_cluster("ethernet-10g", nodes=[{"devices_per_node": 4}], **INNER)
UNEQUAL = changed_cluster(
    "ethernet-10g",
    nodes=[
        {"name": "large", "count": 1, "devices_per_node": 3},
        {"name": "small", "count": 1, "device": "v100-sxm2-16gb"},
    ],
    **INNER,
)
FOUR = Quadratic(weights=(1 / 4,) * 4)


@pytest.mark.parametrize("machines", [PAIRS, UNEQUAL], ids=["pairs", "unequal"])
@pytest.mark.parametrize("text", ["daso:period=1,delay=0", "daso:warmup=4,cooldown=5"])
def test_averaging_every_step_equals_synchronous(text, machines):
    task = Quadratic(weights=(1 / 4, 1 / 8, 1 / 2, 1 / 8), momentum=0.9, decay=0.01)
    result = history(text, task, 8, machines)
    ddp = history("ddp", task, 8)
    for actual, other in zip(result.x, ddp.x, strict=True):
        torch.testing.assert_close(actual, other, **EXACT)


@pytest.mark.parametrize("delay", [1, 2, 3])
def test_merge_matches_formula(delay):
    """The local model has weight 2 * delay, and each sent model, including its own, has weight 1."""
    run = history(f"daso:period=3,delay={delay}", FOUR, 9, PAIRS)
    sent = 3
    merged = 3 + delay
    for first, second in ((0, 1), (2, 3)):
        mean = (run.gradient(first, merged - 1) + run.gradient(second, merged - 1)) / 2
        own = run.x[first][merged - 1] - FOUR.rate * mean
        expected = (2 * delay * own + run.x[0][sent] + run.x[2][sent]) / (2 * delay + 2)
        torch.testing.assert_close(run.x[first][merged], expected, **EXACT)


def test_local_skip_matches_plain_loop():
    """With period 8, delay 2 and local skip 2, the authors' rule skips the steps 3, 5 and 7 of each period."""
    actual = history("daso:period=8,delay=2,local_skip=2", FOUR, 19, PAIRS)
    models = actual.x[0][0].repeat(2, 2, 1)  # node, device, feature
    for step in range(1, 20):
        gradients = models - torch.stack([target(FOUR, rank, step - 1) for rank in range(4)]).view(2, 2, 3)
        models = models - FOUR.rate * (gradients if step % 8 in (3, 5, 7) else gradients.mean(1, keepdim=True))
        leader = step // 8 - 1
        if step in (8, 16):
            sent_sum = models[:, leader].sum(0)
        if step in (10, 18):
            models = ((4 * models[:, leader] + sent_sum) / 6).unsqueeze(1).repeat(1, 2, 1)
        torch.testing.assert_close(torch.stack([x[step] for x in actual.x]), models.view(4, 3), **EXACT)
    assert all(torch.equal(actual.end[0], other) for other in actual.end)


def test_local_skip_saves_the_predicted_traffic_and_time():
    strategy = parse("daso:local_skip=4")
    record = run(SIMULATED, StepRunner(strategy, CurveFitTask(), steps=12, batch=8), 4, cluster=PAIRS)
    assert sent_per_step(record, 12, 4) == list(predicted_traffic(strategy, CurveFitTask(), 4, cluster=PAIRS))
    seconds = round_time(str(strategy), PAIRS, tensors=20)
    assert 4 * CostModel.of(strategy).step_cost(workload(20), Placement(PAIRS, 4), BATCH).step_time == pytest.approx(
        seconds, rel=1e-3
    )
    assert seconds < round_time("daso", PAIRS, tensors=20)


def test_one_machine_equals_synchronous():
    result = history("daso:local_skip=4", FOUR, 8, ONE_NODE)
    ddp = history("ddp", FOUR, 8, ONE_NODE)
    assert all(map(torch.equal, sum(result.x, result.end), sum(ddp.x, ddp.end)))


@pytest.mark.parametrize("machines", [PAIRS, UNEQUAL], ids=["pairs", "unequal"])
def test_models_agree_within_machine_and_globally_at_end(machines):
    run = history("daso:period=3,delay=2", FOUR, 10, machines)
    assert all(map(torch.equal, run.x[0], run.x[1]))
    assert not torch.equal(run.x[0][10], run.x[3][10])
    assert all(torch.equal(run.end[0], other) for other in run.end[1:])


@pytest.mark.parametrize(
    "options",
    [
        "merge=blend,codec=int8,block_size=2,outer_optimizer=nesterov",
        "merge=displacement,aggregator=median,outer_lr=0.5",
    ],
)
def test_machines_train_like_the_workers_of_local_sgd(options):
    def losses(text, workers, **where):
        main = StepRunner(parse(text), CurveFitTask(torch.float64), steps=8, batch=8)
        results = run(SIMULATED, main, workers, **where).results
        return torch.tensor([result["losses"] for result in results]).view(2, -1, 8).mean(1)

    expected = losses(f"local_sgd:period=2,delay=1,local_weight=0.5,{options}", 2)
    torch.testing.assert_close(losses(f"daso:period=2,{options}", 4, cluster=PAIRS), expected)


def test_unequal_machines_draw_the_same_mask():
    """With different masks, a sum would mix values of different weights, and the shared models would part."""
    run = history("daso:period=1,codec=random_k,density=0.4,error_feedback=true", FOUR, 8, UNEQUAL)
    assert all(torch.equal(run.end[0], other) for other in run.end[1:])


def test_node_leaders_rotate():
    record = run(SIMULATED, StepRunner(parse("daso:period=1"), CurveFitTask(), steps=4, batch=8), 4, cluster=PAIRS)
    between = sorted((op.posted, op.peers) for log in record.logs[:2] for op in log.ops if op.peers[1] > 1)
    assert [peers for _, peers in between] == [(0, 2), (1, 3), (0, 2), (1, 3)]


def test_schedule_changes_on_loss_plateau():
    """One epoch to see the first loss, then a change after every third in which it does not fall."""
    schedule = LossAdaptiveSyncSchedule(period=4, delay=1)
    seen = []
    for _ in range(22):
        schedule = schedule.after_epoch(1.0, max_period=8)
        seen.append((schedule.period, schedule.delay, schedule.local_skip))
    assert seen[::3] == [(4, 1, 1), (2, 1, 1), (1, 1, 1), (8, 2, 2)] * 2
    assert LossAdaptiveSyncSchedule(4, 1, best=1.0, num_bad_epochs=2).after_epoch(
        0.94, max_period=8
    ) == LossAdaptiveSyncSchedule(4, 1, best=0.94)
    assert LossAdaptiveSyncSchedule(4, 0, best=1.0, num_bad_epochs=2).after_epoch(
        0.96, max_period=8
    ) == LossAdaptiveSyncSchedule(2, 0, best=1.0)


def test_machines_average_more_often_on_loss_plateau():
    """Record the steps at which averages start, with a constant loss and epochs of 8 steps."""
    task = Quadratic(weights=(1 / 4,) * 4, rate=0.0, spread=0.0)

    def main(ctx):
        worker = parse("daso:steps_per_epoch=8").bind(ctx, task)
        batches = task.batches(ctx.rank, 4, 4, 0)
        start_steps = []
        for _ in range(40):
            worker.step(batches)
            if in_flight := worker.step_hooks.state_dict()["round"]:
                start_steps.append(in_flight["due"] - 1)
        return start_steps

    assert SIMULATED.run(main, PAIRS, workers=4).results == [[4, 12, 20, 28, 34, 36, 38]] * 4


@pytest.mark.parametrize("machines", [PAIRS, UNEQUAL], ids=["pairs", "unequal"])
def test_models_agree_after_each_epoch(machines):
    run = history("daso:steps_per_epoch=5,period=2,delay=2", FOUR, 10, machines)
    same = [all(torch.equal(run.x[0][t], other[t]) for other in run.x[1:]) for t in range(11)]
    assert same == [t % 5 == 0 for t in range(11)]


@pytest.mark.parametrize("reports_loss", [True, False])
def test_attached_loop_must_report_loss(reports_loss):
    def main(ctx):
        model = CurveFitTask().build_model(0)
        batches = CurveFitTask().batches(ctx.rank, 4, 8, seed=3)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        with geartrain.attach(model, optimizer, strategy=parse("daso:steps_per_epoch=2,period=2"), ctx=ctx) as job:
            for _ in range(8):
                optimizer.zero_grad()
                loss = CurveFitTask().batch_loss(model, batches.take())
                loss.backward()
                if reports_loss:
                    job.observe(torch.ones(()))
                optimizer.step()
            return job.state_dict()["schedule"]["period"]

    if reports_loss:
        assert SimulatedEngine().run(main, PAIRS, workers=4).results == [1] * 4
    else:
        with pytest.raises(StrategyError, match="observe"):
            SimulatedEngine().run(main, PAIRS, workers=4)


def test_resume_with_new_placement_synchronizes_models():
    saved = run(SIMULATED, StepRunner(parse("daso"), CurveFitTask(), steps=3, batch=8), 4).results  # a machine for each
    main = StepRunner(
        parse("daso"), CurveFitTask(), steps=1, batch=8, states=tuple(result["state"] for result in saved)
    )
    first, *others = (result["state"][0]["model"] for result in run(SIMULATED, main, 4, cluster=PAIRS).results)
    assert all(torch.equal(first[name], other[name]) for other in others for name in first)


@pytest.mark.extended
@pytest.mark.parametrize(
    "text",
    [
        "daso:period=3,delay=2,warmup=1,cooldown=9,steps_per_epoch=5",
        "daso:local_skip=4",
        "daso:period=2,codec=random_k,density=0.5,error_feedback=true,outer_optimizer=adam",
    ],
)
@pytest.mark.parametrize("assert_resumes", [assert_resumes_after_every_step, slow(assert_resumes_from_any_step)])
def test_resumes_exactly_from_any_step(text, assert_resumes):
    """This covers an average in flight, the warm-up, mid-epoch and the cool-down."""
    assert_resumes(SIMULATED, parse(text), CurveFitTask(), 4, steps=10, cluster=PAIRS)


@pytest.mark.extended
@pytest.mark.multi
def test_real_run_matches_simulation():
    """Every sum has two terms, so the reduction order does not matter."""
    main = StepRunner(parse("daso:period=3,delay=2"), CurveFitTask(), steps=7, batch=8)
    real, simulated = (run(engine, main, 4, cluster=PAIRS).results for engine in (real_engine(), SIMULATED))
    for actual, other in zip(real, simulated, strict=True):
        assert actual["losses"] == other["losses"]
        assert all(map(torch.equal, actual["weights"], other["weights"]))


@pytest.mark.parametrize("machines", [PAIRS, UNEQUAL], ids=["pairs", "unequal"])
@pytest.mark.parametrize("options", ["", ",codec=int8", ",codec=scaled_sign,aggregator=median", ",exchange=ring"])
def test_traffic_matches_cost_model(machines, options):
    """Over six averages, in which each worker of a machine has sent as often as the others."""
    strategy = parse(f"daso:period=2{options}")
    record = run(SIMULATED, StepRunner(strategy, CurveFitTask(), steps=14, batch=8), 4, cluster=machines)
    assert sent_per_step(record, 14, 2) == list(predicted_traffic(strategy, CurveFitTask(), 4, cluster=machines))


@pytest.mark.parametrize("machines", [PAIRS, UNEQUAL, ONE_NODE], ids=["pairs", "unequal", "one"])
def test_round_time_matches_cost_model(machines):
    cost = CostModel.of(parse("daso")).step_cost(workload(20), Placement(machines, 4), BATCH)
    assert 4 * cost.step_time == pytest.approx(round_time("daso", machines, tensors=20), rel=1e-3)


@pytest.mark.parametrize("ratio", [0.5, 2.5])
def test_delay_hides_inter_node_average(ratio):
    network = cluster(ratio)
    assert round_time("daso:delay=2", network) == pytest.approx(
        (4 + max(0.0, ratio - 2)) * local_step_time(network), rel=1e-3
    )


def test_more_machines_add_no_time_while_average_is_hidden():
    network = cluster(0.5)
    exposed = {}
    for text in ("daso:delay=2", "ddp:overlap=false"):
        cycle = parse(text).steps_per_period
        exposed[text] = [
            round_time(text, network, workers) / cycle - local_step_time(network, workers) for workers in (2, 8)
        ]
    arithmetic = CostModel.of(parse("daso:delay=2")).step_cost(
        workload(), Placement(network, 2), BATCH
    ).compute - local_step_time(network, 2)
    assert exposed["daso:delay=2"] == pytest.approx([arithmetic, arithmetic], abs=1e-3 * local_step_time(network, 8))
    few, many = exposed["ddp:overlap=false"]
    assert many > 1.5 * few > 0


@pytest.mark.slow
def test_digits_accuracy_matches_synchronous():
    """In CI, DASO must give the recorded results of its experiment instead."""
    result, ddp = (train(text, Digits())[0]["accuracy"] for text in ("daso", "ddp"))
    assert result == pytest.approx(ddp, abs=0.03)
