"""A rank of a program that was written for torchrun. `sitecustomize.py` calls the two functions at the end."""

from __future__ import annotations

import atexit
import gc
import io
import logging
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from geartrain.common.errors import ConfigurationError, GeartrainError, RunError
from geartrain.common.logs import log_beside_script
from geartrain.common.torch_compat.process_group_registry import ProcessGroupArgs
from geartrain.common.torch_compat.process_groups import CollectiveCall, ForwardCollectiveFn, Store
from geartrain.common.torch_compat.replaced_backends import replaced_backends
from geartrain.network.group import ChannelGroup
from geartrain.network.mailbox import Mailbox
from geartrain.pool.environment import SEED_VARIABLE
from geartrain.pool.fixed.rank import PoolRank, pool_rank
from geartrain.pool.programs.folder import MirroredFolder
from geartrain.pool.programs.lookups import take_missed_paths
from geartrain.pool.programs.mirror import Mirror
from geartrain.pool.programs.paths import MirroredPaths
from geartrain.pool.programs.settings import JOINED_VARIABLE, PROGRAM_VARIABLE, START_VARIABLE, ProgramSettings

logger = logging.getLogger(__name__)

_FINISHED_TAG, _GONE_TAG = range(2)
_SECONDS_AFTER_ERROR = 5.0  # for which a rank that has failed still exchanges files
_POLL_SECONDS = 0.005

_NO_GROUP = """\
geartrain: this script trains without having called `init_process_group`, so each machine would
train a model of its own. `geartrain run --nodes` is for programs written for torchrun.
  start other scripts with `geartrain run SCRIPT`; on CPUs, a Hugging Face Trainer needs `use_cpu=True`"""


class ProgramGroup(ChannelGroup):
    """A group that mirrors files before the collectives after which programs read each other's."""

    def __init__(self, mailbox: Mailbox, mirror: Mirror, arguments: ProcessGroupArgs) -> None:
        super().__init__(mailbox, arguments.name, arguments.ranks, arguments.timeout)
        self._mirror = mirror

    def launch(self, call: CollectiveCall, forward: ForwardCollectiveFn) -> dist.Work:
        # Objects travel as bytes. They may name a file, or, in `torch.distributed.checkpoint`, say that it is written.
        tensors = [tensor for item in call.items for tensor in (*item.inputs, *item.outputs)]
        if call.kind == "barrier" or any(tensor.dtype == torch.uint8 for tensor in tensors):
            self._mirror.push_to_all()
        else:
            self._mirror.push_if_due()
        return super().launch(call, forward)


class ProgramRank:
    """This process's part of the job, from its first group to its exit.

    At its exit, a rank tells the others two things. It has *finished* when all its messages have arrived, so waiting
    for another one is an error. It is *gone* when the main node has its files, and it takes no more.
    """

    def __init__(self, connection: PoolRank, paths: MirroredPaths, start_ns: int) -> None:
        self._connection = connection
        self._pid = os.getpid()
        self._root = paths.root
        self._has_trained = False
        self._has_left = False
        self._mailbox = Mailbox(connection.channel("groups"))
        self._exits = connection.channel("exits")
        self._peers = [peer for peer in range(connection.size) if peer != connection.rank]
        self._finished = {peer: self._exits.receive(peer, _FINISHED_TAG, 0) for peer in self._peers}
        self._gone = {peer: self._exits.receive(peer, _GONE_TAG, 0) for peer in self._peers}
        for peer, finished in self._finished.items():
            finished.add_done_callback(partial(self._note_exit, peer))

        machine = connection.nodes[connection.rank]
        folder = None
        self._dependents: list[int] = []  # the ranks whose files this one sends
        if connection.nodes.index(machine) == connection.rank:
            names = [member.name for member in connection.assignment.attempt.machines]
            folder = MirroredFolder(paths, machine, names, start_ns)
            self._dependents = [peer for peer in self._peers if connection.nodes[peer] == machine]
        self._mirror = Mirror(connection.channel("files"), folder, self._gone)
        self._backends = ExitStack()  # never closed: a program may create groups until it exits
        self._backends.enter_context(replaced_backends(self._create_group, self._meet))

    def check_inputs(self) -> None:
        """Call before each step. Only the first one stops a rank that lacks a file, since no work is lost then."""
        if self._has_left or os.getpid() != self._pid:
            return
        if self._lacks_inputs() and not self._has_trained:
            raise RunError("this rank has looked for files that were not sent")
        self._has_trained = True

    def leave(self, error: BaseException | None) -> bool:
        """Call at the process's exit. Return whether its files have been mirrored."""
        if self._has_left or os.getpid() != self._pid:  # a data loader's worker is a fork
            return True
        self._has_left = True
        rank = self._connection.rank
        timeout = None if error is None else _SECONDS_AFTER_ERROR
        if error is not None:
            self._mailbox.channel.abort(f"rank {rank} has failed with {type(error).__name__}")
        _flush_open_files()
        while not self._mailbox.is_delivered():
            time.sleep(_POLL_SECONDS)
        for peer in self._peers:
            self._exits.send(peer, _FINISHED_TAG, b"")
        wait([self._finished[peer] for peer in self._dependents], timeout)
        is_mirrored = True
        try:
            self._lacks_inputs()  # the main node's advice may explain an error
            self._mirror.push_to_main()
        except (GeartrainError, RuntimeError) as problem:
            is_mirrored = False
            if error is None:
                logger.error("%s", "; ".join(map(str.strip, str(problem).splitlines())))
        if rank == 0:  # it holds the store and the project's folder
            wait(self._gone.values(), timeout)
        sends = {peer: self._exits.send(peer, _GONE_TAG, b"") for peer in self._peers}
        for peer, send in sends.items():
            either: list[Future[Any]] = [send, self._gone[peer]]
            wait(either, timeout, FIRST_COMPLETED)
        self._mirror.close()
        self._mailbox.close()
        self._connection.close()
        return is_mirrored

    def _lacks_inputs(self) -> bool:
        names = [Path(path).relative_to(self._root).as_posix() for path in take_missed_paths()]
        return self._mirror.lacks_inputs([name for name in names if name.isprintable()])

    def _note_exit(self, peer: int, _: object) -> None:
        self._mailbox.note_exit(peer)

    def _create_group(self, arguments: ProcessGroupArgs) -> dist.ProcessGroup:
        return ProgramGroup(self._mailbox, self._mirror, arguments)

    def _meet(self, rank: int, world_size: int) -> tuple[Store, int, int]:
        own = self._connection
        if rank not in (-1, own.rank) or world_size not in (-1, own.size):
            raise ConfigurationError(
                f"the program asks to be rank {rank} of {world_size}, but this process is rank {own.rank} of "
                f"{own.size}\n  take them from the variables RANK and WORLD_SIZE, as under torchrun"
            )
        return own.store, own.rank, own.size


def _flush_open_files() -> None:
    """Python writes out the files that a program has left open only after its last handler has run."""
    for value in gc.get_objects():
        if type(value) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with suppress(OSError, ValueError, RuntimeError):
                value.flush()


@cache
def _join() -> ProgramRank:
    folder_of_start = Path(os.environ[SEED_VARIABLE].partition(":")[2])
    try:
        (folder_of_start / f"joined-{os.environ['RANK']}").touch(exist_ok=False)
    except FileExistsError:
        raise ConfigurationError(
            "on a pool, only one process of each rank can call init_process_group, and another one has\n"
            "  start each program with its own `geartrain run --nodes`, and let that create the ranks"
        ) from None
    os.environ[JOINED_VARIABLE] = "1"
    log_beside_script()
    start_ns, _, root = os.environ[START_VARIABLE].partition(":")
    settings = ProgramSettings.model_validate_json(os.environ[PROGRAM_VARIABLE])
    rank = ProgramRank(pool_rank(), MirroredPaths(Path(root), settings.exclude), int(start_ns))
    exit_at_once = os._exit

    def leave_and_exit(code: int) -> NoReturn:
        exit_at_once(code if rank.leave(SystemExit(code) if code else None) else code or 1)

    def leave() -> None:
        if not rank.leave(getattr(sys, "last_value", None)):  # Python sets it for an exception that nobody has caught
            exit_at_once(1)

    atexit.register(leave)
    os._exit = leave_and_exit  # type: ignore[assignment]
    return rank


def init_process_group(original: Callable[..., None], *args: Any, **options: Any) -> None:
    """Create the pool's group, whichever backend and address the program names."""
    _join()
    original(*args, **options)
    dist.barrier()  # as with gloo, all ranks have then started. What they have written so far is mirrored


def check_optimizer_step() -> None:
    """Stop a script that has never created a group, or that lacks some of its files."""
    if JOINED_VARIABLE not in os.environ and os.environ.get("WORLD_SIZE", "1") != "1":
        raise SystemExit(_NO_GROUP)
    if not torch.compiler.is_compiling() and _join.cache_info().currsize:
        _join().check_inputs()
