"""The checkpoints that the job writes of a script which has none. A resumed script equals one that never stopped."""

import errno
import os
import sys
from collections import Counter
from contextlib import nullcontext, suppress

import pytest
import torch
from torch.nn.functional import dropout, mse_loss
from torch.optim.lr_scheduler import ExponentialLR, StepLR
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.attach.checkpoints import loop_state
from geartrain.attach.checkpoints import periodic as checkpoints
from geartrain.attach.checkpoints.optimizer_state import load_optimizer_state
from geartrain.attach.fixed_steps import FixedSteps
from geartrain.checkpoint import retry, script_runs
from geartrain.checkpoint.finished_runs import remove_listed_runs
from geartrain.common.errors import ConfigurationError, StrategyError, TaskError
from geartrain.common.torch_compat.process_group_registry import temporary_process_groups
from tests.trainer.example_loops import INPUTS, TARGETS, Shrinking, TwoPhases, Unattached, flat_weights, make_model

ROWS = 12
STEPS = 9


class Crash(Exception):
    pass


@pytest.fixture(autouse=True)
def new_script(tmp_path, monkeypatch):
    """Yield what the script would run at its exit."""
    at_exit = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["train.py"])
    monkeypatch.delattr(sys, "last_value", raising=False)
    monkeypatch.setattr(checkpoints, "_finished_jobs", Counter())
    monkeypatch.setattr(checkpoints, "atexit", type("Exit", (), {"register": lambda *call: at_exit.append(call)}))
    with temporary_process_groups():
        yield at_exit


def train(visit=lambda place, step: None, *, lr=0.1, is_plain=False, has_noise=False, batch_size=4, **options):
    """Three epochs of three steps, with a schedule for each place at which scripts have one."""
    model = make_model()
    optimizers = [torch.optim.SGD(model[0].parameters(), lr, 0.9), torch.optim.Adam(model[2].parameters(), lr / 10)]
    per_step = ExponentialLR(optimizers[0], 0.9)
    per_epoch = StepLR(optimizers[1], 1, 0.5)
    generator = torch.Generator().manual_seed(0)
    job = Unattached()
    if not is_plain:
        job = gt.attach(model, optimizers, strategy="ddp", schedulers=[per_step, per_epoch], **options)
    loader = job.shard(DataLoader(range(ROWS), batch_size, shuffle=True, generator=generator))
    steps = []
    with nullcontext() if is_plain else job:
        for _ in job.epochs(3):
            optimizers[0].param_groups[0]["momentum"] *= 0.8
            for rows in loader:
                steps.append(len(steps) + 1 if is_plain else job.step + 1)
                visit("before the update", steps[-1])
                model.zero_grad()
                mse_loss(dropout(model(INPUTS[rows]), 0.5, training=has_noise), TARGETS[rows]).backward()
                for optimizer in optimizers:
                    optimizer.step()
                if visit("after the update", steps[-1]) == "halve":
                    for group in [optimizer.param_groups[0] for optimizer in optimizers]:
                        group["lr"] /= 2
                per_step.step()
            visit("in the evaluation", steps[-1])
            per_epoch.step()
    return flat_weights(model), steps


def crash(place, step, **options):
    def visit(*point):
        if point == (place, step):
            raise Crash

    with pytest.raises(Crash):
        train(visit, **options)


def saved(folder):
    return sorted(path.parent.relative_to(folder).as_posix() for path in folder.rglob("checkpoint.json"))


@pytest.mark.parametrize(
    ("place", "step", "first_step"),
    [
        ("before the update", 4, 4),
        ("before the update", 5, 5),
        ("after the update", 3, 4),
        ("after the update", 5, 6),
        ("in the evaluation", 3, 4),
        ("in the evaluation", 6, 7),
    ],
)
def test_a_script_resumes_exactly_wherever_it_has_crashed(place, step, first_step):
    crash(place, step, checkpoint_dir="saved", has_noise=True)
    weights, steps = train(checkpoint_dir="saved", has_noise=True, resume=True)
    assert steps == list(range(first_step, STEPS + 1))
    torch.testing.assert_close(weights, train(is_plain=True, has_noise=True)[0], rtol=0, atol=0)


class SlowWeights(Shrinking):
    """Every fourth step, it goes back half the way, as Lookahead does. It keeps that in all the usual places."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.counts = {"steps": 0}
        self.base.state["whole model"] = {"rounds": 0, **dict.fromkeys(self.param_groups[0]["params"], 1)}
        self.moves = {}
        self.slow = [[each.detach().clone() for each in group["params"]] for group in self.param_groups]

    def state_dict(self):
        return {"fast_state": self.base.state_dict()}

    def train_on(self, compute_loss):
        super().train_on(compute_loss)
        self.counts["steps"] += 1
        if self.counts["steps"] % 4 == 0:
            shared = self.state["whole model"]
            shared["rounds"] += 1
            for parameter, slow in zip(self.param_groups[0]["params"], self.slow[0], strict=True):
                move = (parameter.data - slow + self.moves.get(parameter, 0)) / (
                    1 + self.state["whole model"]["rounds"]
                )
                self.moves[parameter] = move
                parameter.data.copy_(slow.add_(move))


class BorrowsGroups(SlowWeights):
    """Has no groups of its own, like Accelerate's wrapper, but keeps state."""

    optimizer = property(lambda self: self.base)
    param_groups = property(lambda self: self.base.param_groups, lambda self, groups: None)


@pytest.mark.parametrize("wrapper", [TwoPhases, Shrinking, SlowWeights, BorrowsGroups])
def test_a_script_with_an_optimizer_wrapper_resumes_exactly(wrapper):
    def train_wrapped(attach, crash_epoch=None, **options):
        model = make_model()
        optimizer = wrapper(model.parameters())
        job = attach(model, optimizer, **options)
        loader = job.shard(DataLoader(range(ROWS), 4))
        with job if options else nullcontext():
            for epoch in job.epochs(4):
                for rows in loader:
                    if epoch == crash_epoch:
                        raise Crash
                    optimizer.param_groups[0]["lr"] *= 0.9
                    optimizer.train_on(lambda rows=rows: mse_loss(model(INPUTS[rows]), TARGETS[rows]))
        return flat_weights(model)

    with pytest.raises(Crash):
        train_wrapped(gt.attach, 2, strategy="ddp", checkpoint_dir="saved")
    resumed = train_wrapped(gt.attach, 0, strategy="ddp", checkpoint_dir="saved", resume=True)
    torch.testing.assert_close(resumed, train_wrapped(Unattached), rtol=0, atol=0)


def test_an_older_checkpoint_with_only_the_base_of_a_wrapper_opens():
    model = make_model()
    saved, resumed = BorrowsGroups(model.parameters()), BorrowsGroups(model.parameters())
    del saved.base.state["whole model"]
    saved.train_on(lambda: mse_loss(model(INPUTS), TARGETS))
    load_optimizer_state(resumed, saved.base.state_dict())
    torch.testing.assert_close(resumed.base.state_dict()["state"], saved.base.state_dict()["state"])


def test_a_repeated_step_draws_the_same_noise():
    def draw_and_crash(crash_step):
        def visit(place, step):
            if place == "before the update":
                torch.rand(1)  # as a forward pass with dropout does
                if step == crash_step:
                    raise Crash

        return visit

    torch.manual_seed(0)
    expected, _ = train(draw_and_crash(None), has_noise=True, is_plain=True)
    torch.manual_seed(0)
    with pytest.raises(Crash):
        train(draw_and_crash(5), has_noise=True, checkpoint_dir="checkpoints")
    weights, _ = train(draw_and_crash(None), has_noise=True, checkpoint_dir="checkpoints", resume=True)
    torch.testing.assert_close(weights, expected, rtol=0, atol=0)


def test_a_resumed_script_has_its_new_learning_rate():
    crash("before the update", 5, checkpoint_every=100)
    expected, _ = train(lambda place, step: "halve" if step == 4 else None, is_plain=True)
    torch.testing.assert_close(train(lr=0.05, resume=True)[0], expected)


def test_a_new_start_neither_resumes_nor_changes_an_earlier_run(tmp_path, monkeypatch):
    parent = tmp_path / ".geartrain" / "train"
    crash("before the update", 8, checkpoint_every=2)
    crash("before the update", 2, checkpoint_every=2)
    assert saved(parent) == [f"run-1/step-0000000{step}" for step in (4, 6, 7)] + ["run-2/step-00000001"]

    monkeypatch.setenv("GEARTRAIN_RESUME", "1")
    crash("before the update", 3)
    assert saved(parent)[-1] == "run-2/step-00000002"
    monkeypatch.setenv("GEARTRAIN_RESUME", str(parent / "run-1"))
    assert train()[1] == [8, 9]


@pytest.mark.parametrize("ending", ["pass", "1 / 0", "sys.exit(1)", "raise SystemExit('cannot save')"])
def test_default_checkpoints_go_once_the_script_has_run_to_its_end(ending, new_script, tmp_path):
    train(checkpoint_every=4)
    script = {"sys": sys}
    with suppress(ZeroDivisionError, SystemExit):
        exec(f"frame = sys._getframe()\n{ending}", script)
    [(remove, run, _)] = new_script
    remove(run, script["frame"])
    assert (tmp_path / ".geartrain").exists() == (ending != "pass")
    assert ending == "pass" or saved(run)[-1] == "step-00000009"


def test_under_run_the_launcher_deletes_them(new_script, tmp_path, monkeypatch):
    monkeypatch.setenv("GEARTRAIN_END_FILE", str(tmp_path / "ended"))
    weights, _ = train(checkpoint_every=4)
    checkpoints._finished_jobs.clear()
    resumed, steps = train(resume=True)
    assert steps == [] and torch.equal(resumed, weights) and not new_script
    remove_listed_runs(tmp_path)
    assert not (tmp_path / ".geartrain").exists()


def test_the_second_job_of_a_script_does_not_resume_its_first():
    train(checkpoint_every=4, resume=True)
    assert train(checkpoint_every=4, resume=True)[1][0] == 1


def test_a_running_job_locks_its_folder(tmp_path):
    def start_again(place, step):
        if (place, step) == ("before the update", 1):
            with pytest.raises(TaskError):
                train(checkpoint_dir="saved", resume=True)
            train(checkpoint_dir="saved")

    train(start_again, checkpoint_dir="saved")
    assert saved(tmp_path / "saved") == ["run-1/step-00000009", "run-2/step-00000009"]


def test_a_checkpoint_on_a_full_disk_warns_and_is_retried(tmp_path, monkeypatch, caplog):
    write_state = script_runs.write_state

    def fail_once(folder, state):
        monkeypatch.setattr(script_runs, "write_state", write_state)
        write_state(folder, state)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(script_runs, "write_state", fail_once)
    monkeypatch.setattr(retry, "_FIRST_DELAY_SECONDS", 0.0)
    train(checkpoint_dir="saved", checkpoint_every=6)
    assert os.strerror(errno.ENOSPC) in caplog.text
    assert [path.name for path in sorted(tmp_path.glob("saved/run-1/step-*"))] == ["step-00000007", "step-00000009"]


def test_weights_with_nan_replace_no_checkpoint(tmp_path):
    train(lr=float("inf"), checkpoint_dir="saved", checkpoint_every=4)
    assert saved(tmp_path / "saved") == []


@pytest.mark.parametrize("has_same_base", [True, False])
def test_large_frozen_weights_are_checked_instead_of_saved(has_same_base, tmp_path, monkeypatch):
    def tune(base, steps):
        model = torch.nn.Linear(1000, 1)
        torch.nn.init.constant_(model.weight, base).requires_grad_(False)
        optimizer = torch.optim.SGD([model.bias], 0.1)
        with gt.attach(model, optimizer, strategy="ddp", checkpoint_dir="saved", resume=True) as job:
            for _ in job.steps(steps):
                model.bias.sum().backward()
                optimizer.step()

    monkeypatch.setattr(loop_state, "_MIN_OMITTED_BYTES", 4000)
    tune(1.0, 1)
    with nullcontext() if has_same_base else pytest.raises(ConfigurationError, match="weight"):
        tune(1.0 if has_same_base else 2.0, 2)
    assert len(saved(tmp_path / "saved")) == 1 + has_same_base


def test_another_batch_size_is_refused_and_loses_nothing(tmp_path):
    crash("before the update", 5, checkpoint_dir="saved")
    with pytest.raises(ConfigurationError, match="batch 4, here 6"):
        train(checkpoint_dir="saved", resume=True, batch_size=6)
    assert saved(tmp_path / "saved") == ["run-1/step-00000004"]


@pytest.mark.parametrize(
    "options",
    [{"checkpoint_every": -1}, {"checkpoint_every": "soon"}, {"checkpoint_dir": 3}, {"resume": "nowhere"}],
)
def test_invalid_arguments_are_refused(options):
    with pytest.raises(ConfigurationError):
        train(**options)


def test_an_optimizer_that_is_ahead_of_the_job_is_refused():
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters())
    model(INPUTS).sum().backward()
    optimizer.step()
    with pytest.raises(StrategyError, match="1 step"), gt.attach(model, optimizer, strategy="ddp") as job:
        next(job.steps(5))
    with gt.attach(model, optimizer, strategy="ddp") as job:
        assert next(job.steps(1, 5)) == 1


def test_a_script_that_has_stopped_early_trains_no_further(tmp_path, monkeypatch):
    def fit(**options):
        checkpoints._finished_jobs.clear()
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with gt.attach(model, optimizer, strategy="ddp", checkpoint_every=100, **options) as job:
            for count, _ in enumerate(job.steps(10)):
                model(INPUTS).sum().backward()
                optimizer.step()
                if count == 2:
                    break
        return job.step

    monkeypatch.setattr(FixedSteps, "is_complete", True)  # as on a main node
    assert (fit(), fit(resume=True)) == (3, 3)
    next(tmp_path.rglob("stopped-early-*")).unlink()
    assert fit(resume=True) == 6


def test_only_written_checkpoints_are_announced(monkeypatch):
    steps = []
    monkeypatch.setattr(FixedSteps, "note_checkpoint", lambda self, step: steps.append(step))
    train(lr=float("inf"), checkpoint_dir="saved", checkpoint_every=4)
    train(checkpoint_dir="saved", checkpoint_every=4)
    assert steps == [4, 8, 9]
