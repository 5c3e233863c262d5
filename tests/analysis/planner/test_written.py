"""A plan in three languages reads back to the same strategy."""

import dataclasses
import runpy
import shlex
import tomllib

import pytest

import geartrain as gt
from geartrain.analysis.planner.ask import Candidate, Plan
from geartrain.analysis.planner.written import Names, as_command, as_json, as_python, as_toml
from geartrain.analysis.predict.closed import predict
from geartrain.models.tasks.digits import Digits
from geartrain.models.tracing.tracer import task_workload
from geartrain.perf.compute.compute import Roofline
from geartrain.strategies import from_table, parse
from tests.analysis.planner import made

NAMES = Names(kind="workload", subject="resnet18", cluster="ethernet-10g")
DIGITS = Names(kind="task", subject="digits", cluster="ethernet-10g")
STRATEGIES = [
    "synchronous",
    "synchronous:overlap=false,bucket_size=none",
    "dear:bucket_size=50MiB,exchange=ring",
    "parameter_server:servers=3,placement=colocated,overlap=true",
    "top_k:density=0.001",
    "mg_wfbp",
]


def plan_of(text, **changes):
    asked = made.ask(**changes)
    closed = predict(asked.question(parse(text), 4, 8))
    return Plan(ask=asked, best=Candidate(closed=closed), why=("slow: slower",))


@pytest.mark.parametrize("text", STRATEGIES)
def test_all_three_read_back(text, tmp_path):
    plan = plan_of(text)
    words = shlex.split(as_command(plan, NAMES))
    assert words[:2] == ["geartrain", "compare"]
    given = dict(zip(words[2::2], words[3::2], strict=True))
    assert parse(given.pop("--strategies")) == plan.best.strategy
    assert given == {"--workload": "resnet18", "--cluster": "ethernet-10g", "--ranks": "4", "--batch": "8"}

    table = tomllib.loads(as_toml(plan, NAMES))
    assert from_table(table.pop("strategy")) == plan.best.strategy
    assert table == {"workload": "resnet18", "cluster": "ethernet-10g", "ranks": 4, "batch": 8}
    (tmp_path / "plan.toml").write_text(as_toml(plan, NAMES))
    assert parse(str(tmp_path / "plan.toml")) == plan.best.strategy

    assert as_json(plan, NAMES)["strategy"] == text
    run = program(plan, DIGITS, tmp_path)["run"]
    assert run == gt.Run(task="digits", strategy=plan.best.strategy, workers=4, batch=8, engine="real")


def program(plan, names, folder):
    """What the program defines."""
    (folder / "plan.py").write_text(as_python(plan, names))
    return runpy.run_path(str(folder / "plan.py"))


def test_of_a_workload_the_program_predicts(tmp_path, capsys):
    plan = plan_of("dear:bucket_size=50MiB", model=Roofline(0.5))
    question = program(plan, NAMES, tmp_path)["run"].question()
    assert (question.strategy, question.ranks, question.batch) == (plan.best.strategy, 4, 8)
    assert (question.workload.name, question.cluster.name) == ("resnet18", "ethernet-10g")
    assert question.model == Roofline(0.5)
    runpy.run_path(str(tmp_path / "plan.py"), run_name="__main__")
    assert "analytical model, compute model: roofline:efficiency=0.5" in capsys.readouterr().out


def test_a_pipeline_is_written_with_all_that_was_decided(tmp_path):
    asked = made.ask(workload=task_workload(Digits()))
    plan = Plan(ask=asked, best=Candidate(closed=predict(asked.question(parse("spp:pp=2"), 2, 8))))
    run = program(plan, DIGITS, tmp_path)["run"]
    assert run.strategy.plan is not None and run.strategy.order is not None
    simulated = dataclasses.replace(run, engine="simulated", cluster="ethernet-10g", compute="roofline")
    assert simulated.train(steps=2).results[0].steps == 2


def test_what_differs_from_defaults_stands_in_them():
    plan = plan_of("dear", model=Roofline(0.5))
    assert as_command(plan, NAMES).endswith("--strategies dear --compute roofline:efficiency=0.5")
    assert "strategy=gt.DeAR()," in as_python(plan, NAMES)
    assert "compute='roofline:efficiency=0.5'," in as_python(plan, NAMES)
    by_speed = dataclasses.replace(NAMES, shares="speed")
    assert "--batch-split speed" in as_command(plan, by_speed) and 'batch_split = "speed"' in as_toml(plan, by_speed)
    assert "batch=8,\n    batch_split='speed',\n" in as_python(plan, by_speed)


def test_checkpointing_is_a_setting_of_the_workload():
    assert NAMES.chosen("blocks") == "resnet18:activation_checkpoint=blocks"
    other = Names(kind="workload", subject="gpt2-xl:dtype=bf16", cluster="dgx-a100")
    assert other.chosen("0-3+7") == "gpt2-xl:dtype=bf16,activation_checkpoint=0-3+7"
    assert (
        Names(kind="workload", subject="a/b.py:make", cluster="").chosen("all")
        == "a/b.py:make:activation_checkpoint=all"
    )
