"""However a rank ends, the others end within seconds, and the error names it."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from geartrain.common.errors import NonFiniteLossError, RankFailed
from geartrain.core.services import ServicePlacement
from geartrain.runtime.launch.cleanup import ProcessIdentity
from geartrain.runtime.real.engine import RealEngine
from tests.python_path import python_path
from tests.raising import raises_with
from tests.runtime import programs

pytestmark = [pytest.mark.multi, pytest.mark.xdist_group("processes")]
ROOT = Path(__file__).parents[3]
MAX_SHUTDOWN_SECONDS = (
    30.0  # seconds; the others would go on for a minute, and starting takes long where the machine is busy
)


def run(main, services: int = 1) -> None:
    placements = [ServicePlacement("server")] * services
    RealEngine().run(main, workers=2, services=placements)


@pytest.mark.extended
@pytest.mark.parametrize("others", ["all_reduce", "sleep"])
@pytest.mark.parametrize(
    ("how", "says"),
    [
        ("raise", r"(?s)rank 1 .*ValueError in step 3: a wrong value\n.*programs.py"),
        (
            "unprintable",
            "rank 1 .*Unprintable in step 3: .*KeyError",
        ),
        ("background", r"rank 1 \(worker\), background task 'helper', raised KeyError in step 3: 'in the background'"),
        ("exit", "rank 1 .*step 3.*exit status 0"),
        ("os exit", r"rank 1 .*os._exit\(0\) in step 3"),
        ("SIGKILL", "rank 1 .*SIGKILL in step 3"),
        ("SIGTERM", "rank 1 .*SIGTERM in step 3"),
    ],
)
def test_the_failed_rank_is_named(how, says, others):
    started = time.monotonic()
    with pytest.raises(RankFailed, match=says) as caught:
        run(programs.FailingProgram(how, others))
    assert time.monotonic() - started < MAX_SHUTDOWN_SECONDS
    assert (caught.value.rank, caught.value.step) == (1, 3)


@pytest.mark.parametrize("how", ["raises", "killed"])
def test_child_processes_exit_with_failed_ranks(how, tmp_path):
    with pytest.raises(RankFailed):
        run(programs.LeavesChildren(str(tmp_path), how), services=0)
    processes = [int(path.name.partition("-")[2]) for path in tmp_path.iterdir()]
    assert len(processes) == 4
    end = time.monotonic() + 10
    while (left := [pid for pid in processes if ProcessIdentity.from_pid(pid)]) and time.monotonic() < end:
        time.sleep(0.05)
    assert left == []


def test_a_service_that_fails_is_named():
    with raises_with(RankFailed, match=r"\(server\).*SIGKILL", rank=2, step=3):
        run(programs.FailingProgram("SIGKILL", rank=2))


def test_geartrain_errors_keep_their_type():
    with pytest.raises(NonFiniteLossError, match="the loss is nan") as caught:
        run(programs.FailingProgram("not finite"))
    assert (caught.value.rank, caught.value.step) == (1, 3)
    assert "programs.py" in caught.value.__notes__[0]


def test_unpicklable_result_raises():
    with pytest.raises(RankFailed, match="cannot be pickled"):
        run(programs.return_unpicklable)


def test_signal_handlers_and_environment_are_restored():
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    before = dict(os.environ)
    run(programs.streams)
    assert handlers == {number: signal.getsignal(number) for number in handlers}
    changed = {name for name in before.keys() | os.environ.keys() if before.get(name) != os.environ.get(name)}
    assert changed <= {"PYTEST_CURRENT_TEST"}


@pytest.mark.extended
@pytest.mark.parametrize("target", [pytest.param("program", marks=pytest.mark.slow), "terminal"])
def test_ctrl_c_returns_partial_record(target):
    environ = {**os.environ, "PYTHONPATH": python_path(ROOT)}
    command = [sys.executable, "-m", "tests.runtime.real.interrupted_run"]
    with subprocess.Popen(
        command,
        cwd=ROOT,
        env=environ,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == "started\n"
        if target == "program":
            program.send_signal(signal.SIGINT)
        else:
            os.killpg(program.pid, signal.SIGINT)
        started = time.monotonic()
        out, err = program.communicate(timeout=20)
    assert time.monotonic() - started < 10
    assert out == "SIGINT True ['worker', 'worker', 'server'] [None, None, None]\n", err
    assert err == ""
    end = time.monotonic() + 5
    while (left := processes_of_session(program.pid)) and time.monotonic() < end:
        time.sleep(0.1)
    assert left == []


def processes_of_session(session: int) -> list[str]:
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            text = stat.read_text()
        except OSError:
            continue
        fields = text.rpartition(")")[2].split()
        if fields[0] != "Z" and int(fields[3]) == session:
            found.append(text.split(" (")[0])
    return found
