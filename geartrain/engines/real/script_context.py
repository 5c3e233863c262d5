"""The context of a user's own script on real processes: under torchrun, `geartrain run`, another launcher, or alone."""

from __future__ import annotations

import atexit
import gc
import os
import sys
import traceback
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from geartrain.common.errors import ConfigurationError
from geartrain.common.torch_compat import prefixed, store_of_one
from geartrain.engines.launch.environment import launched
from geartrain.engines.launch.hosts import listen_where_needed, meet, this_place
from geartrain.engines.launch.loopback import stay_on_host
from geartrain.engines.launch.rank_process import RankProcess
from geartrain.engines.launch.recorder import Recorder
from geartrain.engines.real.context import RankSettings, RealContext
from geartrain.perf.trace.log import RankLog


@dataclass
class _Here:
    """This process: the rank that an engine made of it, and its context with the default group that it was made for."""

    process: RankProcess | None = None
    context: RealContext | None = None
    world: Any = None


_here = _Here()


def is_rank(process: RankProcess) -> None:
    """An engine says which of its ranks this process is."""
    _here.process = process


def remember(ctx: RealContext) -> None:
    """The context that `script_context` hands out as long as the default group stays."""
    _here.context, _here.world = ctx, dist.group.WORLD


def script_context() -> RealContext:
    """This process's context; a new one when the default group is another than before."""
    if _here.context is None or _here.world is not dist.group.WORLD:
        remember(_make())
    assert _here.context is not None
    return _here.context


def _make() -> RealContext:
    process = _here.process
    if process is None:
        recorder = Recorder(RankLog(0, "worker"))
        recorder.recording = False  # nobody would read what a long run writes down
    else:
        recorder = process.recorder
    recording, recorder.recording = recorder.recording, False  # what setting up sends is not the script's
    try:
        _join()
        ctx = RealContext(_settings(process), recorder, dist.group.WORLD, _group("everyone", range(_size())))
    finally:
        recorder.recording = recording
    atexit.register(_leave, ctx)
    return ctx


def _join() -> None:
    """Make the default group, unless the script has done so."""
    if dist.is_initialized():
        return
    found = launched()
    if found is None:
        stay_on_host()
        dist.init_process_group("gloo", store=store_of_one(), rank=0, world_size=1)
        return
    store, together = meet(found)
    listen_where_needed(together)
    if found.rank == 0 and _here.process is None:
        print(f"geartrain: {together}", file=sys.stderr)
    device = together.devices[found.rank] if together.on_devices else None
    if device is not None:
        torch.cuda.set_device(device)
    backend = "gloo" if device is None else "cpu:gloo,cuda:nccl"
    dist.init_process_group(backend, store=prefixed(store, "default_pg"), rank=found.rank, world_size=found.size)


def _size() -> int:
    return dist.get_world_size()


def _settings(process: RankProcess | None) -> RankSettings:
    size = _size()
    hosts: list[Any] = [None] * size
    dist.all_gather_object(hosts, this_place().machine)
    names = list(dict.fromkeys(hosts))
    return RankSettings(
        rank=dist.get_rank(),
        world_size=size,
        num_workers=size,
        role="worker",
        device=_device(),
        seed=0,
        nodes=tuple(names.index(host) for host in hosts),
        make_group=_group,
        fail=_fail if process is None else process.fail,
        on_step=_ignore if process is None else process.on_step,
    )


def _device() -> torch.device:
    """The current CUDA device where the default group is NCCL's, else the CPU."""
    if torch.cuda.is_available() and "nccl" in dist.get_backend_config():
        return torch.device("cuda", torch.cuda.current_device())
    return torch.device("cpu")


def _group(name: str, ranks: Sequence[int]) -> Any:
    if list(ranks) != sorted(ranks):
        raise ConfigurationError(f"a group of a script's ranks is in ascending order; {tuple(ranks)} is not")
    group = dist.new_group(list(ranks))
    return None if group is dist.GroupMember.NON_GROUP_MEMBER else group


def _fail(error: BaseException) -> None:
    """An error in a lane ends the process, as one in the main thread does; torchrun ends the others."""
    traceback.print_exception(error)
    os._exit(1)


def _ignore(step: int) -> None:
    return


def _leave(ctx: RealContext) -> None:
    """What lanes are blocked in may break from now on.

    Groups that the script has destroyed are let go while Python still runs: their threads would end the process with an
    abort if they wanted Python after that.
    """
    ctx.leaving = True
    if not dist.is_initialized():
        _here.context = _here.world = None
        del ctx.workers, ctx.everyone
        gc.collect()
