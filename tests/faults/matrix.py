"""The matrix of faults, engines and strategies, and the runner for one cell.

Each fault is an entry of `FAULTS`. Faults outside a worker, such as a full disk, provide `setup`: a context manager
that takes the cell's folder and yields the run's `CheckpointConfig`, or None.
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

from geartrain.checkpoint.files import latest_checkpoint, list_checkpoints
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.common.errors import RunError
from geartrain.core.trace.rank_log import RunRecord
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.emulated.engine import EmulatedEngine
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer
from tests.engines import real_engine
from tests.faults.task import DAMAGED, FULL_DISK, RANK, SLOW_STEP_SECONDS, STEP, FaultyTask

CLUSTER, WORKERS, STEPS = load_cluster("ethernet-1g"), 3, 8
TIMEOUT = 8.0
MAX_DETECTION_SECONDS = 15.0
"""Seconds allowed from a fault to the end of the run, beyond its own work, with `TIMEOUT`."""

ENGINES = {"real": real_engine, "emulated": EmulatedEngine, "simulated": SimulatedEngine}
PROCESS_ENGINES = ("real", "emulated")
STRATEGIES = (
    "ddp",
    "parameter_server",
    "peer_to_peer",
    "local_sgd",
    "diloco",
    "async_sgd",
    "adpsgd",
    "powersgd",
    "dear",
)

FaultSetup = Callable[[Path], AbstractContextManager[CheckpointConfig | None]]


@contextmanager
def full_disk(folder: Path) -> Iterator[CheckpointConfig]:
    """Checkpoints go to a disk of 16 KiB, which only root can make."""
    disk = folder / "disk"
    disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16k", "tmpfs", disk], capture_output=True).returncode:
        pytest.skip("this user cannot make a small disk")
    try:
        yield CheckpointConfig(folder=disk, every=STEP + 1)
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


@dataclass(frozen=True)
class Fault:
    """An injected fault and its expected effect.

    Attributes:
        name: Name used in the docs and by `FaultyTask`.
        expected_message: Regex for the root cause in the error.
        engines: Engines it applies to. Simulated ranks share a process and cannot be killed separately.
        harmless: Whether the run completes all steps.
        parent: Whether it hits the parent process and ends the run.
        any_rank: Whether any worker may hit it first.
    """

    name: str
    expected_message: str = ""
    engines: tuple[str, ...] = tuple(ENGINES)
    harmless: bool = False
    parent: bool = False
    any_rank: bool = False
    setup: FaultSetup = lambda folder: nullcontext()


FAULTS = (
    Fault("killed", r"rank 1 \(worker\) was killed by SIGKILL", PROCESS_ENGINES),
    Fault("stopped", "was stopped by a signal", PROCESS_ENGINES),
    Fault("spins", "has made no progress"),
    Fault("waits for a value", "has made no progress"),
    Fault("raises", r"rank 1.* raised ValueError.*injected"),
    Fault("leaves early", r"rank 1 \(worker\) exited early in step \d+, with exit status 0"),
    Fault("gets NaN", "worker 1 became nan"),
    Fault("is slow", harmless=True),
    Fault(FULL_DISK, "cannot write .*No space left on device", any_rank=True, setup=full_disk),
    Fault(DAMAGED, harmless=True),
    Fault("SIGINT", "SIGINT|keyboard", parent=True),
    Fault("SIGTERM", "SIGTERM", PROCESS_ENGINES, parent=True),
    Fault("SIGKILL", parent=True),
)


@dataclass(frozen=True)
class CellResult:
    """The result of one cell of the fault matrix.

    Attributes:
        how: "ends" or "continues".
        seconds: from the fault to the end of the run.
    """

    how: str
    seconds: float

    def __str__(self) -> str:
        return f"{self.how}, {self.seconds:.0f} s"


def run_cell(fault: Fault, engine: str, strategy_name: str, folder: Path) -> CellResult:
    """Run a cell and check that it ended as it must; AssertionError says what was wrong."""
    task = FaultyTask(fault=fault.name, folder=str(folder), parent=os.getpid())
    if fault.name == "SIGKILL":
        return _killed_parent(task, engine, strategy_name, folder)
    with fault.setup(folder) as saves:
        if fault.name == DAMAGED:
            saves = _damaged(task, engine, strategy_name, folder)
        record, error = _run(task, engine, strategy_name, saves)
        ended = time.monotonic()
    found = CellResult(_check_outcome(fault, record, error), ended - float((folder / "moment").read_text()))
    assert found.seconds < MAX_DETECTION_SECONDS + SLOW_STEP_SECONDS * (fault.name == "is slow"), found
    _check_nothing_is_left(folder)
    return found


def _damaged(task: FaultyTask, engine: str, strategy_name: str, folder: Path) -> CheckpointConfig:
    """Run once, corrupt the last checkpoint and return options that resume from the previous one."""
    saves = folder / "saved"
    _, error = _run(task, engine, strategy_name, CheckpointConfig(folder=saves, every=STEP))
    assert error is None, error
    last = list_checkpoints(saves)[-1]
    file = max(last.rglob("*.distcp"), key=lambda path: path.stat().st_size)
    file.write_bytes(file.read_bytes()[:-1] + b"?")
    with pytest.warns(UserWarning, match=f"{last.name}.*before"):
        return CheckpointConfig(folder=saves, every=STEP, resume=latest_checkpoint(saves))


def _run(
    task: FaultyTask, engine: str, strategy_name: str, checkpoints: CheckpointConfig | None = None
) -> tuple[RunRecord | None, RunError | None]:
    strategy = parse(strategy_name)
    training = Trainer(strategy=strategy, task=task, steps=STEPS, batch=8 * WORKERS, checkpoints=checkpoints)
    timeout = TIMEOUT + SLOW_STEP_SECONDS * (task.fault == "is slow")
    try:
        services = strategy.roles(WORKERS).services
        return ENGINES[engine](timeout=timeout).run(training, CLUSTER, workers=WORKERS, services=services), None
    except RunError as error:
        return None, error


def _check_outcome(fault: Fault, record: RunRecord | None, error: RunError | None) -> str:
    if fault.harmless:
        assert error is None and record is not None, error
        assert [len(result.losses) for result in record.results[:WORKERS]] == [STEPS] * WORKERS
        return "continues"
    if fault.parent:
        assert record is not None and re.search(fault.expected_message, record.interrupted or ""), (record, error)
        return "ends"
    assert re.search(fault.expected_message, str(error)), error
    assert fault.any_rank or error.rank == RANK, error
    return "ends"


def _killed_parent(task: FaultyTask, engine: str, strategy_name: str, folder: Path) -> CellResult:
    """A process of its own runs the ranks and is killed by one of them."""
    parent = multiprocessing.get_context("forkserver").Process(target=_be_parent, args=(task, engine, strategy_name))
    parent.start()
    parent.join(100)  # a new process loads PyTorch first
    assert parent.exitcode == -signal.SIGKILL, parent.exitcode
    _check_nothing_is_left(folder)
    return CellResult("ends", time.monotonic() - float((folder / "moment").read_text()))


def _be_parent(task: FaultyTask, engine: str, strategy_name: str) -> None:
    _run(FaultyTask(fault=task.fault, folder=task.folder, parent=os.getpid()), engine, strategy_name)


def _check_nothing_is_left(folder: Path) -> None:
    """All processes of the ranks end within seconds."""
    processes = {int(path.read_text()) for path in folder.glob("process-*")} - {os.getpid()}
    end = time.monotonic() + 5
    while (left := [pid for pid in processes if _is_running(pid)]) and time.monotonic() < end:
        time.sleep(0.05)
    assert not left


def _is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False
