"""A message names an option as its reader would write it, wherever the message was made."""

import multiprocessing
import pickle
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geartrain.common.errors import ConfigurationError, RankFailed
from geartrain.common.options import Option, Placeholder, on_command_line, options_as_flags
from geartrain.runtime.launch.child_processes import ChildProcess


@pytest.mark.parametrize(
    ("option", "argument", "flag"),
    [
        (Option("log_every"), "log_every", "--log-every"),
        (Option("overwrite", True), "overwrite=True", "--overwrite"),
        (Option("keep_model", False), "keep_model=False", "--no-keep-model"),
        (Option("steps", 0), "steps=0", "--steps 0"),
        (Option("timeout", "5 min"), 'timeout="5 min"', "--timeout '5 min'"),
        (Option("workers", (2, 4)), "workers=[2, 4]", "--workers 2,4"),
        (Option("out", Placeholder("DIR")), "out=...", "--out DIR"),
        (Option("details"), "details()", "--details"),
    ],
)
def test_spelling_depends_on_the_reader(option, argument, flag):
    assert str(option) == argument
    with options_as_flags():
        assert str(option) == flag


@given(st.text())
def test_a_flag_can_be_pasted_into_a_shell(value):
    assert shlex.split(Option("out", value).as_flag()) == ["--out", value]


@given(st.text() | st.just("python train.py --batch-size 8 {}"))
def test_text_from_the_user_is_never_rewritten(text):
    assert str(ConfigurationError(text)) == text
    assert str(ConfigurationError("{}; give {}", text, Option("out"))) == f"{text}; give out"


def test_a_pickled_error_keeps_its_options_and_fields():
    error = pickle.loads(pickle.dumps(RankFailed("raise {}", Option("timeout"), rank=3)))
    assert (error.options, error.rank) == ((Option("timeout"),), 3)


def test_nested_blocks_end_with_the_outer_one():
    with options_as_flags():
        with options_as_flags():
            pass
        assert on_command_line()
    assert not on_command_line()


@pytest.mark.multi
def test_threads_and_processes_of_a_command_write_flags():
    option = Option("steps")
    ours, theirs = multiprocessing.Pipe()
    with options_as_flags(), ThreadPoolExecutor(1) as pool:
        process = ChildProcess("spawn", lambda connection: connection.send(str(option)), theirs)
        assert (pool.submit(str, option).result(), ours.recv()) == ("--steps", "--steps")
    assert process.wait(30) == 0
