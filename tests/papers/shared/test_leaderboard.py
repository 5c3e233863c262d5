"""The leaderboard's times equal those of `compare` and `predict`, its rules hold, and its records are current."""

import json
import math
import sys
from dataclasses import astuple, replace
from functools import cache

import numpy as np
import pytest
from scipy import stats

import geartrain as gt
from geartrain.compare.tuner import TuningScore
from geartrain.papers.shared.intervals import MIN_GAIN
from geartrain.papers.shared.leaderboard import record, training, update
from geartrain.papers.shared.leaderboard.board import Cell, Leaderboard
from geartrain.papers.shared.leaderboard.jobs import CPU_NETWORKS, JOBS, PREDICTED_JOBS, SEEDS, TRAINED_JOBS, TrainedJob
from geartrain.papers.shared.leaderboard.method import (
    AUTO,
    AUTO_HINT,
    DDP,
    DEFAULT_DDP,
    FSDP,
    LOOK_AHEAD,
    PIPELINE,
    TABLE_WISE,
    TUNED_DDP,
    RankedMethod,
)
from geartrain.papers.shared.leaderboard.record import Measurement, Row, load_row, save_row
from geartrain.papers.shared.leaderboard.runs import Setting, _first_steps
from geartrain.papers.shared.leaderboard.training import CellTrainer
from geartrain.papers.shared.leaderboard.update import update_cell, what_changed
from geartrain.papers.standings import recorded_leaderboard
from geartrain.strategies import parse
from tests import leaderboard_docs, leaderboard_records
from tests.docs.pages import find_examples
from tests.run_results import make_result
from tests.tiers import matrix_case

BOARD = recorded_leaderboard()
CNN = TRAINED_JOBS[0]
VGG = PREDICTED_JOBS[1]
DLRM = PREDICTED_JOBS[4]
SLOW, FAST, STRAGGLER = CPU_NETWORKS
DIGITS = TrainedJob(
    name="digits", family="CNN", task="digits", target=0.6, metric="accuracy", batch=64, max_steps=60, workers=2
)
LOCAL_SGD = RankedMethod.of("local_sgd:period=4")
STANZA = RankedMethod.of("stanza")


@pytest.fixture
def empty_records(tmp_path, monkeypatch):
    monkeypatch.setattr(record, "RECORDS_FOLDER", tmp_path)


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    return tmp_path_factory.mktemp("runs")


def test_neighbors_double_and_halve_integers_and_swap_alternatives():
    method = RankedMethod.of("local_sgd:period=8,codec=int8|none,delay=2")
    neighbors = map(parse, method.neighbors("local_sgd:period=64,codec=none,delay=0"))
    values = {(each.period, each.codec, each.delay) for each in neighbors}
    assert values == {(128, "none", 0), (32, "none", 0), (64, "int8", 0), (64, "none", 32)}


def test_tuning_keeps_the_delay_of_look_ahead():
    assert LOOK_AHEAD.neighbors(LOOK_AHEAD.space) == []


@pytest.mark.extended
def test_the_hinted_row_runs_what_auto_prints_and_is_empty_without_a_hint():
    recorded = BOARD.measurement(AUTO_HINT, CNN, SLOW)
    assert parse(recorded.strategy).name == "local_sgd"
    assert _first_steps(AUTO, CNN, SLOW).choice["Hint"].startswith(f"{recorded.strategy} ")
    assert (recorded.batch, recorded.lr_scale) == (CNN.batch, 1)
    assert CellTrainer(AUTO_HINT, CNN, FAST, None, {}).measure(Measurement()).failure


def test_the_interval_is_that_of_a_paired_t_test():
    ours = [3.3, 3.9, 3.4]
    theirs = [40.1, 44.8, 43.0]
    expected = np.exp(stats.ttest_rel(np.log(theirs), np.log(ours)).confidence_interval())
    speedup = Cell(Measurement(seconds=ours), Measurement(seconds=theirs)).speedup
    assert astuple(speedup) == pytest.approx((stats.gmean(theirs) / stats.gmean(ours), *expected))


@pytest.mark.parametrize(
    ("ours", "expected"),
    [
        ([5, 5, 6], True),
        ([9.7, 9.7, 9.7], False),
        ([4, 9, 11], False),
        ([20, 21, 19], False),
        ([1, 1, None], False),
        ([], False),
    ],
)
def test_a_gain_needs_five_percent_and_an_interval_that_excludes_one(ours, expected):
    assert Cell(Measurement(seconds=ours), Measurement(seconds=[10, 10, 10])).is_faster == expected


@pytest.mark.parametrize(
    ("job", "failure", "expected"), [(VGG, "", DDP), (VGG, "too large", PIPELINE), (DLRM, "", TABLE_WISE)]
)
def test_the_baseline_is_ddp_unless_it_does_not_fit_or_the_model_has_tables(job, failure, expected, empty_records):
    network = job.networks[0]
    cells = {DDP: Measurement(failure=failure), FSDP: Measurement(seconds=[3]), PIPELINE: Measurement(seconds=[2])}
    for method, cell in cells.items():
        save_row(method, job, Row(cells={network.name: cell}))
    assert Leaderboard([], list(cells)).baseline(job, network) == expected


def test_a_changed_job_or_prediction_makes_a_cell_stale(empty_records):
    job = replace(VGG, workload="alexnet")
    network = job.networks[1]
    assert what_changed(STANZA, job, network)
    update_cell(STANZA, job, network, None)
    assert not what_changed(STANZA, job, network)
    assert what_changed(STANZA, replace(job, batch=2 * job.batch), network)
    row = load_row(STANZA, job)
    cell = row.cells[network.name]
    save_row(STANZA, job, replace(row, cells={network.name: replace(cell, seconds=[1.01 * cell.mean])}))
    assert what_changed(STANZA, job, network)


def test_the_command_on_the_page_repeats_one_cell(empty_records, tmp_path, monkeypatch):
    (example,) = find_examples(leaderboard_docs.METHOD)
    monkeypatch.setattr(sys, "argv", example.words[2:])
    monkeypatch.setattr(leaderboard_records, "LOCKS", tmp_path)
    monkeypatch.setattr(leaderboard_records, "write_pages", lambda: None)
    monkeypatch.setattr(leaderboard_records, "recorded_leaderboard", cache(lambda: BOARD))
    monkeypatch.setattr(update, "what_changed", lambda method, job, network: [])
    leaderboard_records.main()
    network = VGG.networks[1]
    cells = load_row(STANZA, VGG).cells
    assert list(cells) == [network.name]
    assert cells[network.name].mean == pytest.approx(BOARD.measurement(STANZA, VGG, network).mean, rel=1e-4)


def test_every_recorded_row_is_shown_and_suits_its_model():
    shown = {record.record_location(method, job) for job in JOBS for method in BOARD.methods(job)}
    recorded = {(path, key) for path in record.RECORDS_FOLDER.glob("*.json") for key in json.loads(path.read_bytes())}
    assert recorded <= shown
    assert [job.name for job in JOBS if TABLE_WISE in BOARD.methods(job)] == ["DLRM"]
    assert [job.name for job in JOBS if STANZA in BOARD.methods(job)] == ["ResNet-50", "VGG-16"]


@pytest.mark.parametrize(("loss", "expected"), [(1, [[9], [9]]), (2, [[5], []])])
def test_an_update_keeps_current_times_and_all_settings(loss, expected, empty_records, monkeypatch):
    monkeypatch.setattr(update, "row_fingerprint", lambda method, job: {"loss": loss})
    monkeypatch.setattr(CellTrainer, "measure", lambda self, earlier: replace(earlier, seconds=[5]))
    cell = Measurement(strategy="local_sgd", batch=16, seconds=[9])
    save_row(LOCAL_SGD, DIGITS, Row(fingerprint={"loss": 1}, cells={SLOW.name: cell, FAST.name: cell}))
    update_cell(LOCAL_SGD, DIGITS, SLOW, None)
    cells = load_row(LOCAL_SGD, DIGITS).cells.values()
    assert [cell.times for cell in cells] == expected
    assert [cell.batch for cell in cells] == [16, 16]


@pytest.mark.parametrize("highest_stable", [8, 4])
def test_tuning_finds_a_distant_optimum_that_all_seeds_reach(highest_stable, monkeypatch):
    def score(self, setting, time_limit):
        period = int(setting.strategy.partition("=")[2])
        distance = abs(math.log2(period / 256)) + abs(math.log2(setting.batch / 4096))
        return TuningScore(time_to_target=2 ** (3 * distance + abs(math.log2(setting.lr_scale / 7))), loss=0)

    def train_seeds(self, setting):
        return Measurement(**vars(setting), seconds=[1 if setting.lr_scale <= highest_stable else None])

    monkeypatch.setattr(CellTrainer, "_time_steps", lambda self, setting: None)
    monkeypatch.setattr(CellTrainer, "_is_valid", lambda self, setting: True)
    monkeypatch.setattr(CellTrainer, "_may_win", lambda self, setting, leader: True)
    monkeypatch.setattr(CellTrainer, "_tune_exact", lambda self, batch: (1.0, 100))
    monkeypatch.setattr(CellTrainer, "score", score)
    monkeypatch.setattr(CellTrainer, "train_seeds", train_seeds)
    found = CellTrainer(LOCAL_SGD, DIGITS, SLOW, None, {}).measure(Measurement())
    assert (parse(found.strategy).period, found.batch, found.lr_scale) == (256, 4096, highest_stable)


@pytest.mark.parametrize(("leader_steps", "skips"), [(100, True), (400, False), (90, False)])
def test_a_neighbor_is_skipped_if_it_would_lose_with_the_steps_of_exact_training(leader_steps, skips, monkeypatch):
    def time_steps(self, setting):
        return make_result(strategy="ddp").with_timing(step_time=4 / parse(setting.strategy).period)

    leader = make_result(strategy="ddp").with_quality(steps_to_target=leader_steps)
    monkeypatch.setattr(CellTrainer, "_time_steps", time_steps)
    monkeypatch.setattr(CellTrainer, "_train", lambda *arguments: (leader, leader_steps))
    monkeypatch.setattr(CellTrainer, "_tune_exact", lambda self, batch: (batch / 64, 6400 / batch))
    neighbors = CellTrainer(LOCAL_SGD, DIGITS, SLOW, None, {})._neighbors(Setting(LOCAL_SGD.space, 64, 2))
    found = [(parse(each.strategy).period, each.batch, each.lr_scale) for each in neighbors]
    slower = set() if skips else {(2, 64, 2), (4, 32, 1)}
    assert set(found) == {(8, 64, 2), (4, 128, 4)} | slower


@pytest.mark.parametrize(
    ("method", "network"),
    [
        pytest.param(AUTO, STRAGGLER, marks=pytest.mark.slow, id="auto"),
        pytest.param(LOCAL_SGD, STRAGGLER, marks=pytest.mark.extended, id="local_sgd"),
        pytest.param(RankedMethod.of("local_sgd:period=4,delay=2"), SLOW, marks=pytest.mark.slow, id="delay"),
        pytest.param(RankedMethod.of("dpsgd:period=4"), STRAGGLER, marks=pytest.mark.slow, id="dpsgd"),
        pytest.param(RankedMethod.of("powersgd:rank=4"), FAST, marks=pytest.mark.slow, id="powersgd"),
        pytest.param(RankedMethod.of("async_sgd"), STRAGGLER, marks=pytest.mark.slow, id="async_sgd"),
    ],
)
def test_times_equal_those_of_compare(method, network, runs, monkeypatch):
    monkeypatch.setattr(training, "SEEDS", SEEDS[:1])
    found = CellTrainer(method, DIGITS, network, runs, {}).train_seeds(Setting(method.space, DIGITS.batch, 2))
    comparison = gt.compare(
        task=DIGITS.task,
        cluster=network.cluster,
        workers=DIGITS.workers,
        strategies=[method.space],
        batch=DIGITS.batch,
        lr_scales=[2],
        seeds=SEEDS[:1],
        target_metric=DIGITS.target,
        one_worker_budget=0,
        steps=DIGITS.max_steps,
        jobs=1,
    )
    (result,) = [result for result in comparison.results if result.setup.lr_scale == 2]
    assert found.mean == pytest.approx(result.timing.time_to_target, rel=0.02)


@pytest.mark.extended
def test_a_training_that_was_cut_short_is_repeated_only_for_a_longer_limit(runs, monkeypatch):
    trainer = CellTrainer(TUNED_DDP, DIGITS, FAST, runs, {})
    setting = Setting("ddp", DIGITS.batch)
    assert trainer.score(setting, 1e-9).time_to_target is None
    seconds = trainer.score(setting, math.inf).time_to_target
    assert seconds is not None
    monkeypatch.delattr(training, "execute_run")
    assert trainer.score(setting, seconds).time_to_target == seconds


@pytest.mark.extended
def test_exact_methods_share_recorded_steps(empty_records, runs):
    """These steps are made up, as another processor's would differ from ours."""
    cell = Measurement(batch=DIGITS.batch, exact_steps=[100, 200, 300])
    save_row(TUNED_DDP, DIGITS, Row(fingerprint=update.row_fingerprint(TUNED_DDP, DIGITS), cells={SLOW.name: cell}))
    update_cell(DEFAULT_DDP, DIGITS, FAST, runs)
    first, *others = load_row(DEFAULT_DDP, DIGITS).cells[FAST.name].times
    assert others == pytest.approx([2 * first, 3 * first])


@pytest.mark.slow
def test_no_learning_rate_or_period_next_to_the_tuned_one_is_faster(runs):
    trainer = CellTrainer(LOCAL_SGD, DIGITS, SLOW, runs, {})
    found = trainer.measure(Measurement())
    best = Setting(found.strategy, found.batch, found.lr_scale)
    seconds = trainer.score(best, math.inf).time_to_target
    others = [replace(best, strategy=strategy) for strategy in LOCAL_SGD.neighbors(best.strategy)]
    others += [replace(best, lr_scale=factor * best.lr_scale) for factor in (0.5, 2)]
    for other in filter(trainer._is_valid, others):
        is_slower = MIN_GAIN * (trainer.score(other, math.inf).time_to_target or math.inf) >= seconds
        assert is_slower or not trainer.train_seeds(other).times


@pytest.mark.extended
def test_auto_gives_a_straggler_a_smaller_share():
    (by_speed,) = [method for method in BOARD.trained if method.batch_split == "speed"]
    auto, baseline = (_first_steps(method, DIGITS, STRAGGLER).timing.step_time for method in (AUTO, by_speed))
    assert auto < 1.1 * baseline


@pytest.mark.extended
@pytest.mark.parametrize("name", [matrix_case(job.name, in_ci=job is VGG) for job in PREDICTED_JOBS])
def test_exact_auto_is_close_to_the_best_method(name):
    (job,) = [job for job in PREDICTED_JOBS if job.name == name]
    (network,) = [network for network in job.networks if network.name == "10 Gbit/s"]
    rivals = [method for method in BOARD.methods(job) if method.name != "switchml"]  # it needs a switch that can sum
    best = min(BOARD.measurement(method, job, network).mean for method in rivals)
    (auto,) = gt.predict(
        job.workload, strategies=["auto:exact=true"], cluster=network.cluster, workers=job.workers, batch=job.batch
    )
    assert auto.step_time <= 1.25 * best < math.inf


@pytest.mark.parametrize("method", BOARD.predicted, ids=lambda method: method.name)
def test_predicted_methods_are_exact_and_use_the_backends_collectives(method):
    own_algorithms = {"ring", "hierarchical", "halving_doubling", "recursive_doubling", "tree"}
    for job in PREDICTED_JOBS:
        for cell in load_row(method, job).cells.values():
            if cell.seconds:
                strategy = parse(cell.strategy)
                assert strategy.effect == "exact"
                assert getattr(strategy, "exchange", None) not in own_algorithms
                assert getattr(strategy, "collectives", "flat") == "flat"


@pytest.mark.extended
@pytest.mark.parametrize("name", ["ddp", "ddp by speed", "parameter_server", "stanza"])
def test_recorded_predictions_equal_those_of_predict(name):
    (method,) = [method for method in BOARD.predicted if method.name == name]
    for network in VGG.networks:
        recorded = BOARD.measurement(method, VGG, network)
        (prediction,) = gt.predict(
            workload=VGG.workload,
            cluster=network.cluster,
            workers=VGG.workers,
            batch=VGG.batch,
            batch_split=method.batch_split,
            strategies=[recorded.strategy],
        )
        assert prediction.step_time == pytest.approx(recorded.mean)


def recorded_cells():
    """Yield each cell that has run. CI checks one trained job, and one network of one predicted job."""
    for job in JOBS:
        for method in BOARD.methods(job):
            for network in job.networks:
                if BOARD.measurement(method, job, network).has_run:
                    is_cheap = method.name != "spp"  # its search for VGG's plan takes longer than all other cells
                    is_in_ci = job == CNN or (job == VGG and network == VGG.networks[1] and is_cheap)
                    mark = pytest.mark.extended if is_in_ci else pytest.mark.slow
                    yield pytest.param(method, job, network, marks=mark, id=f"{method.name}-{job.name}-{network.name}")
                    if job in TRAINED_JOBS:  # Its cells share a fingerprint.
                        break


@pytest.mark.parametrize(("method", "job", "network"), list(recorded_cells()))
def test_record_is_current(method, job, network):
    assert what_changed(method, job, network) == [], "run `make leaderboard`"
