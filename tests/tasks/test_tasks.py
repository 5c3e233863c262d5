"""Tests of the task registry and of user-defined tasks."""

import pickle

import pytest

from geartrain.common.errors import TaskError, UnknownNameError
from geartrain.core.task.definition import Task
from geartrain.tasks.debian_packages import PackagesText
from geartrain.tasks.digits import Digits
from geartrain.tasks.registry import TASKS, get_task
from tests.raising import raises_unknown_name

USER_TASK_SOURCE = """
from geartrain.tasks.digits import Digits
from geartrain.tasks.debian_packages import PackagesText

class Mine(Digits):
    name = "mine"

class Needy(Digits):
    def __init__(self, size):
        self.size = size
"""


@pytest.mark.parametrize("name", [name for name in TASKS if name != "causal-lm"])  # it needs a model and a text
def test_every_task_has_name_source_and_docstring(name):
    task = get_task(name)
    assert task.name == name and task.source and type(task).__doc__


def test_unknown_task_suggests_closest_name():
    with raises_unknown_name("task", "digit", closest="digits"):
        get_task("digit")


def test_user_task_loads_and_pickles(workdir):
    (workdir / "own.py").write_text(USER_TASK_SOURCE)
    task = get_task("own.py:Mine")
    assert isinstance(task, Task) and task.name == "mine"
    assert isinstance(pickle.loads(pickle.dumps(task)), Digits)


@pytest.mark.parametrize(
    ("name", "error", "message"),
    [
        ("own.py:Other", UnknownNameError, "Mine"),
        ("own.py:Needy", TaskError, "without arguments"),
        ("nowhere.py:Mine", TaskError, "does not exist"),
    ],
)
def test_invalid_user_task_raises(name, error, message, workdir):
    (workdir / "own.py").write_text(USER_TASK_SOURCE)
    with pytest.raises(error, match=message):
        get_task(name)


def test_task_options_are_parsed_from_name():
    task = get_task("digits:hidden_size=1536")
    assert sum(p.numel() for p in task.build_model(0).parameters()) == 4_810 + 523 * 1536
    assert get_task("packages-text:sparse=true") == PackagesText(sparse=True)
    assert pickle.loads(pickle.dumps(task)) == task


@pytest.mark.parametrize(
    ("name", "error", "message"),
    [
        ("digits:hiden_size=3", UnknownNameError, "did you mean 'hidden_size'"),
        ("digits:hidden_size=wide", TaskError, "an integer"),
        ("digits:hidden_size=0", TaskError, "at least 1, got 0"),
        ("digits:hidden", TaskError, "key=value"),
        ("digits:hidden_size=1,hidden_size=2", TaskError, "given twice"),
        ("packages-text:sparse=1", TaskError, "true or false"),
        ("characters:width=3", UnknownNameError, "option 'width' of task 'characters'"),
    ],
)
def test_invalid_task_options_raise(name, error, message):
    with pytest.raises(error, match=message):
        get_task(name)
