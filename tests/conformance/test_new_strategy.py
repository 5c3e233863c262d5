"""Tests that one file and one registry entry make a new strategy available everywhere."""

import json
import sys

import pytest

from geartrain.cli.main import main
from geartrain.strategies import STRATEGY_REGISTRY
from tests import strategy_docs
from tests.conformance import test_conformance as suite
from tests.conformance import test_resume
from tests.conformance.gathered import STRATEGY_SOURCE


@pytest.fixture(autouse=True)
def method(monkeypatch, tmp_path):
    """Make the strategy's module importable and register it."""
    (tmp_path / "gathered.py").write_text(STRATEGY_SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(STRATEGY_REGISTRY.builtin, "gathered", "gathered:Gathered")
    monkeypatch.setattr(STRATEGY_REGISTRY, "_imported", {})
    yield
    sys.modules.pop("gathered", None)


def test_new_strategy_passes_conformance_checks(tmp_path):
    assert suite.variants_for_check("several_workers", 3)[-1] == "gathered"
    suite.test_three_ranks_agree_with_one_process("gathered:backwards=true")
    suite.test_unused_frozen_and_tied_parameters("gathered", 3)
    suite.test_nonfinite_loss_stops_all_workers_in_same_step("gathered")
    test_resume.test_resumed_run_matches_uninterrupted("gathered", tmp_path)
    test_resume.test_exact_strategy_keeps_losses_after_resize("gathered", tmp_path)


@pytest.fixture
def run(capsys):
    def call(command, *words):
        with pytest.raises(SystemExit) as caught:
            main([*command.split(), *map(str, words)])
        assert caught.value.code == 0
        return capsys.readouterr().out

    return call


@pytest.mark.extended
def test_new_strategy_appears_in_compare_and_report(run, tmp_path):
    command = "compare --task digits --strategies ddp,gathered --cluster ethernet-1g --workers 2 --steps 2 --json"
    plain, gathered = json.loads(run(command, "--out", tmp_path / "run"))["runs"]
    assert gathered["final_loss"] == plain["final_loss"]
    assert gathered["analytical_step_time"] is None
    run("report", tmp_path / "run")
    assert "gathered" in (tmp_path / "run" / "report.html").read_text()


@pytest.mark.slow
def test_new_strategy_is_simulated_by_predict(run):
    arguments = "--task digits --strategies ddp,gathered --cluster ethernet-1g --workers 4 --json"
    plain, gathered = json.loads(run("predict " + arguments))["predictions"]
    assert (plain["estimator"], gathered["estimator"]) == ("analytical model", "simulated")
    assert gathered["bytes_sent_per_rank"] == pytest.approx(2 * plain["bytes_sent_per_rank"], rel=1e-6)
    assert gathered["step_time"] > plain["step_time"]


def test_new_strategy_appears_in_generated_docs():
    pages = strategy_docs.regenerate_pages({"reference/strategies/index.md": "<!-- generated --><!-- end -->"})
    assert "(gathered.md)" in pages["reference/strategies/index.md"]
    assert "**`backwards`** (true or false; default `false`): add them up" in pages["reference/strategies/gathered.md"]
