"""The table of faults, engines and methods, and how one cell of it is run.

A fault is a line of FAULTS. One that does not happen inside a worker, such as a full disk, gives `around`: a context
manager that gets the folder of the cell and yields the run's `Checkpoints`, or None.
"""

import multiprocessing
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path

import pytest

from geartrain.common.errors import RunError
from geartrain.engines.emulated.engine import EmulatedEngine
from geartrain.engines.real.engine import RealEngine
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.cluster import load_cluster
from geartrain.perf.trace.log import RunRecord
from geartrain.strategies import parse
from geartrain.training.checkpoint.manager import Checkpoints, checkpoints, latest
from geartrain.training.trainer import Training
from tests.faults.task import DAMAGED, FULL_DISK, RANK, SLOW, STEP, Faulty

CLUSTER, WORKERS, STEPS = load_cluster("ethernet-1g"), 3, 8
SOON = 15.0
"""Seconds from a fault to the end of its run, or of what it takes besides; with the default patience."""

ENGINES = {"real": RealEngine, "emulated": EmulatedEngine, "simulated": SimulatedEngine}
PROCESSES = ("real", "emulated")
METHODS = (
    "synchronous",
    "parameter_server",
    "peer_to_peer",
    "local_sgd",
    "diloco",
    "async_sgd",
    "adpsgd",
    "powersgd",
    "dear",
)

Around = Callable[[Path], AbstractContextManager[Checkpoints | None]]


@contextmanager
def full_disk(folder: Path) -> Iterator[Checkpoints]:
    """Checkpoints go to a disk of 16 KiB, which only root can make."""
    disk = folder / "disk"
    disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16k", "tmpfs", disk], capture_output=True).returncode:
        pytest.skip("this user cannot make a small disk")
    try:
        yield Checkpoints(folder=disk, every=STEP + 1)
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


@dataclass(frozen=True)
class Fault:
    """What goes wrong.

    Attributes:
        name: as in the docs; what `Faulty` knows.
        says: the true cause, to be found in the error, or in what the record says of the lost worker.
        engines: on which it can happen. Simulated ranks are threads of one process: what ends one ends the program.
        harmless: the run takes all of its steps.
        parent: it hits the process that runs the ranks, and ends the run.
        everybody: any worker may be the first to meet it.
    """

    name: str
    says: str = ""
    engines: tuple[str, ...] = tuple(ENGINES)
    harmless: bool = False
    parent: bool = False
    everybody: bool = False
    around: Around = lambda folder: nullcontext()


FAULTS = (
    Fault("killed", r"rank 1 \(worker\) was killed by SIGKILL|was killed by SIGKILL in step", PROCESSES),
    Fault("stopped", "was stopped by a signal", PROCESSES),
    Fault("spins", r"has been in a loop without progress"),
    Fault("waits for a value", r"has been in a loop without progress"),
    Fault("raises", r"rank 1.* raised ValueError.*injected"),
    Fault("leaves early", r"rank 1 \(worker\) left early in step \d+, with exit status 0"),
    Fault("gets NaN", "worker 1 became nan"),
    Fault("is slow", harmless=True),
    Fault(FULL_DISK, "cannot write .*No space left on device", everybody=True, around=full_disk),
    Fault(DAMAGED, harmless=True),
    Fault("SIGINT", "SIGINT|keyboard", parent=True),
    Fault("SIGTERM", "SIGTERM", PROCESSES, parent=True),
    Fault("SIGKILL", parent=True),
)


@dataclass(frozen=True)
class Found:
    """What came of a cell.

    Attributes:
        how: "ends", "goes on", or "goes on without it".
        seconds: from the fault to the end of the run.
    """

    how: str
    seconds: float

    def __str__(self) -> str:
        return f"{self.how}, {self.seconds:.0f} s"


def run_cell(fault: Fault, engine: str, method: str, folder: Path) -> Found:
    """Run a cell and check that it ended as it must; AssertionError says what was wrong."""
    task = Faulty(fault=fault.name, folder=str(folder), parent=os.getpid())
    if fault.name == "SIGKILL":
        return _killed_parent(task, engine, method, folder)
    with fault.around(folder) as saves:
        if fault.name == DAMAGED:
            saves = _damaged(task, engine, method, folder)
        record, error = _run(task, engine, method, saves)
        ended = time.monotonic()
    found = Found(_judge(fault, record, error), ended - float((folder / "moment").read_text()))
    assert found.seconds < SOON + SLOW * (fault.name == "is slow"), found
    _check_nothing_is_left(folder)
    return found


def _damaged(task: Faulty, engine: str, method: str, folder: Path) -> Checkpoints:
    """Run once, damage the last checkpoint, and go on from the one before it."""
    saves = folder / "saved"
    _, error = _run(task, engine, method, Checkpoints(folder=saves, every=STEP))
    assert error is None, error
    last = checkpoints(saves)[-1]
    file = max(last.rglob("*.distcp"), key=lambda path: path.stat().st_size)
    file.write_bytes(file.read_bytes()[:-1] + b"?")
    with pytest.warns(UserWarning, match=f"{last.name}.*the one before it is used"):
        return Checkpoints(folder=saves, every=STEP, resume=latest(saves))


def _run(
    task: Faulty, engine: str, method: str, checkpoints: Checkpoints | None = None
) -> tuple[RunRecord | None, RunError | None]:
    strategy = parse(method)
    training = Training(strategy=strategy, task=task, steps=STEPS, batch=8 * WORKERS, checkpoints=checkpoints)
    try:
        services = strategy.roles(WORKERS).services
        return ENGINES[engine]().run(training, CLUSTER, workers=WORKERS, services=services), None
    except RunError as error:
        return None, error


def _judge(fault: Fault, record: RunRecord | None, error: RunError | None) -> str:
    if fault.harmless:
        assert error is None and record is not None, error
        assert [len(result["losses"]) for result in record.results[:WORKERS]] == [STEPS] * WORKERS
        return "continues"
    if fault.parent:
        assert record is not None and re.search(fault.says, record.interrupted or ""), (record, error)
        return "ends"
    if record is not None:
        assert re.search(fault.says, record.lost.get(RANK, "")), record.lost
        assert len(record.results[0]["losses"]) == STEPS
        return "continues without it"
    assert re.search(fault.says, str(error)), error
    assert fault.everybody or error.rank == RANK, error
    return "ends"


def _killed_parent(task: Faulty, engine: str, method: str, folder: Path) -> Found:
    """A process of its own runs the ranks and is killed by one of them."""
    parent = multiprocessing.get_context("forkserver").Process(target=_be_parent, args=(task, engine, method))
    parent.start()
    parent.join(100)  # a new process loads PyTorch first
    assert parent.exitcode == -signal.SIGKILL, parent.exitcode
    _check_nothing_is_left(folder)
    return Found("ends", time.monotonic() - float((folder / "moment").read_text()))


def _be_parent(task: Faulty, engine: str, method: str) -> None:
    _run(Faulty(fault=task.fault, folder=task.folder, parent=os.getpid()), engine, method)


def _check_nothing_is_left(folder: Path) -> None:
    """All processes of the ranks end within seconds."""
    processes = {int(path.read_text()) for path in folder.glob("process-*")} - {os.getpid()}
    end = time.monotonic() + 5
    while (left := [pid for pid in processes if _runs(pid)]) and time.monotonic() < end:
        time.sleep(0.05)
    assert not left


def _runs(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False
