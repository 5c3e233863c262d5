"""Nodes in network namespaces that run torchrun, and the means to damage them.

torchrun is forked from this process, which has imported PyTorch, and forks its worker. Six imports for each launch
would take many times as long as the rest of the chaos test.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import inspect
import os
import signal
import subprocess
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import psutil
from pyroute2 import IPRoute
from torch.distributed.run import main as torchrun

from geartrain.runtime.launch.local_launcher import PRELOADED_MODULES, PRELOADED_TRAINING_MODULES
from geartrain.runtime.launch.loopback import create_server_store
from geartrain.simulator.emulated.namespaces import create_netns, enter_netns, in_netns, set_hostname

RENDEZVOUS_ADDRESS = "10.77.0.254"
RENDEZVOUS_PORT = 29400
"""Where the agents of torchrun meet. It is on the switch, as on a head node, so that any node may fail."""

_COMMAND_MODULES = (
    "geartrain.cli.app",
    "geartrain.runtime.real.launched",
    "geartrain.trainer.train",
    "geartrain.checkpoint.dcp",
    "geartrain.strategies.model_parallel.execution.worker",
    "torch.distributed.pipelining",
)


def preload_modules() -> None:
    for name in (*PRELOADED_MODULES, *PRELOADED_TRAINING_MODULES, *_COMMAND_MODULES):
        importlib.import_module(name)
    inspect.stack()  # fills a cache that torchrun would fill at each start
    gc.freeze()


class Disk:
    """A small file system that can be filled."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", path], check=True)

    def fill(self) -> None:
        with suppress(OSError), open(self.path / "filler", "wb", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))

    def free(self) -> None:
        (self.path / "filler").unlink(missing_ok=True)


class Node:
    """A node with its own network interface, name and temporary folder.

    Attributes:
        pid: Of the latest command.
        exit_code: Of that command, negative for a signal. None until `reap` finds that it has ended.
    """

    def __init__(self, number: int, addresses: Mapping[str, str], folder: Path) -> None:
        self.name = list(addresses)[number]
        self.temporary_disk = Disk(folder / self.name)
        self.pid = 0
        self.exit_code: int | None = None
        self._addresses = addresses
        self._netns = create_netns()
        with IPRoute() as route:
            route.link("add", ifname=self.name, kind="veth", peer={"ifname": "eth0", "net_ns_fd": self._netns})
            route.link("set", ifname=self.name, master=route.link_lookup(ifname="switch")[0], state="up")
        with in_netns(self._netns) as route:
            (index,) = route.link_lookup(ifname="eth0")
            route.addr("add", index=index, address=addresses[self.name], prefixlen=24)
            route.link("set", index=index, state="up")

    def set_link(self, state: str) -> None:
        """Set this node's port of the switch "up" or "down"."""
        with IPRoute() as route:
            route.link("set", ifname=self.name, state=state)

    def start(self, args: Sequence[str], environ: Mapping[str, str], output: Path) -> None:
        """Start `torchrun ARGS`, which appends to the file `output`."""

        def run_command() -> None:
            enter_netns(self._netns)
            set_hostname(self.name, self._addresses)
            os.environ.update(environ, TMPDIR=str(self.temporary_disk.path))
            tempfile.tempdir = None
            append_output_to(output)
            torchrun(args)

        self.exit_code = None
        self.pid = os.fork()
        if self.pid == 0:
            _run_and_exit(run_command)

    def processes(self) -> list[int]:
        """Return the IDs of all live processes on this node."""
        netns = os.fstat(self._netns).st_ino
        pids = []
        for pid in psutil.pids():
            with suppress(OSError):
                if os.stat(f"/proc/{pid}/ns/net").st_ino == netns:
                    pids.append(pid)
        return pids

    def workers(self) -> list[int]:
        """Return the IDs of the live processes on this node other than torchrun."""
        return [pid for pid in self.processes() if pid != self.pid]


def create_nodes(count: int, folder: Path) -> list[Node]:
    """Return nodes that are connected by a switch. This process must have its own network and mount namespaces."""
    with IPRoute() as route:
        route.link("add", ifname="switch", kind="bridge", br_stp_state=0)
        route.link("set", ifname="switch", state="up")
        route.link("set", ifname="lo", state="up")
        route.addr("add", index=route.link_lookup(ifname="switch")[0], address=RENDEZVOUS_ADDRESS, prefixlen=24)
    if os.fork() == 0:
        _run_and_exit(_serve_rendezvous)
    addresses = {f"node-{number}": f"10.77.0.{number + 1}" for number in range(count)}
    addresses["head"] = RENDEZVOUS_ADDRESS
    return [Node(number, addresses, folder) for number in range(count)]


def reap(nodes: Sequence[Node]) -> None:
    """Collect the exit codes of the commands, and the orphans that the first process of a PID namespace inherits."""
    with suppress(ChildProcessError):
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                return
            for node in nodes:
                if node.pid == pid:
                    node.exit_code = os.waitstatus_to_exitcode(status)


def send_signal(pids: Sequence[int], signum: signal.Signals) -> bool:
    """Signal the processes, and return whether any of them existed."""
    any_existed = False
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signum)
            any_existed = True
    return any_existed


def append_output_to(path: Path) -> None:
    """Redirect this process's stdout and stderr."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)


def _serve_rendezvous() -> None:
    append_output_to(Path(os.devnull))
    _store = create_server_store(RENDEZVOUS_ADDRESS, RENDEZVOUS_PORT)
    signal.pause()


def _run_and_exit(function: Callable[[], None]) -> NoReturn:
    """End a forked process as an interpreter would after running `function`."""
    code = 0
    try:
        function()
    except SystemExit as error:
        code = int(error.code or 0)
    except BaseException:
        traceback.print_exc()
        code = 1
    try:
        threading._shutdown()  # a thread that would keep a real command alive must show as a hang
        atexit._run_exitfuncs()
        sys.stdout.flush()
    finally:
        os._exit(code)
