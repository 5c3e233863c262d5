"""One suite for every method of the table, on the simulated engine and, in part, on real processes."""

import math

import pytest
import torch

from geartrain.common.errors import NotFinite
from geartrain.engines.simulated import repeats
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.digits import Digits
from geartrain.perf.compute.compute import ROOFLINE
from geartrain.strategies import TABLE, parse
from geartrain.training.core.strategy import Equivalence
from geartrain.training.trainer import Training
from tests.conformance.cases import (
    BACKENDS_OWN,
    EXCEPT,
    REAL_VARIANTS,
    SIMULATED,
    SKIPPED,
    STEPS,
    VARIANTS,
    cells,
    integers,
    limit_cells,
    real_engine,
    settings,
    takes,
    variants,
)
from tests.conformance.harness import (
    CARDS,
    CLUSTER,
    Steps,
    plain_loop,
    predicted,
    resume,
    run,
    sent_per_step,
    train,
    unnamed,
)
from tests.conformance.tasks import Curve, DigitsAtRate, Exploding, Golden

CHECKS = {
    "several_workers",
    "one_rank",
    "same_history",
    "counted_bytes",
    "resume",
    "one_process",
    "awkward_parameters",
    "hooks_gone",
    "converges",
    "meta",
    "not_finite",
}


FIRST_VARIANTS = {texts[0] for texts in VARIANTS.values()}


def equal(left, right):
    return len(left) == len(right) and all(torch.equal(a, b) for a, b in zip(left, right, strict=True))


def test_what_the_suite_knows_of_methods_is_of_the_table():
    assert set(VARIANTS) <= set(TABLE) and set(EXCEPT) <= set(TABLE)
    assert {check for checks in (*SKIPPED.values(), *EXCEPT.values()) for check in checks} <= CHECKS
    assert all(parse(text).name == name for name, texts in VARIANTS.items() for text in texts)


@pytest.mark.parametrize("text", variants("one_rank"))
@pytest.mark.parametrize("task", [Curve(), Golden()], ids=lambda task: task.name)
def test_one_rank_is_the_plain_loop(text, task):
    result = train(SIMULATED, parse(text), task, 1)[0]
    assert equal(result["weights"], plain_loop(task, steps=4, batch=8))


@pytest.mark.parametrize("text", variants("same_history", 3))
def test_same_seed_same_history(text):
    """Also when no operation is charged from a record of earlier steps."""
    main = Steps(parse(text), Curve(), steps=3, batch=8)
    engine = SimulatedEngine(ROOFLINE)
    first = run(engine, main, 3)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(repeats, "MOST", 0)
        second = run(engine, main, 3)
    assert [r.get("losses") for r in first.results] == [r.get("losses") for r in second.results]
    assert first.logs == second.logs


def named(value):
    """A limit as a test's name."""
    return f"{value.special} {value.relation} {value.other}" if isinstance(value, Equivalence) else None


@pytest.mark.parametrize(("limit", "workers"), limit_cells(1, 2, 4), ids=named)
def test_declared_limits(limit, workers):
    special = train(SIMULATED, limit.special, integers(limit.special), workers)
    other = train(SIMULATED, limit.other, integers(limit.other), workers)
    assert equal(special[0]["weights"], other[0]["weights"])
    if workers <= 2:  # a sum of two has one order only
        task = Curve(linear=limit.linear)
        special = train(SIMULATED, limit.special, task, workers, steps=6)
        other = train(SIMULATED, limit.other, task, workers, steps=6)
        if limit.relation == "equals":
            assert equal(special[0]["weights"], other[0]["weights"])
        else:
            tolerance = {"rtol": limit.tolerance, "atol": limit.tolerance}
            torch.testing.assert_close(special[0]["weights"], other[0]["weights"], **tolerance)


@pytest.mark.parametrize(("text", "workers"), cells("counted_bytes", 1, 2, 3, 5))
def test_counted_bytes_and_messages_are_those_of_the_cost(text, workers):
    strategy, task = parse(text), integers(parse(text))
    # What is sent at the end of a step, without waiting, counts in the next one where computing takes no time.
    skip, steps = strategy.cycle, 2 * strategy.cycle
    record = run(SIMULATED, Steps(strategy, task, steps=steps, batch=8), workers)
    assert sent_per_step(record, steps, skip) == list(predicted(strategy, task, workers))


# Asynchronous workers hear less often over slow wires; those of daso send in turn, see the tests of its card.
IN_STEP = [
    text
    for text in variants("counted_bytes", 10)
    if parse(text).effect != "asynchronous" and parse(text).name != "daso"
]


@pytest.mark.parametrize("text", [text for text in IN_STEP if text in FIRST_VARIANTS])
def test_counted_bytes_over_several_cards(text):
    """Eight devices of one machine and two of the next."""
    strategy, task = parse(text), integers(parse(text))
    skip, steps = strategy.cycle, 2 * strategy.cycle
    record = run(SIMULATED, Steps(strategy, task, steps=steps, batch=16), 10, cluster=CARDS)
    assert sent_per_step(record, steps, skip) == list(predicted(strategy, task, 10, batch=16, cluster=CARDS))


@pytest.mark.parametrize("text", variants("several_workers", 3))
def test_three_ranks_agree_with_one_process(text):
    """31 elements and 8 samples on 3 ranks: nothing divides. Integer data, so that sums are exact in any order."""
    results = [r for r in train(SIMULATED, parse(text), integers(parse(text)), 3) if "weights" in r]
    assert len(results) == 3
    assert all(equal(result["weights"], plain_loop(Golden(), steps=4, batch=8)) for result in results)


@pytest.mark.parametrize("text", variants("several_workers", 16))
def test_more_ranks_than_elements_in_some_tensors(text):
    task = integers(parse(text))
    results = train(SIMULATED, parse(text), task, 16, steps=1, batch=16)
    assert equal(results[0]["weights"], plain_loop(task, steps=1, batch=16))


@pytest.mark.parametrize("text", variants("one_process", 3))
@pytest.mark.parametrize(
    ("dtype", "tolerance"),
    # Twenty steps of sums in another order; Adam divides by the root of small second moments, which enlarges it.
    [(torch.float32, 2e-4), (torch.float64, 1e-12)],
    ids=["float32", "float64"],
)
def test_equals_one_process_with_the_whole_batch(text, dtype, tolerance):
    task = Curve(dtype)
    result = train(SIMULATED, parse(text), task, 3, steps=20, batch=12)[0]
    for mine, plain in zip(result["weights"], plain_loop(task, steps=20, batch=12), strict=True):
        torch.testing.assert_close(mine, plain, rtol=tolerance, atol=tolerance)


def resumed_elsewhere(text):
    """Whether `test_resume` compares the whole history of several workers."""
    return text in variants("resume", 3) and takes(parse(text).name, "same_history")


@pytest.mark.parametrize("text", [text for text in variants("resume", 2) if not resumed_elsewhere(text)])
def test_saved_in_mid_run_and_continued(text):
    strategy, task = parse(text), Curve()
    whole = train(SIMULATED, strategy, task, 2, steps=5)
    saved = train(SIMULATED, strategy, task, 2, steps=2)
    rest = resume(SIMULATED, strategy, task, 2, steps=3, saved=saved)
    for before, after, full in zip(saved, rest, whole, strict=True):
        assert before.get("losses", []) + after.get("losses", []) == full.get("losses", [])
        assert equal(after.get("weights", []), full.get("weights", []))


@pytest.mark.parametrize(("text", "workers"), cells("awkward_parameters", 1, 2, 3))
def test_unused_frozen_and_tied_parameters(text, workers):
    task = integers(parse(text), awkward=True)
    result = train(SIMULATED, parse(text), task, workers)[0]
    assert equal(result["weights"], plain_loop(task, steps=4, batch=8))


@pytest.mark.parametrize("text", variants("hooks_gone"))
def test_nothing_is_left_after_close(text):
    workers = 2 if text in variants("hooks_gone", 2) else 1
    for result in train(SIMULATED, parse(text), integers(parse(text), awkward=True), workers):
        assert result.get("hooks", 0) == 0 and result.get("gradients", 0) == 0


@pytest.mark.parametrize("text", variants("meta"))
def test_meta_tensors_take_the_same_time_and_bytes(text):
    workers = 3 if text in variants("meta", 3) else 1
    main = Steps(parse(text), integers(parse(text)), steps=2, batch=8)
    shapes, numbers = run(SIMULATED, main, workers, meta=True), run(SIMULATED, main, workers)
    assert shapes.results[0]["losses"] == [None, None]
    ops, others = ([list(map(unnamed, log.ops)) for log in record.logs] for record in (shapes, numbers))
    assert ops == others
    assert [log.end for log in shapes.logs] == [log.end for log in numbers.logs]


@pytest.mark.parametrize("text", variants("not_finite", 3))
def test_a_loss_that_is_not_finite_stops_everybody_in_the_same_step(text):
    ends = {}

    def main(ctx):
        try:
            ends[ctx.rank] = training(ctx)
        except NotFinite as error:
            ends[ctx.rank] = error

    training = Training(strategy=parse(text), task=Exploding(rank=1, step=2), steps=5, batch=6)
    services = training.strategy.roles(3).services
    record = SIMULATED.run(main, CLUSTER, workers=3, services=services)
    assert (ends[1].rank, ends[1].step) == (1, 2)
    assert ends[0]["stopped"] == ends[2]["stopped"] == 2
    assert len(ends) == 3 + len(services)  # the services were told, too
    assert math.isinf(record.logs[1].steps[-1].values["loss"])


TAUGHT = {"abs_sgd", "adascale", "cocod_sgd", "dasgd", "daso", "dreamddp", "gear", "kaldi_ng_sgd"}
"""Methods whose own tests train them on real data, beside others."""
OTHERWISE = [
    name
    for name, entry in TABLE.items()
    if name == "synchronous" or (entry.kind.effect != "exact" and name not in TAUGHT)
]
"""Methods that learn otherwise than others: exact ones have the weights of `synchronous`, as tests above say."""


@pytest.mark.parametrize("name", OTHERWISE)
def test_digits_converges(name):
    text = settings(name)[0]
    workers = 2 if text in variants("converges", 2) else 1
    # A vote moves each weight by the whole rate, so it needs one for signs.
    task = DigitsAtRate(rate=0.001) if name == "sign_sgd" else Digits()
    learns(text, workers, task, STEPS.get(name, 120))


def learns(text, workers, task, steps):
    """Digits, to nine of ten and a quarter of the loss."""
    training = Training(strategy=parse(text), task=task, steps=steps, batch=64)
    results = run(SIMULATED, training, workers).results
    assert results[0]["metric"]["accuracy"] > 0.9
    learner = next(result for result in results if result["losses"][0] is not None)  # not all need to see a loss
    assert learner["final_loss"] < learner["losses"][0] / 4


# Real processes


@pytest.mark.multi
@pytest.mark.parametrize("text", REAL_VARIANTS)
def test_real_processes_give_the_weights_and_bytes_of_simulated_ones(text):
    strategy, task = parse(text), integers(parse(text), awkward=True)
    main = Steps(strategy, task, steps=3, batch=8)
    record = run(real_engine(), main, 3)
    simulated = run(SIMULATED, main, 3)
    for rank in range(3):
        assert equal(record.results[rank]["weights"], simulated.results[rank]["weights"])
    # A backend's own algorithm is its own affair.
    own = "native" if strategy.name in BACKENDS_OWN else ""
    if strategy.has_closed_form and "native" not in str(getattr(strategy, "exchange", own)):
        assert sent_per_step(record, 3) == sent_per_step(simulated, 3) == list(predicted(strategy, task, 3))


@pytest.mark.multi
def test_a_loss_that_is_not_finite_ends_real_processes():
    training = Training(strategy=parse("parameter_server:servers=2"), task=Exploding(rank=1, step=2), steps=5, batch=6)
    with pytest.raises(NotFinite, match="worker 1 became inf in step 2") as caught:
        run(real_engine(), training, 3)
    assert (caught.value.rank, caught.value.step) == (1, 2)
