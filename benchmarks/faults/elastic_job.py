"""An elastic job on a real server, whose nodes are behind NAT, and the means to damage it.

The nodes are forked from this process, since importing PyTorch would take longer than everything else that they do.
"""

from __future__ import annotations

import importlib
import json
import logging
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch.nn.utils import parameters_to_vector

from benchmarks.common.results import ROOT
from benchmarks.common.wan import ROUTER, ROUTER_ADDRESS, Wan
from benchmarks.faults.chaos import find_unshare_command
from benchmarks.faults.elastic_node import NodeTracer, train
from benchmarks.faults.elastic_reference import Method, TraceEntry, build_model, compare_with_reference
from benchmarks.faults.nodes import Disk, append_output_to, preload_modules, send_signal
from geartrain.cli.errors import report_error
from geartrain.common.errors import GeartrainError
from geartrain.elastic import accounting, admission
from geartrain.runtime.launch.module_settings import remember_module_settings

MAIN = "a"
FORK = multiprocessing.get_context("fork")

_POLL_SECONDS = 0.1
_WAIT_SECONDS = 180.0
_NODE_MODULES = (
    "geartrain.simulator.runs.backend",
    "geartrain.simulator.runs.utilization",
    "geartrain.strategies.local.local_sgd",
    "geartrain.auto.elastic_run",
    "torch.distributed.fsdp",
)


def run_isolated(module: str, *args: object, **options: Any) -> subprocess.CompletedProcess:
    """Run `module` in its own namespaces, so that no process outlives it. `options` are those of `subprocess.run`."""
    unshare = find_unshare_command()
    if unshare is None:
        raise PermissionError("the nodes need Linux, unshare and root")
    command = [*unshare, sys.executable, "-m", module, *map(str, args)]
    return subprocess.run(command, cwd=ROOT, env={**os.environ, "OMP_NUM_THREADS": "1"}, **options)


def preload() -> None:
    """Import what each node would otherwise import at each launch."""
    for name in _NODE_MODULES:
        importlib.import_module(name)
    preload_modules()
    with remember_module_settings():  # fills a cache of the modules' paths
        pass


class ElasticJob:
    """A context manager that starts the server, and kills it and all nodes at the end.

    A node's name is one letter, so a string stands for several nodes. `MAIN` is the main node.

    Args:
        folder: A new folder for the trace, and for the output and the files of the server and of each node.
        deadline: If given, these seconds replace a round's shortest deadline, and the backoff of a late node.
        link: Arguments of `Wan.add` for all nodes.
        options: Arguments of `start` for all nodes.

    Attributes:
        trace: What the nodes had done at the last poll, in order.
        disk: That of the main node.
        workers: The processes of each node's latest launch.
    """

    def __init__(
        self,
        folder: Path,
        strategy: Method | str,
        *,
        min_nodes: int = 1,
        deadline: float | None = None,
        link: dict[str, float] | None = None,
        **options: Any,
    ) -> None:
        self.folder = folder
        self.trace: list[TraceEntry] = []
        self.workers: dict[str, list[BaseProcess]] = {}
        self._strategy = strategy
        self._min_nodes = min_nodes
        self._deadline = deadline
        self._link = link or {}
        self._options = options
        if isinstance(strategy, Method):
            options["task"] = {"model": partial(build_model, strategy.width)}
        self._server_folder = folder / "server"
        self._invite = self._server_folder / "invite"
        self._names: dict[str, str] = {}
        self._trace_position = 0

    def __enter__(self) -> ElasticJob:
        self._server_folder.mkdir(parents=True)
        (self.folder / "trace").touch()
        self.disk = Disk(self.folder / MAIN)
        with ExitStack() as stack:
            self.wan = stack.enter_context(Wan())
            self.start_server()
            stack.callback(self.kill, self.workers)
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    # --- the server ---

    def start_server(self) -> None:
        program = "import sys, geartrain; geartrain.serve(*sys.argv[1:3], min_nodes=int(sys.argv[3])).wait()"
        command = [sys.executable, "-c", program, f"{ROUTER_ADDRESS}:4222", self._server_folder, self._min_nodes]
        with open(self.folder / "server.log", "a") as log:
            self._server = self.wan.popen(ROUTER, command, stdout=log, stderr=log)
        self.wait_until(self._invite.exists, "the server is ready")

    def kill_server(self) -> None:
        os.killpg(self._server.pid, signal.SIGKILL)
        self._server.wait()
        self.wait_until(lambda: not self.wan.run(ROUTER, "ss -Hltn"), "the server's port is closed")

    # --- the nodes ---

    def start(self, names: Iterable[str], **options: Any) -> None:
        """Launch nodes. Each of their `workers` calls `program`, by default `train`, with the other options."""
        options = {"strategy": str(self._strategy), **self._options, **options}
        num_workers = options.pop("workers", 1)
        for name in names:
            if name not in self.workers:
                self.wan.add(name, nat=True, **self._link)
                (self.folder / f"{name}.log").touch()
            self.workers[name] = []
            for rank in range(num_workers):
                worker = FORK.Process(target=self._run_worker, args=(name, rank, num_workers), kwargs=options)
                worker.start()
                self.workers[name].append(worker)

    def _run_worker(
        self, name: str, rank: int, num_workers: int, program: Callable[..., None] = train, **options: Any
    ) -> None:
        os.setsid()  # Linux divides a busy CPU among sessions, and one share is too little for all nodes
        self.wan.enter(name)
        append_output_to(self.folder / f"{name}.log")
        logging.basicConfig(format="%(asctime)s %(message)s", force=True)
        logging.getLogger("geartrain.elastic").setLevel(logging.INFO)
        os.environ.update(GEARTRAIN_JOIN=str(self._invite), GEARTRAIN_MAIN=str(int(name == MAIN)))
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        os.chdir(self.folder)
        if self._deadline is not None:
            accounting.MIN_DEADLINE_SECONDS = self._deadline
            admission.FIRST_BACKOFF_SECONDS = self._deadline
        os.environ["RES_OPTIONS"] = "attempts:0"  # PyTorch looks up names, and this network has no name server
        if num_workers > 1:
            os.environ.update(RANK=str(rank), WORLD_SIZE=str(num_workers))
            os.environ.update(LOCAL_RANK=str(rank), LOCAL_WORLD_SIZE=str(num_workers))
            os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="29500")
        try:
            program(NodeTracer(self.folder, name), out=self.folder / name, **options)
        except GeartrainError as error:
            sys.exit(report_error(error))  # as `geartrain train` does

    def signal(self, names: Iterable[str], signum: signal.Signals) -> None:
        for name in names:
            send_signal([worker.pid for worker in self.workers[name] if worker.is_alive()], signum)

    def kill(self, names: Iterable[str]) -> None:
        self.signal(names, signal.SIGKILL)
        self.wait_for_exit(names)

    def check_preempted(self, names: str) -> None:
        """Check that nodes which got SIGTERM exit with 75, and that the main node saves its last step."""
        self._check_stopped(names, 75)

    def raise_error(self, name: str) -> None:
        """Make the node's next forward pass raise, and check that it exits. The main node must save its last step."""
        request = self.folder / f"error-{name}"
        request.touch()
        self._check_stopped(name, 1)
        request.unlink()

    def _check_stopped(self, names: str, code: int) -> None:
        codes = self.wait_for_exit(names)
        assert codes == {code}, f"{names} exited with {codes} instead of {code}"
        for name in names:
            expected = self.last_step(name) if name == MAIN else 0
            assert self.saved_step(name) == expected, f"{name} has saved step {self.saved_step(name)}, not {expected}"

    def fill_disk(self) -> None:
        """Fill the main node's disk until a checkpoint has failed, and wait for the next one to succeed."""
        warning = "No checkpoint was saved"
        num_warnings = self.output(MAIN).count(warning)
        self.disk.fill()
        self.wait_until(lambda: self.output(MAIN).count(warning) > num_warnings, "a checkpoint has failed")
        self.disk.free()
        step = self.last_step(MAIN)
        self.wait_until(lambda: self.saved_step(MAIN) >= step, "a checkpoint is saved again")

    @contextmanager
    def hold(self, names: str, point: str, trigger: Callable[[], None] = lambda: None) -> Iterator[str]:
        """Call `trigger`, and yield the first of the nodes to reach `point`. It stays there until the block ends.

        Args:
            point: "step"; "exchange", which is about to begin; "acknowledgement", when the exchange is complete but
                not committed; "upload" of the state, by the main node; or the end of its own "download".
        """
        begin = time.monotonic()
        requests = [self.folder / f"hold-{name}-{point}" for name in names]
        for request in requests:
            request.touch()
        trigger()
        self.wait_until(lambda: bool(self.entries("held", names, begin)), f"one of {names} is at its {point}")
        yield self.entries("held", names, begin)[0].node
        for request in requests:
            request.unlink()

    # --- what they have done ---

    def entries(self, kind: str, names: str, since: float = 0.0) -> list[TraceEntry]:
        return [entry for entry in self.trace if entry.time > since and entry.kind == kind and entry.node in names]

    def last_step(self, name: str) -> int:
        return next(entry.step for entry in reversed(self.trace) if entry.node == name)

    def last_share(self, name: str) -> int:
        """Return the number of samples in the node's latest step."""
        start, stop = self.entries("work", name)[-1].share
        return stop - start

    def saved_step(self, name: str) -> int:
        """Return the step of the node's latest complete checkpoint, or 0."""
        files = (self.folder / name).glob("checkpoints/*/checkpoint.json")
        return max((int(path.parent.name.rpartition("-")[2]) for path in files), default=0)

    def output(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def _read_trace(self) -> None:
        with open(self.folder / "trace", "rb") as file:
            file.seek(self._trace_position)
            *lines, _unfinished = file.read().split(b"\n")
        for line in lines:
            self._trace_position += len(line) + 1
            entry = TraceEntry(**json.loads(line))
            self.trace.append(entry)
            self._names[entry.launch] = entry.node

    def wait_until(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + _WAIT_SECONDS
        while not condition():
            assert time.monotonic() < deadline, f"waited {_WAIT_SECONDS:g} s until {what}"
            time.sleep(_POLL_SECONDS)
            self._read_trace()
        self._read_trace()

    def wait_for_rounds(self, names: str, count: int = 2) -> None:
        """Wait until each of these nodes has seen `count` more rounds that have exactly them as members."""
        begin = time.monotonic()

        def have_trained() -> bool:
            for name in names:
                codes = {worker.exitcode for worker in self.workers[name]}
                assert codes == {None}, f"{name} has exited with {codes}: {self.output(name)[-500:]}"
            witnesses = []
            for entry in self.entries("commit", names, begin):
                if {self._names[launch] for launch in entry.members} == set(names):
                    witnesses.append(entry.node)
            return all(witnesses.count(name) >= count for name in names)

        self.wait_until(have_trained, f"{names} train together")

    def wait_for_exit(self, names: Iterable[str]) -> set[int]:
        """Return the exit codes of the nodes' workers."""
        workers = [worker for name in names for worker in self.workers[name]]
        self.wait_until(lambda: not any(worker.is_alive() for worker in workers), f"{names} exit")
        return {worker.exitcode for worker in workers}

    def finish(self, names: str, method: Method | None = None) -> float | None:
        """End the job, and check that the nodes have the same model. Return its error, if there is a reference.

        Args:
            method: The reference, if the job's strategy is not a `Method` itself.
        """
        request = self.folder / "stop.new"
        request.write_text(str(self.last_step(MAIN) + 2))
        request.rename(self.folder / "stop")
        codes = self.wait_for_exit(names)
        assert codes == {0}, f"{names} have exited with {codes}"
        first, *others = [load_file(self.folder / name / "model" / "model.safetensors") for name in names]
        for other in others:
            torch.testing.assert_close(other, first, rtol=0, atol=0)
        method = method or self._strategy
        if not isinstance(method, Method):
            return None
        weights = parameters_to_vector(first[name] for name, _ in build_model().named_parameters())
        return compare_with_reference(method, self.trace, weights)
