"""What runs in the process of a rank: its environment, its clock and output, and the script as `__main__`."""

from __future__ import annotations

import atexit
import logging
import multiprocessing.util
import os
import random
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import numpy.random  # which numpy itself would load in each rank
import torch
import torch.multiprocessing
from torch.optim.optimizer import register_optimizer_step_post_hook

from geartrain.common.errors import RankFailed, ScriptError
from geartrain.common.seeding import stream_seed
from geartrain.common.torch_compat import new_world, redirected_groups
from geartrain.common.usercode.exit_guard import exit_status
from geartrain.common.usercode.main_module import MainModule
from geartrain.common.usercode.stack_frames import place_text, places, program_begins_in
from geartrain.engines.simulated.compute import ChargeMode
from geartrain.engines.simulated.script.clock import install_clock
from geartrain.engines.simulated.script.compiling import let_compile
from geartrain.engines.simulated.script.context import World, enter_world
from geartrain.engines.simulated.script.group import BACKEND
from geartrain.engines.simulated.script.link import Link, Shared, become, of_process
from geartrain.engines.simulated.script.rpc import let_call
from geartrain.engines.simulated.script.store import FileStore, RemoteStore, TCPStore
from geartrain.perf.capture import accounting
from geartrain.perf.compute.compute import Missing


@dataclass(frozen=True)
class Program:
    """A script as a rank runs it.

    Args:
        main: what runs.
        environment: what a rank finds in its environment besides the process's own, by rank.
        seed: of the random states that a rank starts with.
        real_clock: leave `time` alone.
        gpus: let scripts have the cluster's GPUs.
    """

    main: MainModule
    environment: Mapping[int, Mapping[str, str]]
    seed: int
    real_clock: bool
    gpus: bool


def run_rank(program: Program, world: World, link: Link, mode: ChargeMode | None) -> None:
    """Be a rank until its program has ended, and tell how it did. Called in a process of its own; never returns."""
    become(link)
    enter_world(world)
    rank, status = world.rank, 1
    notes: list[str] = []
    setattr(Missing, "tell", notes.append)  # noqa: B010  (a warning would look like one of the script's)
    try:
        _make_process(program, rank, link)
        gpu = link.shared.gpu
        if gpu is not None:
            gpu.install()
        with ExitStack() as stack:
            stack.enter_context(redirected_groups(BACKEND, RemoteStore(), rank, len(program.environment)))
            if mode is not None:
                stack.enter_context(mode)
                accounting.listen(mode, mode.repeats)
            _run_as_main(program, rank)
        _leave_python()
        _end_lines()
        link.ask("end", [*notes, *([gpu.finish()] if gpu is not None else [])])
        status = 0
    except BaseException as error:
        _end_lines()
        link.fail(error)
    finally:
        os._exit(status)


def _run_as_main(program: Program, rank: int) -> None:
    """Run the script; `sys.exit` with a status other than 0 fails the rank."""
    try:
        program.main.run()
    except SystemExit as leaving:
        if leaving.code not in (None, 0):
            raise RankFailed(
                f"rank {rank} left early, with {exit_status(leaving.code)}; a rank must reach the end of its script",
                rank=rank,
            ) from leaving


program_begins_in(_run_as_main)


def _leave_python() -> None:
    """What Python does when a program ends, before it takes the process down."""
    shut_down: Any = threading
    shut_down._shutdown()
    run_all: Any = atexit
    run_all._run_exitfuncs()


def _end_lines() -> None:
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, Output):
            stream.finish()
        else:
            stream.flush()


# --- the process ------------------------------------------------------------------------------------------------------


def _make_process(program: Program, rank: int, link: Link) -> None:
    """Let this process look like one that a launcher has started for the script."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # whoever started the run ends it
    _forget_exits()
    os.environ.update(program.environment[rank])
    prefix = f"[{rank}] " if len(program.environment) > 1 else ""
    streams: Any = sys
    streams.stdout, streams.stderr = (Output(link, name, getattr(sys, name), prefix) for name in ("stdout", "stderr"))
    torch.set_num_threads(1)
    torch.backends.mha.set_fastpath_enabled(False)  # it runs a whole layer as one operation, which has no price
    new_world()
    seeds = [stream_seed(program.seed, rank, purpose) for purpose in ("torch", "python", "numpy")]
    torch.manual_seed(seeds[0])
    random.seed(seeds[1])
    numpy.random.seed(seeds[2] % 2**32)
    let_call(rank, len(program.environment))
    modules = [sys.modules[f"torch.distributed{name}"] for name in ("", ".distributed_c10d", ".rendezvous")]
    for module in modules:
        for store in (TCPStore, FileStore):
            if hasattr(module, store.__name__):
                setattr(module, store.__name__, store)
    _refuse_launchers(rank)
    register_optimizer_step_post_hook(lambda *_: _count_step(link.shared))
    let_compile(None if program.real_clock else install_clock(link))


def _forget_exits() -> None:
    """At its end, do what any new process does, and nothing that the process which forked it would do."""
    forget: Any = atexit
    forget._clear()
    finalize: Any = weakref.finalize
    for known in list(finalize._registry):
        known.atexit = False
    finalize._registered_with_atexit = False
    processes: Any = multiprocessing.util
    processes._finalizer_registry.clear()
    for leave in (logging.shutdown, processes._exit_function):
        atexit.register(leave)


def _count_step(shared: Shared) -> None:
    shared.steps += 1


class Output:
    """A text stream that the kernel's process writes, in the order of virtual time.

    Args:
        link: of this process.
        name: "stdout" or "stderr".
        stream: answers all else.
        prefix: stands before each line, which then is written when it is complete; without one, text is written as it
            comes.
    """

    def __init__(self, link: Link, name: str, stream: Any, prefix: str) -> None:
        self._link, self._name, self._stream, self._prefix, self._line = link, name, stream, prefix, ""

    def write(self, text: str) -> int:
        if of_process() is None:  # in a process that the rank has started
            return int(self._stream.write(text))
        if not self._prefix:
            self._link.tell("print", self._name, text)
            return len(text)
        *lines, rest = (self._line + text).split("\n")
        self._line = rest.rpartition("\r")[2]  # what a progress bar writes over is gone
        if lines:
            whole = "".join(f"{self._prefix}{_last_written(line)}\n" for line in lines)
            self._link.tell("print", self._name, whole)
        return len(text)

    def flush(self) -> None:
        return

    def finish(self) -> None:
        """Write a line that was never ended."""
        if self._line:
            self.write("\n")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def _last_written(line: str) -> str:
    return line.removesuffix("\r").rpartition("\r")[2]


def _refuse_launchers(rank: int) -> None:
    """A script that starts its ranks itself would start them in each rank."""

    def refused(name: str) -> Callable[..., Any]:
        def refuse(*args: Any, **kwargs: Any) -> Any:
            where = "".join(f"\n      {place_text(place)}" for place in list(places(sys._getframe(1)))[-1:])
            raise ScriptError(
                f"rank {rank} calls torch.multiprocessing.{name}, which is not possible in a simulation{where}\n"
                "  change:  let `geartrain simulate --ranks N` start the ranks: read RANK and WORLD_SIZE "
                "from the environment"
            )

        return refuse

    spawning: Any = sys.modules["torch.multiprocessing.spawn"]
    multiprocessing: Any = torch.multiprocessing
    for name in ("spawn", "start_processes"):
        setattr(spawning, name, refused(name))
        setattr(multiprocessing, name, refused(name))
