"""What must hold of DASO (arXiv 2104.05588): its limits, its merge, who sends, its schedule, its times, how it learns.

Not here: steps without a sum inside the machine and bf16 on the wire, which are not implemented.
"""

import pytest
import torch

import geartrain
from geartrain.analysis.validation.quantities import load_table
from geartrain.common.errors import StrategyError
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.digits import Digits
from geartrain.perf.cluster.placement import Placement
from geartrain.strategies import parse
from geartrain.strategies.local.daso import Rhythm
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import Steps, predicted, run, sent_per_step
from tests.conformance.tasks import Curve
from tests.strategies.non_iid import train
from tests.strategies.quadratic import Quadratic, history
from tests.strategies.rounds import BATCH, cluster, round_time, step, workload

EXACT = {"rtol": 1e-13, "atol": 1e-13}
INNER = {"topology": {"intra_node": {"bandwidth": "300 GB/s", "latency": "3 us"}}}
PAIRS = load_table({"base": "ethernet-10g", "nodes": [{"devices_per_node": 2}], **INNER})
ONE = load_table({"base": "ethernet-10g", "nodes": [{"devices_per_node": 4}], **INNER})
UNEQUAL = load_table(
    {
        "base": "ethernet-10g",
        "nodes": [
            {"name": "large", "count": 1, "devices_per_node": 3},
            {"name": "small", "count": 1, "device": "v100-sxm2-16gb"},
        ],
        **INNER,
    }
)
FOUR = Quadratic(weights=(1 / 4,) * 4)


@pytest.mark.parametrize("machines", [PAIRS, UNEQUAL], ids=["pairs", "unequal"])
@pytest.mark.parametrize("text", ["daso:period=1,delay=0", "daso:warmup=4,cooldown=5"])
def test_1_averaging_every_step_is_synchronous_sgd(text, machines):
    task = Quadratic(weights=(1 / 4, 1 / 8, 1 / 2, 1 / 8), momentum=0.9, decay=0.01)
    ours, synchronous = history(text, task, 8, machines), history("synchronous", task, 8)
    for mine, other in zip(ours.x, synchronous.x, strict=True):
        torch.testing.assert_close(mine, other, **EXACT)


@pytest.mark.parametrize("delay", [1, 2, 3])
def test_2_the_merge(delay):
    """Weights of 2 S for a machine's own model and 1 for each that was sent, its own too, over their sum."""
    run = history(f"daso:period=3,delay={delay}", FOUR, 9, PAIRS)
    sent, merged = 3, 3 + delay
    for first, second in ((0, 1), (2, 3)):
        mean = (run.gradient(first, merged - 1) + run.gradient(second, merged - 1)) / 2
        own = run.x[first][merged - 1] - FOUR.rate * mean
        expected = (2 * delay * own + run.x[0][sent] + run.x[2][sent]) / (2 * delay + 2)
        torch.testing.assert_close(run.x[first][merged], expected, **EXACT)


def test_3_one_machine_is_synchronous_sgd_to_the_bit():
    ours, synchronous = history("daso", FOUR, 8, ONE), history("synchronous", FOUR, 8, ONE)
    assert all(map(torch.equal, sum(ours.x, ours.end), sum(synchronous.x, synchronous.end)))


@pytest.mark.parametrize("machines", [PAIRS, UNEQUAL], ids=["pairs", "unequal"])
def test_4_and_7_a_machine_has_one_model_and_at_the_end_all_have(machines):
    run = history("daso:period=3,delay=2", FOUR, 10, machines)
    assert all(map(torch.equal, run.x[0], run.x[1]))
    assert not torch.equal(run.x[0][10], run.x[3][10])
    assert all(torch.equal(run.end[0], other) for other in run.end[1:])


def test_5_the_workers_of_a_machine_send_in_turn():
    """The last of the turns begins a second time at the end of the run, with models as they are then."""
    record = run(SIMULATED, Steps(parse("daso:period=1"), Curve(), steps=4, batch=8), 4, cluster=PAIRS)
    between = sorted((op.posted, op.peers) for log in record.logs[:2] for op in log.ops if op.peers[1] > 1)
    assert [peers for _, peers in between] == [(0, 2), (1, 3), (0, 2), (1, 3), (1, 3)]


def test_6_the_schedule_follows_the_loss():
    """One epoch to see the first loss, then a change after every third in which it does not fall."""
    rhythm, seen = Rhythm(period=4, delay=1), []
    for _ in range(22):
        rhythm = rhythm.after(1.0, longest=8)
        seen.append((rhythm.period, rhythm.delay))
    assert seen[::3] == [(4, 1), (2, 1), (1, 1), (8, 2), (4, 1), (2, 1), (1, 1), (8, 2)]
    assert Rhythm(4, 1, best=1.0, waited=2).after(0.94, longest=8) == Rhythm(4, 1, best=0.94)
    assert Rhythm(4, 0, best=1.0, waited=2).after(0.96, longest=8) == Rhythm(2, 0, best=1.0)


def test_6_machines_exchange_more_often_when_the_loss_no_longer_falls():
    """After which steps they have begun to, in epochs of 8 steps with one loss; all are equal after each epoch."""
    task = Quadratic(weights=(1 / 4,) * 4, rate=0.0, spread=0.0)

    def main(ctx):
        worker, batches = parse("daso:steps_per_epoch=8").bind(ctx, task), task.batches(ctx.rank, 4, 4, 0)
        begun = []
        for _ in range(40):
            worker.step(batches)
            begun.append(worker.attachment.state_dict()["begun"])
        return sorted({*begun} - {0})

    assert SIMULATED.run(main, PAIRS, workers=4).results == [[4, 12, 20, 28, 34, 36, 38]] * 4


@pytest.mark.parametrize("machines", [PAIRS, UNEQUAL], ids=["pairs", "unequal"])
def test_7_all_have_one_model_after_an_epoch(machines):
    run = history("daso:steps_per_epoch=5,period=2,delay=2", FOUR, 10, machines)
    same = [all(torch.equal(run.x[0][t], other[t]) for other in run.x[1:]) for t in range(11)]
    assert same == [t % 5 == 0 for t in range(11)]


@pytest.mark.parametrize("says", [True, False])
def test_6_a_loop_says_its_loss(says):
    def main(ctx):
        model, batches = Curve().model(0), Curve().batches(ctx.rank, 4, 8, seed=3)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        with geartrain.attach(parse("daso:steps_per_epoch=2,period=2"), model, optimizer, ctx) as stepper:
            for _ in range(8):
                stepper.zero_grad()
                loss = Curve().loss(model, batches.take())
                loss.backward()
                if says:
                    geartrain.attached(stepper).observe(torch.ones(()))
                stepper.step()
            return geartrain.attached(stepper).state_dict()["rhythm"]["period"]

    if says:
        assert SimulatedEngine().run(main, PAIRS, workers=4).results == [1] * 4
    else:
        with pytest.raises(StrategyError, match="this loop has told none"):
            SimulatedEngine().run(main, PAIRS, workers=4)


def test_workers_that_go_on_in_other_machines_have_one_model_after_a_step():
    saved = run(SIMULATED, Steps(parse("daso"), Curve(), steps=3, batch=8), 4).results  # a machine for each
    main = Steps(parse("daso"), Curve(), steps=1, batch=8, states=tuple(result["state"] for result in saved))
    first, *others = (result["state"][0]["model"] for result in run(SIMULATED, main, 4, cluster=PAIRS).results)
    assert all(torch.equal(first[name], other[name]) for other in others for name in first)


def test_state_is_saved_in_mid_flight():
    """After every number of steps: on the way to an average, in a warm-up, in an epoch and in the cool-down."""
    strategy = parse("daso:period=3,delay=2,warmup=1,cooldown=9,steps_per_epoch=5")
    whole = run(SIMULATED, Steps(strategy, Curve(), steps=10, batch=8), 4, cluster=PAIRS).results
    for before in range(1, 10):
        saved = run(SIMULATED, Steps(strategy, Curve(), steps=before, batch=8), 4, cluster=PAIRS).results
        main = Steps(strategy, Curve(), 10 - before, 8, tuple(result["state"] for result in saved))
        rest = run(SIMULATED, main, 4, cluster=PAIRS).results
        for mine, full in zip(rest, whole, strict=True):
            assert all(map(torch.equal, mine["weights"], full["weights"])), before


@pytest.mark.multi
def test_real_processes_give_the_weights_of_simulated_ones():
    """All sums are of two, so they have one order only."""
    main = Steps(parse("daso:period=3,delay=2"), Curve(), steps=7, batch=8)
    real, simulated = (run(engine, main, 4, cluster=PAIRS).results for engine in (real_engine(), SIMULATED))
    for mine, other in zip(real, simulated, strict=True):
        assert mine["losses"] == other["losses"]
        assert all(map(torch.equal, mine["weights"], other["weights"]))


@pytest.mark.parametrize("machines", [PAIRS, UNEQUAL], ids=["pairs", "unequal"])
def test_bytes_and_messages_are_those_of_the_cost(machines):
    """Over six averages, in which each worker of a machine has sent as often as the others."""
    strategy = parse("daso:period=2")
    record = run(SIMULATED, Steps(strategy, Curve(), steps=14, batch=8), 4, cluster=machines)
    assert sent_per_step(record, 14, 2) == list(predicted(strategy, Curve(), 4, cluster=machines))


@pytest.mark.parametrize("machines", [PAIRS, UNEQUAL, ONE], ids=["pairs", "unequal", "one"])
def test_a_round_takes_as_long_as_the_cost_says(machines):
    cost = parse("daso").cost(workload(20), Placement(machines, 4), BATCH)
    assert 4 * cost.step_time == pytest.approx(round_time("daso", machines, tensors=20), rel=1e-3)


@pytest.mark.parametrize("ratio", [0.5, 2.5])
def test_8_an_exchange_is_hidden_behind_the_steps_of_its_delay(ratio):
    place = cluster(ratio)
    assert round_time("daso:delay=2", place) == pytest.approx((4 + max(0.0, ratio - 2)) * step(place), rel=1e-3)


def test_8_more_machines_take_no_longer_while_it_is_hidden():
    place, exposed = cluster(0.5), {}
    for text in ("daso:delay=2", "synchronous:overlap=false"):
        cycle = parse(text).cycle
        exposed[text] = [round_time(text, place, workers) / cycle - step(place, workers) for workers in (2, 8)]
    assert exposed["daso:delay=2"] == pytest.approx([0.0, 0.0], abs=1e-3 * step(place, 8))
    few, many = exposed["synchronous:overlap=false"]
    assert many > 1.5 * few > 0


def test_9_digits_are_learned_as_by_synchronous_sgd():
    ours, synchronous = (train(text, Digits())[0]["accuracy"] for text in ("daso", "synchronous"))
    assert ours == pytest.approx(synchronous, abs=0.03)
