"""Conformance tests for every registered strategy, in simulation and partly on real processes."""

import math

import pytest
import torch

from geartrain.auto.layout_search.base import LayoutSearch
from geartrain.common.errors import NonFiniteLossError
from geartrain.compare.conformance.checks import ConformanceSuite
from geartrain.compare.conformance.claims import Equivalence
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.simulated import op_cost_cache
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import STRATEGY_REGISTRY, general_strategies, parse
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.preset import ParallelPreset
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import (
    CONVERGENCE_STEPS,
    EXEMPTIONS,
    FAMILY_STRATEGIES,
    NATIVE_COLLECTIVE_STRATEGIES,
    NEEDS_LINEAR_PAIRS,
    REAL_VARIANTS,
    SIMULATED,
    SKIPPED_BY_EFFECT,
    VARIANTS,
    check_applies,
    equivalence_cases,
    family_cases,
    integer_task,
    is_preset,
    one_per_family,
    one_per_strategy,
    real_engine,
    strategy_cases,
    strategy_variants,
    supports_worker_count,
    trainer_cases,
    variant_worker_cases,
    variants_for_check,
)
from tests.conformance.harness import (
    CLUSTER,
    MULTI_NIC_CLUSTER,
    StepRunner,
    op_without_id,
    plain_loop,
    predicted_traffic,
    run,
    sent_per_step,
    train,
    with_resolved_strategy,
)
from tests.conformance.tasks import CurveFitTask, DigitsWithLR, InfiniteLossTask, IntegerGradTask
from tests.strategies.model_parallel.pipelines import PairedLinearTask
from tests.tiers import matrix_case, slow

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


def checks(task, workers, *, steps=4, batch=8, tolerance=0.0, cluster=CLUSTER):
    """Return the checks of `geartrain check`, demanding equal bits by default."""
    return ConformanceSuite(task=task, cluster=cluster, workers=workers, batch=batch, steps=steps, tolerance=tolerance)


def assert_passed(outcome):
    assert outcome.status == "passed", outcome.message


def test_suite_tables_name_known_strategies_and_checks():
    assert set(VARIANTS) <= set(STRATEGY_REGISTRY) and set(EXEMPTIONS) <= set(STRATEGY_REGISTRY)
    assert {check for checks in (*SKIPPED_BY_EFFECT.values(), *EXEMPTIONS.values()) for check in checks} <= CHECKS
    assert all(parse(text).name == name for name, texts in VARIANTS.items() for text in texts)


@pytest.mark.parametrize("name", general_strategies())
def test_every_strategy_trains(name):
    strategy = parse(strategy_variants(name)[0])
    workers = 1 if name == "single" else 3
    task = CurveFitTask()
    if name in NEEDS_LINEAR_PAIRS:
        workers = 2
        task = PairedLinearTask()
    weights = train(SIMULATED, strategy, task, workers)[0]["weights"]
    initial = plain_loop(task, steps=0, batch=8)
    assert [weight.shape for weight in weights] == [weight.shape for weight in initial]
    assert all(weight.isfinite().all() for weight in weights)
    assert not equal(weights, initial)


@pytest.mark.extended_unless(text=FIRST_VARIANTS.intersection(variants_for_check("one_rank")))
@pytest.mark.parametrize("text", variants_for_check("one_rank"))
@pytest.mark.parametrize("task", [CurveFitTask(), IntegerGradTask()], ids=lambda task: task.name)
def test_single_rank_matches_plain_loop(text, task):
    assert_passed(checks(task, 1).check_matches_single_process(parse(text)))


@pytest.mark.extended
@pytest.mark.parametrize("text", family_cases(variants_for_check("same_history", 3)))
def test_same_seed_same_history(text):
    """Also without the op costs of earlier steps. `test_resume` compares two histories of every variant."""
    main = StepRunner(parse(text), CurveFitTask(), steps=3, batch=8)
    engine = SimulatedEngine(DEFAULT_COMPUTE)
    first = run(engine, main, 3)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(op_cost_cache, "MAX_CACHED_REGIONS", 0)
        second = run(engine, main, 3)
    assert [r.get("losses") for r in first.results] == [r.get("losses") for r in second.results]
    assert first.logs == second.logs


def equivalence_id(value):
    """Return the pytest id of an equivalence."""
    return f"{value.special_case} {value.relation} {value.reference}" if isinstance(value, Equivalence) else None


def equivalence_case(limit, workers):
    """CI runs every equivalence on two workers or its own count, and those of `ddp` and `diloco` on all counts."""
    in_ci = workers in (2, limit.num_workers) or limit.special_case.name in ("ddp", "diloco")
    return matrix_case(limit, workers, in_ci=in_ci)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("limit", "workers"), [equivalence_case(*cell) for cell in equivalence_cases(1, 2, 4)], ids=equivalence_id
)
def test_declared_equivalences_hold(limit, workers):
    assert_passed(checks(integer_task(limit.special_case), workers).check_declared_equivalence(limit))
    if workers <= 2:  # a sum of two has one order only
        task = CurveFitTask(linear=limit.needs_linear_optimizer)
        tolerance = 0.0 if limit.relation == "equals" else limit.tolerance
        assert_passed(checks(task, workers, steps=6, tolerance=tolerance).check_declared_equivalence(limit))


def worker_cases(check, *counts):
    """CI runs every variant on three workers, or else on the other counts, and one per family on all."""
    on_three = variants_for_check(check, 3)
    on_all = one_per_family(on_three)
    return [
        matrix_case(text, workers, in_ci=workers == 3 or text in on_all or text not in on_three)
        for text, workers in variant_worker_cases(check, *counts)
    ]


@pytest.mark.extended_unless(workers=[3], text=one_per_family(variants_for_check("counted_bytes", 3)))
@pytest.mark.parametrize(("text", "workers"), worker_cases("counted_bytes", 1, 2, 3, 5))
def test_traffic_matches_analytical_model(text, workers):
    assert_passed(checks(integer_task(parse(text)), workers).check_predicted_traffic(parse(text)))


# Asynchronous workers receive less often over slow links. DASO's workers take turns and are tested separately.
LOCKSTEP_VARIANTS = [
    text
    for text in variants_for_check("counted_bytes", 10)
    if parse(text).effect != "asynchronous" and parse(text).name != "daso"
]


@pytest.mark.extended
@pytest.mark.parametrize("text", trainer_cases(text for text in LOCKSTEP_VARIANTS if text in FIRST_VARIANTS))
def test_traffic_matches_analytical_model_with_multiple_nics(text):
    """Uses eight devices on one node and two on the next."""
    assert_passed(
        checks(integer_task(parse(text)), 10, batch=16, cluster=MULTI_NIC_CLUSTER).check_predicted_traffic(parse(text))
    )


@pytest.mark.parametrize("text", variants_for_check("several_workers", 3))
def test_three_ranks_agree_with_one_process(text):
    """31 elements and 8 samples on 3 ranks: nothing divides. Integer data, so that sums are exact in any order."""
    results = [r for r in train(SIMULATED, parse(text), integer_task(parse(text)), 3) if "weights" in r]
    assert len(results) == 3
    assert all(equal(result["weights"], plain_loop(IntegerGradTask(), steps=4, batch=8)) for result in results)


@pytest.mark.extended
@pytest.mark.parametrize("text", strategy_cases(variants_for_check("several_workers", 16)))
def test_more_ranks_than_elements_in_some_tensors(text):
    assert_passed(checks(integer_task(parse(text)), 16, steps=1, batch=16).check_matches_single_process(parse(text)))


@pytest.mark.extended
@pytest.mark.parametrize("text", strategy_cases(variants_for_check("one_process", 3)))
@pytest.mark.parametrize(
    ("dtype", "tolerance"),
    # Twenty steps of sums in another order; Adam divides by the root of small second moments, which enlarges it.
    [slow(torch.float32, 2e-4), (torch.float64, 1e-12)],
    ids=["float32", "float64"],
)
def test_matches_single_process_on_global_batch(text, dtype, tolerance):
    assert_passed(
        checks(CurveFitTask(dtype), 3, steps=20, batch=12, tolerance=tolerance).check_matches_single_process(
            parse(text)
        )
    )


# For these, `test_resume` compares the whole history of several workers.
COVERED_BY_RESUME_TESTS = {
    text for text in variants_for_check("resume", 3) if check_applies(parse(text).name, "same_history")
}


@pytest.mark.parametrize(
    "text", [text for text in variants_for_check("resume", 2) if text not in COVERED_BY_RESUME_TESTS]
)
def test_resuming_from_state_dict_matches_uninterrupted(text):
    assert_passed(checks(CurveFitTask(), 2).check_resume(parse(text)))


def awkward_cases():
    """CI runs one variant of each strategy but the presets on three workers, and one per family on the other counts."""
    in_ci = {
        (text, count)
        for count in (1, 2, 3)
        for name, text in one_per_strategy(variants_for_check("awkward_parameters", count)).items()
        if name in FAMILY_STRATEGIES or (count == 3 and not is_preset(name))
    }
    return [matrix_case(*cell, in_ci=cell in in_ci) for cell in variant_worker_cases("awkward_parameters", 1, 2, 3)]


@pytest.mark.extended
@pytest.mark.parametrize(("text", "workers"), awkward_cases())
def test_unused_frozen_and_tied_parameters(text, workers):
    assert_passed(checks(integer_task(parse(text), awkward=True), workers).check_matches_single_process(parse(text)))


@pytest.mark.extended
@pytest.mark.parametrize("text", strategy_cases(variants_for_check("hooks_gone")))
def test_close_removes_hooks_and_gradients(text):
    workers = 2 if supports_worker_count(parse(text), 2) else 1
    for result in train(SIMULATED, parse(text), integer_task(parse(text), awkward=True), workers):
        assert result.get("hooks", 0) == 0 and result.get("gradients", 0) == 0


@pytest.mark.extended
@pytest.mark.parametrize("text", family_cases(variants_for_check("meta")))
def test_meta_tensors_take_the_same_time_and_bytes(text):
    workers = 3 if supports_worker_count(parse(text), 3) else 1
    main = StepRunner(parse(text), integer_task(parse(text)), steps=2, batch=8)
    shapes, numbers = run(SIMULATED, main, workers, meta=True), run(SIMULATED, main, workers)
    assert shapes.results[0]["losses"] == [None, None]
    ops, others = ([list(map(op_without_id, log.ops)) for log in record.logs] for record in (shapes, numbers))
    if (
        isinstance(main.strategy, Parallel | ParallelPreset | LayoutSearch)
        or main.strategy.requirements.uneven_replicas
    ):
        # A replayed step graph names its groups after mesh axes, and has no weights to gather at the end.
        for replayed, real, log in zip(ops, others, numbers.logs, strict=True):
            in_steps = [op for op in real if op[0] < log.steps[-1].end]
            assert [op[:3] + op[4:] for op in replayed] == [op[:3] + op[4:] for op in in_steps]
        return
    assert ops == others
    assert [log.end for log in shapes.logs] == [log.end for log in numbers.logs]


@pytest.mark.extended_unless(text=one_per_family(variants_for_check("not_finite", 3)))
@pytest.mark.parametrize("text", strategy_cases(variants_for_check("not_finite", 3)))
def test_nonfinite_loss_stops_all_workers_in_same_step(text):
    ends = {}

    def main(ctx):
        try:
            ends[ctx.rank] = training(ctx)
        except NonFiniteLossError as error:
            ends[ctx.rank] = error

    training = Trainer(strategy=parse(text), task=InfiniteLossTask(rank=1, step=2), steps=5, batch=6)
    training = with_resolved_strategy(training, CLUSTER, 3)
    services = training.strategy.roles(3).services
    record = SIMULATED.run(main, CLUSTER, workers=3, services=services)
    assert (ends[1].rank, ends[1].step) == (1, 2)
    assert ends[0].nonfinite_step == ends[2].nonfinite_step == 2
    assert len(ends) == 3 + len(services)  # the services stopped too
    assert math.isinf(record.logs[1].steps[-1].values["loss"])


CONVERGENCE_TESTED_ELSEWHERE = {"abs_sgd", "adascale", "cocod_sgd", "dasgd", "daso", "dreamddp", "gear", "kaldi_ng_sgd"}
"""Strategies whose own tests check convergence on real data."""
CONVERGENCE_STRATEGIES = [
    name
    for name, entry in general_strategies().items()
    if name == "ddp" or (entry.kind().effect != "exact" and name not in CONVERGENCE_TESTED_ELSEWHERE)
]
"""Strategies to check for convergence. Exact ones match `ddp`, as tested above."""


@pytest.mark.extended
@pytest.mark.parametrize("name", family_cases(CONVERGENCE_STRATEGIES))
def test_digits_converges(name):
    """In CI, a paper's strategy must give the recorded results of its experiment instead."""
    text = strategy_variants(name)[0]
    workers = 2 if text in variants_for_check("converges", 2) else 1
    # Sign descent moves each weight by the full learning rate, so it needs a smaller one. Stale gradients make
    # the default rate unstable, so that the final accuracy would depend on the processor's rounding.
    rates = {"sign_sgd": 0.001, "pipe_sgd": 0.025}
    task = DigitsWithLR(rate=rates[name]) if name in rates else Digits()
    assert_converges(text, workers, task, CONVERGENCE_STEPS.get(name, 120))


def assert_converges(text, workers, task, steps):
    """Assert that training reaches 90% accuracy and a quarter of the initial loss."""
    training = Trainer(strategy=parse(text), task=task, steps=steps, batch=64)
    results = run(SIMULATED, training, workers).results
    assert results[0].metrics["accuracy"] > 0.9
    learner = next(result for result in results if result.losses[0] is not None)  # not all need to see a loss
    losses = [loss for loss in learner.losses if loss is not None]  # an asynchronous worker may pass a step
    assert losses[-1] < losses[0] / 4


# Real processes


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize("text", REAL_VARIANTS)
def test_real_engine_matches_simulated_weights_and_traffic(text):
    strategy = parse(text)
    # Unused parameters (SwitchML) and tied ones (SPP) add a native all-reduce, whose traffic cannot be compared.
    task = integer_task(strategy, awkward=strategy.name not in ("switchml", "spp"))
    main = StepRunner(strategy, task, steps=3, batch=8)
    record = run(real_engine(), main, 3)
    simulated = run(SIMULATED, main, 3)
    for rank in range(3):
        assert equal(record.results[rank]["weights"], simulated.results[rank]["weights"])
    # The traffic of native collectives depends on the backend.
    own = "native" if strategy.name in NATIVE_COLLECTIVE_STRATEGIES else ""
    exchange = getattr(strategy, "all_reduce_algorithm", None) or getattr(strategy, "exchange", own)
    if CostModel.of(strategy).is_analytical and "native" not in str(exchange):
        assert sent_per_step(record, 3) == sent_per_step(simulated, 3) == list(predicted_traffic(strategy, task, 3))


@pytest.mark.extended
@pytest.mark.multi
def test_nonfinite_loss_stops_real_processes():
    training = Trainer(
        strategy=parse("parameter_server:servers=2"), task=InfiniteLossTask(rank=1, step=2), steps=5, batch=6
    )
    with pytest.raises(NonFiniteLossError, match=r"worker 1 .*inf.* step 2") as caught:
        run(real_engine(), training, 3)
    assert (caught.value.rank, caught.value.step) == (1, 2)
