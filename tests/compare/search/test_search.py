"""Whole searches, on a regression that two workers learn in a few dozen steps."""

import json
import math
import shutil
import tomllib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch

import geartrain as gt
from geartrain.cli.main import main
from geartrain.cli.search import DEFAULT_FOLDER
from geartrain.common.errors import ConfigurationError, RunError
from geartrain.compare.search import exact, finalists
from geartrain.compare.search.budget import Budget
from geartrain.compare.search.candidate import Candidate, Curve, QualityMetric
from geartrain.compare.search.folder import SearchFolder
from geartrain.compare.search.space import StepPredictor, list_families
from geartrain.compare.search.trainings import Trainings
from geartrain.strategies import parse

JOB_FILE = """
import os
from dataclasses import dataclass

import torch

import geartrain as gt

inputs = torch.randn(512, 64, generator=torch.Generator().manual_seed(0)) * torch.logspace(-1, 0, 64)
targets = inputs.flip(1)
task = gt.Task(
    model=lambda: torch.nn.Linear(64, 64),
    train_data=torch.utils.data.TensorDataset(inputs[64:], targets[64:]),
    eval_data=torch.utils.data.TensorDataset(inputs[:64], targets[:64]),
    loss=lambda model, batch: (model(batch[0]) - batch[1]).square().mean(),
    optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=4.0),
)


@dataclass(frozen=True, kw_only=True)
class Mine(gt.LocalSGD):
    name = "mine"


@gt.describes(Mine)
class MineSearchSpace(gt.SearchSpace):
    options = {"period": (2, 3)}


@dataclass(frozen=True, kw_only=True)
class Fragile(Mine):
    name = "fragile"

    def bind(self, ctx, task):
        if not os.path.exists("repaired"):
            raise OSError("the disk is full")
        return super().bind(ctx, task)
"""
CLUSTER_FILE = """
name = "slow"
source = "chosen"
topology = { kind = "star", link = { bandwidth = "2 Mbit/s", latency = "50 us" } }

[[nodes]]
count = 2
device = { name = "slow", flops = { fp32 = "5 MFLOP/s" }, memory = "1 GB", memory_bandwidth = "9 GB/s", source = "-" }
"""
TARGET = 0.004
JOB = {"task": "job.py:task", "cluster": "slow.toml", "workers": 2, "batch": 64, "target_loss": TARGET, "jobs": 1}
SMALL = {**JOB, "strategies": "job.py:Mine", "seeds": 1}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("search")
    (path / "job.py").write_text(JOB_FILE)
    (path / "slow.toml").write_text(CLUSTER_FILE)
    return path


@pytest.fixture(autouse=True)
def in_folder(folder, monkeypatch):
    monkeypatch.chdir(folder)


@pytest.fixture(scope="module")
def found(folder):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        return gt.search(**SMALL, out="whole")


def exit_code(*args):
    with pytest.raises(SystemExit) as system_exit:
        main(args)
    return system_exit.value.code or 0


def test_presets_race_without_the_values_that_they_inherit():
    families = {family.start.name: family for family in list_families(gt.Run(task="digits", workers=1).task, None)}
    assert set(families["local_sgd"].learning_options) == {"period", "codec", "delay"}
    assert set(families["ddp"].timing_options) == {"bucket_size", "exchange"}
    assert not families["fedavg"].learning_options
    assert "single" not in families


def test_measured_compute_corrects_the_predictions_of_other_strategies():
    run = gt.Run(task=JOB["task"], cluster=JOB["cluster"], workers=2, batch=64)
    predict = StepPredictor(run.to_spec())
    local = parse("local_sgd")
    before = predict(local, 2, 64)
    predict.calibrate(Candidate(strategy=run.strategy, workers=2, batch=64), run.predict().compute + 1)
    assert predict(local, 2, 64) == pytest.approx(before + 1)
    assert predict(local, 2, 32) < before


def test_measured_compute_does_not_correct_a_straggler_away(tmp_path):
    """The straggler's first update is long, since Adam allocates its state. So a worker that waits takes longest."""
    cluster = tmp_path / "straggler.toml"
    cluster.write_text(CLUSTER_FILE + "[[overrides.nodes]]\nnode = 1\nspeed = 0.25\n")
    inputs = torch.ones(64, 64)
    task = gt.Task(
        model=lambda: torch.nn.Linear(64, 64),
        train_data=torch.utils.data.TensorDataset(inputs),
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.Adam(model.parameters()),
    )
    job = {"task": task, "cluster": str(cluster), "workers": 2, "batch": 64, "compute": "constant:10 ms"}
    (result,) = gt.compare(**job, strategies="ddp", steps=4, jobs=1).results
    assert result.timing.max_compute == result.timing.compute
    assert result.timing.compute == pytest.approx(result.timing.step_time, rel=0.1)
    assert result.timing.analytical_step_time == pytest.approx(result.timing.step_time, rel=0.1)

    run = gt.Run(**job)
    predict = StepPredictor(run.to_spec())
    curve = Curve.of(result, QualityMetric(name="loss", sign=-1, untrained=1.0, is_loss=True), is_timed=True)
    predict.calibrate(Candidate(strategy=run.strategy, workers=2, batch=64), curve.compute)
    assert predict(run.strategy, 2, 64) == pytest.approx(result.timing.step_time, rel=0.1)


def test_an_option_that_the_user_sets_stays():
    (family,) = list_families(gt.Run(task="digits", workers=1).task, [parse("local_sgd:codec=int8")])
    assert {variant.codec for variant in family.variants().values()} == {"int8"}
    assert {variant.period for variant in family.variants().values()} >= {2, 4, 8}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"workers": 1}, "workers"),
        ({"cluster": "ethernet-1g,ethernet-10g"}, "one cluster"),
        ({"resume": True}, "folder"),
        ({"budget": "soon"}, "budget"),
        ({"target_loss": 100.0}, "untrained"),
    ],
)
def test_invalid_arguments_are_refused_before_training(change, message):
    with pytest.raises(ConfigurationError, match=message):
        gt.search(**{**JOB, **change})


@pytest.mark.extended
def test_a_continued_candidate_learns_like_one_that_was_never_stopped(found, folder):
    stretches = json.loads((folder / "whole/search.json").read_text())["stretches"]
    continued = [each for each in found.curves if each.strategy.name == "mine" and len(stretches[str(each)]) > 1]
    candidate = max(continued, key=lambda each: found.curves[each].steps)
    last = found.curves[candidate].evaluations[-1]
    (plain,) = gt.compare(
        task=gt.Run(task=JOB["task"], workers=1).task.with_lr_scale(candidate.lr_scale),
        strategies=[candidate.strategy],
        cluster=JOB["cluster"],
        workers=2,
        batch=64,
        steps=last.steps,
        jobs=1,
    ).results
    assert last.value == pytest.approx(plain.quality.metrics["loss"], rel=1e-5)
    assert last.seconds == pytest.approx(plain.timing.training_time, rel=0.02)


@pytest.mark.extended
def test_finalists_meet_tuned_baselines_on_a_new_seed(found, folder):
    rows = {row["strategy"].partition(":")[0]: row for row in found.records()}
    assert set(rows) == {"mine", "ddp", "single"}
    assert {run.setup.seed for run in found.comparison.results} == {1}
    assert rows["mine"]["time_to_target_mean"] < rows["ddp"]["time_to_target_mean"]
    assert rows["ddp"]["lr_scale"] > 1
    leader = found.finalists.raced[0].candidate
    assert all(replace(leader, lr_scale=factor * leader.lr_scale) in found.curves for factor in (0.5, 2))
    assert not (folder / "whole/race").exists()


@pytest.mark.extended
def test_the_winner_is_compared_with_one_worker_and_with_ddp(found):
    seconds = {row["strategy"]: row["time_to_target_mean"] for row in found.records()}
    fastest = min(seconds.values())
    expected = {"one worker": seconds["single"] / fastest, "ddp": seconds["ddp"] / fastest}
    assert found.as_json()["speedups"] == pytest.approx(expected)


@pytest.mark.extended
def test_the_config_trains_the_winner_to_the_target(found):
    config = tomllib.loads(found.config_file.read_text())
    assert (config["batch"], config["lr_scale"]) == (found.winner.batch, found.winner.lr_scale)
    assert config["steps"] % int(config["strategy"].rpartition("period=")[2]) == 0
    assert config["out"] == "whole/trained"  # without which the command refuses to train
    model = gt.train(**config, engine="simulated", cluster="ethernet-10g", seed=1).model
    inputs = torch.randn(256, 64) * torch.logspace(-1, 0, 64)
    assert (model(inputs) - inputs.flip(1)).square().mean() < 1.5 * TARGET


@pytest.mark.extended
def test_the_config_gives_each_node_its_workers_and_keeps_the_batch_global(found):
    assert found.config().split()[-2:] == ["--workers", "1"]


def test_an_interrupted_search_resumes_to_the_same_result_without_training_twice(found):
    finished = []

    def record(update):
        if update.done > len(finished):
            finished.append(update.text)

    def interrupt(update):
        record(update)
        if len(finished) == 9:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt, match="resume"):
        gt.search(**SMALL, out="broken", progress=interrupt)
    before = set(finished)
    finished.clear()
    with ThreadPoolExecutor(1) as executor:
        resumed = gt.search(**{**SMALL, "jobs": None}, out="broken", resume=True, executor=executor, progress=record)
    assert resumed.records() == found.records()
    assert list(map(str, resumed.curves)) == list(map(str, found.curves))
    assert len(before & set(finished)) <= 1  # the one that was interrupted before it could be saved


def test_a_search_resumes_in_a_copy_of_its_project_but_not_with_changed_code(found, folder, tmp_path, monkeypatch):
    shutil.copytree(folder, tmp_path / "moved")
    arguments = {**SMALL, "task": f"{tmp_path}/moved/job.py:task", "out": "whole", "resume": True}
    monkeypatch.chdir(tmp_path / "moved")
    monkeypatch.setattr(SearchFolder, "add_stretch", lambda *args: pytest.fail("it trains again"))
    assert gt.search(**arguments).records() == found.records()

    (tmp_path / "moved" / "job.py").write_text(JOB_FILE.replace("lr=4.0", "lr=2.0"))
    with pytest.raises(ConfigurationError, match=r"job\.py"):
        gt.search(**arguments)


def test_after_ctrl_c_the_command_says_how_to_resume(monkeypatch, capsys):
    def interrupt(*args):
        raise KeyboardInterrupt

    monkeypatch.setattr(Trainings, "train", interrupt)
    command = ["compare", "--search", "--task", "job.py:task", "--cluster", "slow.toml", "--workers", "2"]
    for extra in ([], ["--resume", "runs/search"]):
        assert exit_code(*command, *extra) == 130
        assert f"--resume {DEFAULT_FOLDER}" in capsys.readouterr().err


@pytest.mark.extended
def test_a_tiny_budget_still_races_and_a_failure_is_reported_and_tried_again(folder):
    arguments = {**SMALL, "strategies": "job.py:Fragile", "batch": None, "budget": 0.1, "out": "fragile"}
    failed = gt.search(**arguments)
    assert failed.finalists.skipped_batches == [32, 128]
    assert any("disk is full" in warning for warning in failed.warnings())
    (folder / "repaired").touch()
    resumed = gt.search(**arguments, resume=True)
    errors = [curve.error for each, curve in resumed.curves.items() if each.strategy.name == "fragile"]
    assert set(errors) == {None}


@pytest.mark.extended
def test_a_large_batch_for_ddp_does_not_enlarge_the_budget(monkeypatch):
    monkeypatch.setattr(Budget, "work", lambda self, candidate, steps, num_evaluations: candidate.batch * steps)
    monkeypatch.setattr(exact, "MAX_BATCH_DOUBLINGS", 1)
    units = []

    def skip_race(trainings, *args):
        units.append(trainings.budget.training)
        return [], 0

    monkeypatch.setattr(finalists, "_race_shortlist", skip_race)
    ddp = gt.search(**{**SMALL, "batch": None}, compute="constant:1 us", lr_scales=[8]).finalists.ddp
    assert ddp.candidate.batch == 128
    assert units[0] < 128 * ddp.steps


@pytest.mark.slow
def test_the_target_that_it_chooses_can_be_reached_with_dropout_and_no_further_steps():
    inputs = torch.randn(512, 64, generator=torch.Generator().manual_seed(0))
    noisy = gt.Task(
        model=lambda: torch.nn.Sequential(torch.nn.Dropout(0.5), torch.nn.Linear(64, 64)),
        train_data=torch.utils.data.TensorDataset(inputs[64:]),
        eval_data=torch.utils.data.TensorDataset(inputs[:64]),
        loss=lambda model, batch: (model(batch[0]) - batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=4.0),
        lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: float(step < 20)),
    )
    result = gt.search(**{**SMALL, "task": noisy, "target_loss": None, "strategies": "ddp"}, steps=20, lr_scales=[1])
    learner, chooser = list(result.curves.values())[:2]
    assert learner.evaluations[0].value == chooser.evaluations[0].value
    assert learner.steps_to_target <= 20


@pytest.mark.slow
def test_the_command_resumes_from_the_folder_alone_and_refuses_another_job(found, capsys):
    assert exit_code("compare", "--resume", "whole", "--trust", "--json") == 0
    assert json.loads(capsys.readouterr().out)["winner"] == found.train_options()
    assert (found.out / "race.svg").exists()
    with pytest.raises(ConfigurationError, match="target_loss"):
        gt.search(**{**SMALL, "target_loss": 0.003}, out="whole", resume=True)
    assert exit_code("compare", "--resume", "whole", "--trust", "--keep-models") == 2


@pytest.mark.slow
def test_without_a_target_it_takes_what_ddp_reaches():
    result = gt.search(**{**JOB, "target_loss": None, "batch": None}, steps=30, seeds=1, evaluate_every=5)
    ddp = gt.train(JOB["task"], workers=2, steps=30, engine="simulated", cluster=JOB["cluster"])
    assert ddp.quality.metrics["loss"] <= result.target <= 1.02 * ddp.quality.metrics["loss"]
    assert result.winner is not None


@pytest.mark.slow
def test_a_target_out_of_reach_is_an_error_and_more_steps_continue():
    with pytest.raises(RunError, match="did not reach"):
        gt.search(**SMALL, steps=3, out="short")
    assert gt.search(**SMALL, steps=100, out="short", resume=True).winner is not None


def test_the_steps_of_a_task_with_sparse_adam_can_be_predicted():
    task = gt.Task(
        model=lambda: torch.nn.Embedding(10, 4, sparse=True),
        train_data=torch.utils.data.TensorDataset(torch.arange(256) % 10),
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.SparseAdam(list(model.parameters())),
    )
    predict = StepPredictor(gt.Run(task=task, cluster="slow.toml", workers=2).to_spec())
    assert math.isfinite(predict(parse("ddp"), 2, 64))
    assert math.isinf(predict(parse("top_k"), 2, 64))  # it would be refused, and must not take a place in the race
