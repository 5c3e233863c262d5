"""The log is shown on stderr only as far as the command asks, also by worker processes."""

import logging
import multiprocessing

import pytest

from geartrain.common.logs import log_to_stderr
from geartrain.runtime.launch.child_processes import ChildProcess

logger = logging.getLogger("geartrain.example")


@pytest.mark.parametrize("verbose", [False, True])
def test_warnings_are_always_shown_and_the_rest_only_if_verbose(verbose, capsys):
    with log_to_stderr(verbose):
        logger.debug("first")
        logger.warning("second")
    logger.info("third")
    out, err = capsys.readouterr()
    assert [err.count(word) for word in ("first", "second", "third")] == [int(verbose), 1, 0]
    assert out == ""


@pytest.mark.multi
@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.parametrize("verbose", [False, True])
def test_worker_processes_inherit_verbose(method, verbose):
    def work(connection):
        import contextlib
        import io

        with contextlib.redirect_stderr(io.StringIO()) as stderr:
            logging.getLogger("geartrain.example").info("from the worker")
        connection.send(stderr.getvalue())

    ours, theirs = multiprocessing.Pipe()
    with log_to_stderr(verbose):
        process = ChildProcess(method, work, theirs)
        logged = ours.recv()
    assert process.wait(30) == 0
    assert logged.count("from the worker") == int(verbose)
