"""Tests of `geartrain strategies NAME`."""

import json
from dataclasses import fields

import pytest

from geartrain.cli.main import main
from geartrain.cli.show_strategy import REQUIREMENT_DESCRIPTIONS, describe_strategy
from geartrain.strategies import STRATEGY_REGISTRY
from geartrain.training.core.strategy import Requirements
from tests.printed_text import unwrapped


def run(words, code=0):
    with pytest.raises(SystemExit) as left:
        main(words)
    assert left.value.code == code


@pytest.mark.parametrize("name", STRATEGY_REGISTRY)
def test_every_strategy_documents_rule_cost_use_and_options(name):
    told = describe_strategy(STRATEGY_REGISTRY[name].kind())
    for key in ("summary", "paper", "rule", "cost", "when to use"):
        assert told[key], f"the docstring of {name} lacks: {key}"
    unexplained = [setting for setting, words in told["options"].items() if not words["meaning"]]
    assert not unexplained, f"options of {name} that `Args:` leaves out: {unexplained}"


def test_every_requirement_has_a_description():
    assert list(REQUIREMENT_DESCRIPTIONS) == [field.name for field in fields(Requirements)]


def test_given_options_are_shown(capsys):
    run(["strategies", "parameter_server:servers=4", "--details"])
    shown = capsys.readouterr().out
    assert "servers = 4" in shown and "overlap = false" in shown
    assert "w_s <- w_s - lr" in shown and "parameter_server and ddp" in shown


def test_details_end_with_the_paper(capsys):
    run(["strategies", "local_sgd", "--details"])
    source = unwrapped(capsys.readouterr().out.partition("\nSource\n")[2])
    assert source.startswith("Sebastian U. Stich") and "the default period is our choice)" in source


def test_as_json(capsys):
    run(["strategies", "ddp:bucket_size=none", "--json"])
    told = json.loads(capsys.readouterr().out)
    assert told["options"]["bucket_size"]["value"] == "none"
    assert told["needs"] == ["attachable"]
    assert told["lost worker"] == "restarts from checkpoint" and told["resize"] == "resumes from a checkpoint"


def test_unknown_name_suggests_closest(capsys):
    run(["strategies", "synchronus"], code=2)
    assert "ddp" in capsys.readouterr().err
