"""A method is one file and one line of the table: this adds one, and looks at all that has to know of it."""

import json
import sys

import pytest

from geartrain import strategies
from geartrain.analysis.planner import space
from geartrain.analysis.planner.search import plan
from geartrain.cli import main
from tests import method_pages
from tests.analysis.planner import made
from tests.conformance import test_conformance as suite
from tests.conformance import test_resume

METHOD = '''
"""Gathered: every worker gets the gradients of all."""

from dataclasses import dataclass

import torch.distributed as dist

from geartrain.training.authoring import BucketExchange, Needs, Paper, Strategy, exchanged


@dataclass(frozen=True, kw_only=True)
class Gathered(Strategy):
    """Every worker gets the gradients of all, and adds them up.

    Args:
        backwards: add them up from the last worker to the first.

    Costs (W - 1) M bytes per worker and step.

    Use it for two workers.
    """

    name = "gathered"
    paper = Paper(title="None", authors="a test", year=2026, where="this file")
    needs = Needs(attachable=True)
    on_resize = "equal"

    backwards: bool = False

    def attach(self, ctx, loop):
        return exchanged(ctx, loop, lambda layouts: Gathering(self, ctx), bucket_size=None, overlap=False)


class Gathering(BucketExchange):
    def __init__(self, strategy, ctx):
        self.strategy, self.ctx = strategy, ctx

    def start(self, flat):
        found = [flat.new_empty(flat.shape) for _ in range(self.ctx.num_workers)]
        dist.all_gather(found, flat, group=self.ctx.workers)
        flat.zero_()
        for gradient in reversed(found) if self.strategy.backwards else found:
            flat.add_(gradient)
'''


@pytest.fixture(autouse=True)
def method(monkeypatch, tmp_path):
    """The file among the others, and the line in the table."""
    (tmp_path / "gathered.py").write_text(METHOD)
    monkeypatch.setattr(strategies, "__path__", [*strategies.__path__, str(tmp_path)])
    monkeypatch.setitem(strategies.TABLE.own, "gathered", strategies.entry("gathered", "an all-gather of gradients"))
    yield
    sys.modules.pop("geartrain.strategies.gathered")


def test_the_suite_holds_it_to_its_word(tmp_path):
    assert suite.variants("several_workers", 3)[-1] == "gathered"
    suite.test_three_ranks_agree_with_one_process("gathered:backwards=true")
    suite.test_unused_frozen_and_tied_parameters("gathered", 3)
    suite.test_a_loss_that_is_not_finite_stops_everybody_in_the_same_step("gathered")
    test_resume.test_the_resumed_history_is_the_uninterrupted_one("gathered", tmp_path)
    test_resume.test_another_number_of_workers_goes_on_with_the_same_model("gathered", tmp_path)


@pytest.fixture
def run(capsys):
    def call(command, *words):
        with pytest.raises(SystemExit) as caught:
            main([*command.split(), *map(str, words)])
        assert caught.value.code == 0
        return capsys.readouterr().out

    return call


def test_it_is_compared_and_reported(run, tmp_path):
    command = "compare --task digits --strategies synchronous,gathered --cluster ethernet-1g --ranks 2 --steps 2 --json"
    plain, gathered = json.loads(run(command, "--out", tmp_path / "run"))
    assert gathered["final_loss"] == plain["final_loss"]
    assert gathered["analytical_step_time"] is None
    run("report", tmp_path / "run")
    assert "gathered" in (tmp_path / "run" / "report.html").read_text()


def test_its_steps_are_predicted_by_simulation_and_planned(run):
    asked = "--task digits --strategies synchronous,gathered --cluster ethernet-10g --ranks 4 --json"
    plain, gathered = json.loads(run("predict " + asked))["predictions"]
    assert (plain["estimator"], gathered["estimator"]) == ("analytical model", "simulated")
    assert gathered["bytes_sent_per_rank"] == pytest.approx(2 * plain["bytes_sent_per_rank"], rel=1e-6)
    assert gathered["step_time"] > plain["step_time"]
    found = plan(made.ask(batch=8))
    assert "gathered" in space.competing()
    assert "gathered" in [one.strategy.name for one in (found.best, *found.runners_up)]


def test_the_pages_tell_of_it():
    page = method_pages.renewed("<!-- effects --><!-- end -->\n<!-- more -->")
    assert "`spp`, `gathered` |" in page
    assert "## `gathered`" in page and "| `backwards` | true or false (false) | add them up from the last" in page
