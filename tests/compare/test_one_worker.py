"""A speedup to a target is over one worker at its best batch size and learning rate, within a limit on the cost."""

import math
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR

import geartrain as gt
from geartrain.common.errors import ConfigurationError, NonFiniteLossError
from geartrain.compare.runner import run_grid
from geartrain.core.results.run_result import ONE_WORKER
from geartrain.reports.loader import read_runs
from geartrain.reports.ranking import rank_runs
from geartrain.reports.verdict import ScalingKind
from geartrain.trainer.loop.early_stopping import ReachedTarget
from tests.compare.fakes import FakeEngine, FakeTimedStrategy, RecordingProgress, fake_record, grid
from tests.compare.test_targets import compare, make_task
from tests.conformance.cases import SPECIALIZED_TASKS

CLUSTER_STEPS = 40


def steps_alone(batch, lr_scale, seed):
    """With a step of 1 + batch / 16 seconds, one worker is fastest at batch 16 and half the learning rate: 80 s."""
    return round((20 + 320 / batch) * (1 + abs(math.log2(2 * lr_scale))))


class ModelEngine(FakeEngine):
    """Trains nothing. The cluster takes `CLUSTER_STEPS`, and one worker the steps that a function returns."""

    def __init__(self, needs=steps_alone, interrupt_at=None):
        super().__init__()
        self.needs = needs
        self.interrupt_at = interrupt_at
        self.steps_alone = 0

    def run(self, main, cluster, *, workers, services=(), seed=0, meta=False):
        self.calls.append((workers, main.batch))
        if len(self.calls) == self.interrupt_at:
            raise KeyboardInterrupt
        steps = CLUSTER_STEPS
        if workers == 1:
            main = replace(main, strategy=FakeTimedStrategy(time=1 + main.batch / 16, comm=0.0, nbytes=0))
            steps = self.needs(main.batch, main.task.lr_scale, main.seed) if main.targets else math.inf
        record = fake_record(replace(main, steps=min(steps, main.steps)), workers, services)
        if workers == 1 and main.targets:
            self.steps_alone += min(steps, main.steps)
        if steps <= main.steps:
            time = steps * main.strategy.time
            reached = ReachedTarget(time=time, steps=steps, evaluated_step=steps - 1, by_final_model=False)
            evaluations = [(0, {"accuracy": 0.1}), (steps - 1, {"accuracy": 0.9})]
            record.results[0] = replace(record.results[0], reached=reached, evaluations=evaluations)
        return record


def race(engine=None, step_time=1.0, **values):
    defaults = {
        "strategies": [FakeTimedStrategy(time=step_time)],
        "workers": [4],
        "batch": 256,
        "steps": 50,
        "seeds": (0, 1),
        "target_metric": 0.9,
        "one_worker_budget": 10,
    }
    return run_grid(grid(engine=engine or ModelEngine(), **defaults | values), RecordingProgress())


@pytest.mark.parametrize(
    ("step_time", "speedup", "kind"),
    [(1, 2, ScalingKind.FASTER), (2, 1, ScalingKind.EQUAL), (4, 0.5, ScalingKind.SLOWER)],
)
def test_speedup_is_over_the_best_setting(step_time, speedup, kind):
    (verdict,) = race(step_time=step_time).verdicts
    alone = verdict.one_worker
    assert (alone.batch, alone.lr_scale, len(alone.runs)) == (16, 0.5, 2)
    assert (verdict.speedup, verdict.scaling.kind) == (pytest.approx(speedup), kind)


@pytest.mark.parametrize("budget", [0.3, 0.6, 1, 2])
def test_tuning_keeps_to_its_budget_and_claims_nothing_that_more_would_overturn(budget):
    engine = ModelEngine()
    (verdict,) = race(engine, one_worker_budget=budget).verdicts
    # A step of one worker costs less than a worker's part of a distributed one.
    assert 0.4 * engine.steps_alone <= budget * 2 * 4 * CLUSTER_STEPS
    assert verdict.speedup is None or verdict.speedup == pytest.approx(2)
    assert (verdict.speedup is None) == (verdict.beats_one_worker is None) == verdict.scaling.needs_budget


def test_without_a_budget_there_is_no_speedup():
    comparison = race(one_worker_budget=0)
    (verdict,) = comparison.verdicts
    assert (verdict.scaling, verdict.one_worker, comparison.one_worker_results) == (None, None, [])
    assert ONE_WORKER not in str(comparison)


def test_resuming_with_a_larger_budget_continues_the_tuning(tmp_path):
    (verdict,) = race(one_worker_budget=0.6, out=tmp_path).verdicts
    assert verdict.scaling.kind is ScalingKind.FASTER_THAN_UNTUNED and verdict.scaling.speedup > 2
    engine = ModelEngine()
    resumed = race(engine, out=tmp_path, resume=True)
    assert resumed.verdicts[0].speedup == pytest.approx(2)
    assert engine.calls and all(run.from_cache for run in resumed.results)
    assert rank_runs(read_runs([tmp_path])) == resumed.verdicts


@pytest.mark.extended
@pytest.mark.parametrize("call", [4, 9])
def test_interrupted_tuning_claims_nothing_and_resumes(call, tmp_path):
    interrupted = race(ModelEngine(interrupt_at=call), out=tmp_path)
    assert interrupted.interrupted and interrupted.verdicts[0].speedup is None
    assert rank_runs(read_runs([tmp_path])) == interrupted.verdicts
    assert race(out=tmp_path, resume=True).verdicts == race().verdicts


@pytest.mark.extended
def test_learning_rate_that_only_one_seed_survives_is_not_the_baseline():
    def needs(batch, lr_scale, seed):
        return 10**6 if seed and (batch, lr_scale) == (16, 0.5) else steps_alone(batch, lr_scale, seed)

    (verdict,) = race(ModelEngine(needs), one_worker_budget=20).verdicts
    assert verdict.speedup == pytest.approx(125 / CLUSTER_STEPS)  # the next best setting has a batch of 4 or 64


def test_diverging_trials_lower_the_learning_rate_and_are_no_failure():
    def needs(batch, lr_scale, seed):
        if lr_scale > 0.5:
            raise NonFiniteLossError("the loss is NaN")
        return steps_alone(batch, lr_scale, seed)

    comparison = race(ModelEngine(needs))
    assert comparison.verdicts[0].speedup == pytest.approx(2)
    assert not comparison.failed and not comparison.failure_messages()


def test_one_worker_that_misses_the_target_gets_the_time_of_all_workers():
    (verdict,) = race(ModelEngine(lambda *_: 10**6)).verdicts
    assert verdict.speedup is None
    assert verdict.one_worker.least_time_to_target > 4 * CLUSTER_STEPS


def test_one_worker_may_reach_a_target_that_the_cluster_misses():
    (verdict,) = race(step_time=4, steps=30, one_worker_budget=30).verdicts
    assert verdict.missed_target is not None and verdict.beats_one_worker is False


@pytest.mark.parametrize("budget", [-1, math.nan, math.inf, "1", True])
def test_invalid_budget_is_refused(budget):
    with pytest.raises(ConfigurationError, match="one_worker_budget"):
        compare("ddp", target_loss=0.7, one_worker_budget=budget)


# --- real training ---

# The time of a step is proportional to its batch, so a batch of 512 flatters any cluster.
BOARDS = """
name = "boards"
source = "made up"
topology = { kind = "star", link = { bandwidth = "1 Gbit/s", latency = "10 us" } }

[[nodes]]
name = "board"
count = "any"

[nodes.device]
name = "slow"
source = "made up"
flops = { fp32 = "0.01 GFLOP/s" }
memory = "MEMORY"
memory_bandwidth = "10 GB/s"
"""
TUNED = {"target_loss": 0.7, "one_worker_budget": 1}


def boards(folder, memory="4 GiB"):
    path = folder / "boards.toml"
    path.write_text(BOARDS.replace("MEMORY", memory))
    return path


@pytest.mark.extended
def test_large_batch_does_not_pass_for_a_speedup_and_every_figure_has_one_worker(tmp_path):
    options = {"cluster": boards(tmp_path), "seeds": 2, **TUNED}
    comparison = compare("ddp", workers=4, batch=512, out=tmp_path / "out", **options)
    (verdict,) = comparison.verdicts
    alone = verdict.one_worker
    assert alone.batch <= 32 and alone.least_time_to_target < verdict.leader.time_to_target.mean

    repeated = compare("single", make_task(lr=0.1 * alone.lr_scale), workers=1, batch=alone.batch, **options)
    assert repeated.best_entries[0].least_time_to_target == pytest.approx(alone.least_time_to_target, rel=1e-3)

    for x in ("time", "step", "bytes"):
        assert ONE_WORKER in comparison.plot(x=x).chart.to_json()
    page = gt.write_report(tmp_path / "out").read_text()
    figures = page.partition("Run details")[0].split("<figure")[1:]
    assert figures and all(ONE_WORKER in figure.partition("</figure>")[0] for figure in figures)


@pytest.mark.extended
def test_networks_share_their_trials_also_on_an_executor():
    options = {"cluster": "ethernet-100m,ethernet-10g", **TUNED}
    with ThreadPoolExecutor(1) as executor:
        comparison = compare("ddp", executor=executor, jobs=None, **options)
    slow, fast = (verdict.one_worker.runs[0] for verdict in comparison.verdicts)
    assert slow.timing.time_to_target == fast.timing.time_to_target
    assert fast.timing.trained_on == slow.setup.cluster
    assert comparison.verdicts == compare("ddp", **options).verdicts


@pytest.mark.extended
def test_measured_operators_cover_the_batch_sizes_of_the_trials():
    comparison = compare("ddp", cluster="local", **TUNED | {"one_worker_budget": 3})
    table = comparison.grid.engines.compute_model(comparison.grid.runs[0].cluster).table
    batches = {run.setup.batch for run in comparison.one_worker_results}
    assert batches - {16, 32} and all(str(batch) in table.description for batch in batches)


def test_no_trial_outlasts_the_schedule():
    task = make_task(lr_scheduler=lambda optimizer: CosineAnnealingLR(optimizer, 30))
    trials = compare("ddp", task, target_loss=0.9, one_worker_budget=2).one_worker_results
    assert trials[0].setup.batch == 32 and max(run.setup.max_steps for run in trials) <= 30


def test_there_is_no_speedup_for_clients():
    comparison = compare("ddp", make_task(partition="sorted"), **TUNED)
    assert (comparison.verdicts[0].scaling.kind, comparison.one_worker_results) == (ScalingKind.DATA_OF_CLIENTS, [])


def test_there_is_no_speedup_if_the_model_does_not_fit(tmp_path):
    comparison = compare("ddp", cluster=boards(tmp_path, "1 KiB"), **TUNED)
    assert comparison.verdicts[0].scaling.kind is ScalingKind.ONE_WORKER_OUT_OF_MEMORY
    assert not comparison.one_worker_results


@pytest.mark.extended
def test_one_worker_runs_the_strategy_of_a_graph_and_keeps_its_batch():
    task = SPECIALIZED_TASKS["distgnn"]()
    with torch.no_grad():
        target = 0.95 * task.evaluate(task.build_model(0).eval())["loss"]
    comparison = compare("distgnn", task, batch=8, steps=100, target_loss=target, one_worker_budget=3)
    assert comparison.verdicts[0].one_worker.statistics("time_to_target")
    assert {run.setup.batch for run in comparison.one_worker_results} == {8}
