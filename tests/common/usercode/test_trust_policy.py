"""Tests that code runs if the user names it, but not if only a data file does."""

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.common.usercode.trust_policy import (
    allow_code_from_data_files,
    check_code_trusted,
    treat_code_as_untrusted,
    trust_command_line_scripts,
)
from geartrain.strategies import parse
from geartrain.tasks.registry import get_task

MINE = """
from pathlib import Path
from geartrain import DDP
Path(__file__).with_suffix(".ran").touch()
class Mine(DDP):
    name = "mine"
"""


@pytest.fixture
def mine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "mine.py"
    path.write_text(MINE)
    return path


def ran(path):
    return path.with_suffix(".ran").exists()


@pytest.mark.parametrize(
    "words",
    [
        ["compare", "--strategies", "ddp,mine.py:Mine:overlap=false"],
        ["compare", "--strategies=mine.py:Mine"],
        ["compare", "--strategies", "../{name}/./mine.py:Mine,other.py:Other"],
    ],
)
def test_file_on_command_line_may_run(mine, words):
    words = [word.format(name=mine.parent.name) for word in words]
    with trust_command_line_scripts(words, print):
        assert parse("mine.py:Mine").name == "mine"
    assert ran(mine)


@pytest.mark.parametrize("words", [[], ["compare", "--task", "notmine.py:Task"], ["report", "mine.py"]])
def test_file_not_on_command_line_is_blocked(mine, words):
    with trust_command_line_scripts(words, print):
        for read in (parse, get_task):
            with pytest.raises(ConfigurationError, match=r"asks to run .*mine.py.*trust=True"):
                read("mine.py:Mine")
    assert not ran(mine)


def test_trusted_file_is_announced_before_running(mine):
    notices = []

    def tell(line):
        notices.append((line, ran(mine)))

    with trust_command_line_scripts([], tell), allow_code_from_data_files():
        parse("mine.py:Mine")
    assert notices == [("running mine.py, as an input file requests", False)]
    with allow_code_from_data_files(False), trust_command_line_scripts([], tell), pytest.raises(ConfigurationError):
        check_code_trusted("mine.py", mine)


def test_python_api_runs_any_file_unless_named_by_data(mine):
    with treat_code_as_untrusted():
        with pytest.raises(ConfigurationError):
            parse("mine.py:Mine")
        assert not ran(mine)
    with trust_command_line_scripts(["mine.py:Mine"], print), treat_code_as_untrusted():
        parse("mine.py:Mine")
    assert parse("mine.py:Mine").name == "mine"
