"""Code runs when the user names it, and not when a file does."""

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.common.usercode.trust import check_may_run, command_line, named_by_data, trusting
from geartrain.models.tasks import get_task
from geartrain.strategies import parse

MINE = """
from pathlib import Path
from geartrain.strategies import Synchronous
Path(__file__).with_suffix(".ran").touch()
class Mine(Synchronous):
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
        ["compare", "--strategies", "synchronous,mine.py:Mine:overlap=false"],
        ["compare", "--strategies=mine.py:Mine"],
        ["compare", "--strategies", "../{name}/./mine.py:Mine,other.py:Other"],
    ],
)
def test_what_stands_on_the_command_line_runs(mine, words):
    words = [word.format(name=mine.parent.name) for word in words]
    with command_line(words, print):
        assert parse("mine.py:Mine").name == "mine"
    assert ran(mine)


@pytest.mark.parametrize("words", [[], ["compare", "--task", "notmine.py:Task"], ["report", "mine.py"]])
def test_what_data_names_does_not(mine, words):
    with command_line(words, print):
        for read in (parse, get_task):
            with pytest.raises(ConfigurationError, match=r"mine.py would be run because a file .* add --trust"):
                read("mine.py:Mine")
    assert not ran(mine)


def test_trust_is_told_first(mine):
    told = []

    def tell(line):
        told.append((line, ran(mine)))

    with command_line([], tell), trusting():
        parse("mine.py:Mine")
    assert told == [("runs mine.py, which a file names", False)]
    with trusting(False), command_line([], tell), pytest.raises(ConfigurationError):
        check_may_run("mine.py", mine)


def test_a_program_names_what_it_likes_and_its_data_nothing(mine):
    with named_by_data():
        with pytest.raises(ConfigurationError):
            parse("mine.py:Mine")
        assert not ran(mine)
    with command_line(["mine.py:Mine"], print), named_by_data():
        parse("mine.py:Mine")
    assert parse("mine.py:Mine").name == "mine"
