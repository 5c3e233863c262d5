"""Checks what the text of a page says about its examples, after they have run."""

import json
import re
from pathlib import Path

import torch

import geartrain as gt
from tests.docs.pages import Example
from tests.docs.runner import DOES_NOT_FIT


def assert_written(*names):
    for name in names:
        assert Path(name).stat().st_size, name


def read_json(path):
    return json.loads(Path(path).read_text())


def printed_values(runner, script, label):
    """Return the number after `label` in the output of each command that runs `script`."""
    return [float(re.findall(rf"^{label} (\S+)$", output, re.MULTILINE)[-1]) for output in runner.outputs_of(script)]


def train_tutorial(runner):
    assert_written("runs/rings/model/model.safetensors", "accuracy.pdf", "runs/compare/report.html")
    assert read_json("runs/rings/run.json")["quality"]["metrics"]["accuracy"] > 0.9


def own_loop_guide(runner):
    runner.run(Example("command", "torchrun --nproc-per-node 2 resumable.py 4 runs/uninterrupted"))
    resumed = torch.load("runs/loop/model.pt")
    torch.testing.assert_close(resumed, torch.load("runs/uninterrupted/model.pt"), rtol=0, atol=0)


def bandwidth_guide(runner):
    assert_written("stanza.svg", "bandwidth.svg")


def train_guide(runner):
    assert runner.variables["history"][-1].step == runner.variables["result"].steps < 500
    assert_written("merged.pt", "runs/digits-best/best-model/model.safetensors")


def strategy_guide(runner):
    assert_written("runs/slowmo/report.html")
    parts = {"codec": "powers.py:PowersOfTwo", "aggregator": "trimmed.py:TrimmedMean"}
    strategy = gt.LocalSGD(period=1, outer_optimizer="cautious.py:CautiousMomentum", **parts)
    report = gt.check_strategies("digits", strategies=[strategy], steps=2)
    assert {outcome.check for outcome in report.outcomes if outcome.status == "passed"} >= {*parts, "outer_optimizer"}
    mistakes = {'"anchor", ': {"resume"}, " / self.ctx.num_workers": {"equivalence", "averaging"}}
    for index, (removed, checks) in enumerate(mistakes.items()):
        Path(f"broken_{index}.py").write_text(Path("slowmo.py").read_text().replace(removed, ""))
        report = gt.check_strategies("digits", strategies=[f"broken_{index}.py:SlowMo"])
        assert {outcome.check for outcome in report.outcomes if outcome.status == "differs"} == checks


def does_not_fit_guide(runner):
    # The runner has checked the exit codes, but a prediction that fails also exits with 1.
    for output in runner.outputs_of(DOES_NOT_FIT):
        assert output.startswith("Does not fit"), output
    assert runner.outputs_of("--strategies auto")[0].startswith("Probably fits")

    for folder in Path("runs").iterdir():
        results = list(folder.rglob("run.json"))
        assert results, folder
        for path in results:
            losses = list(read_json(path)["quality"]["losses"].values())
            assert sum(losses[-5:]) < sum(losses[:5]), path


def specialized_task_guide(runner):
    assert runner.variables["result"].quality.metrics["accuracy"] > 0.6


def lightning_guide(runner):
    assert min(printed_values(runner, "lightning_rings.py", "accuracy")) > 0.9


def hugging_face_guide(runner):
    assert max(printed_values(runner, "hugging_face_count.py", "loss")) < 1


CLAIMS = {
    "start/train.md": train_tutorial,
    "train/own-loop.md": own_loop_guide,
    "research/bandwidth.md": bandwidth_guide,
    "train/tasks.md": train_guide,
    "research/write-a-strategy.md": strategy_guide,
    "job/out-of-memory.md": does_not_fit_guide,
    "train/special-models.md": specialized_task_guide,
    "trainers/lightning.md": lightning_guide,
    "trainers/transformers.md": hugging_face_guide,
}
