"""`geartrain strategies NAME`."""

import json
from dataclasses import fields

import pytest

from geartrain.cli import main
from geartrain.cli.commands.show_strategy import NEEDS, describe
from geartrain.strategies import TABLE
from geartrain.training.core.strategy import Needs


def run(words, code=0):
    with pytest.raises(SystemExit) as left:
        main(words)
    assert left.value.code == code


@pytest.mark.parametrize("name", TABLE)
def test_every_strategy_says_rule_cost_use_and_what_its_settings_mean(name):
    told = describe(TABLE[name].kind())
    for key in ("summary", "paper", "rule", "cost", "when to use"):
        assert told[key], f"the docstring of {name} lacks: {key}"
    unexplained = [setting for setting, words in told["options"].items() if not words["meaning"]]
    assert not unexplained, f"options of {name} that `Args:` leaves out: {unexplained}"


def test_all_that_a_strategy_can_need_is_told_in_words():
    assert list(NEEDS) == [field.name for field in fields(Needs)]


def test_settings_that_were_given_are_shown(capsys):
    run(["strategies", "parameter_server:servers=4"])
    shown = capsys.readouterr().out
    assert "servers = 4" in shown and "overlap = false" in shown
    assert "w_s <- w_s - lr" in shown and "parameter_server and synchronous" in shown


def test_the_paper_stands_on_one_line(capsys):
    run(["strategies", "local_sgd"])
    line = capsys.readouterr().out.splitlines()[1]
    assert line.startswith("paper: Sebastian U. Stich") and line.endswith("the default period is our choice)")


def test_as_json(capsys):
    run(["strategies", "synchronous:bucket_size=none", "--json"])
    told = json.loads(capsys.readouterr().out)
    assert told["options"]["bucket_size"]["value"] == "none"
    assert told["needs"] == ["lanes", "attachable"]
    assert told["lost worker"] == "restarts from checkpoint" and told["resize"] == "resumes from a checkpoint"


def test_a_wrong_name_is_told(capsys):
    run(["strategies", "synchronus"], code=2)
    assert "synchronous" in capsys.readouterr().err
