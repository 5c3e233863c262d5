"""Creates the `Context` (rank, process groups, clock) for a user script that runs on real processes."""

from __future__ import annotations

import atexit
import gc
import hashlib
import logging
import os
import secrets
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from geartrain.common.devices import default_device_type
from geartrain.common.errors import ConfigurationError
from geartrain.common.torch_compat import make_local_store, make_prefix_store
from geartrain.core.trace.rank_log import RankLog
from geartrain.runtime.launch.launcher_env import detect_launcher
from geartrain.runtime.launch.loopback import default_to_loopback
from geartrain.runtime.launch.node_discovery import configure_network_interfaces, local_node_info, rendezvous_processes
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.real.context import RankConfig, RealContext

if TYPE_CHECKING:
    from geartrain.runtime.launch.watchdog.liveness import LivenessMonitor

logger = logging.getLogger(__name__)

_EXIT_POLL_SECONDS = 0.01
_MAX_EXIT_WAIT_SECONDS = 5.0
_PROGRAM_VARIABLE = "GEARTRAIN_PROGRAM"  # under `run --nodes`, the pool connects the ranks, and notices lost ones


@dataclass
class _ScriptState:
    """Global state of a user script: its `Context` and that context's default process group."""

    context: RealContext | None = None
    default_group: Any = None
    liveness: LivenessMonitor | None = None


_script_state = _ScriptState()


def set_script_context(ctx: RealContext) -> None:
    """Make `script_context` return `ctx` until the default process group changes."""
    _script_state.context = ctx
    _script_state.default_group = dist.group.WORLD


@contextmanager
def use_script_context(ctx: RealContext) -> Iterator[None]:
    """Make `script_context` return `ctx` during the block, and the earlier context after it."""
    context = _script_state.context
    default_group = _script_state.default_group
    set_script_context(ctx)
    try:
        yield
    finally:
        _script_state.context = context
        _script_state.default_group = default_group


def clear_script_context() -> None:
    """Drop the references to the context and its default process group."""
    _script_state.context = None
    _script_state.default_group = None


def script_context() -> RealContext:
    """Return this process's context, recreating it if the default process group has changed."""
    if _script_state.context is None or _script_state.default_group is not dist.group.WORLD:
        set_script_context(_create_context())
    assert _script_state.context is not None
    return _script_state.context


def _create_context() -> RealContext:
    recorder = RankLogRecorder(RankLog(0, "worker"))
    recorder.recording = False  # Without an engine, the log would grow and never be read.
    has_own_group = dist.is_initialized()
    _init_default_group()
    config = _make_rank_config(_default_device(has_own_group))
    everyone = _new_process_group("everyone", range(config.world_size))
    ctx = RealContext(config, recorder, dist.group.WORLD, everyone)
    _watch_heartbeats(ctx)
    atexit.register(_on_exit, ctx)
    return ctx


def _watch_heartbeats(ctx: RealContext) -> None:
    """Exit if a rank of the launch falls silent. Otherwise this one would wait for its process group's timeout."""
    if _script_state.liveness is not None or _PROGRAM_VARIABLE in os.environ:  # the processes are already watched
        return
    env = detect_launcher()
    if env is None or ctx.world_size == 1 or (env.rank, env.size) != (ctx.rank, ctx.world_size):
        return
    from geartrain.runtime.launch.watchdog.liveness import LivenessMonitor  # a single process never needs it

    # torchrun may keep its store across restarts, and with it the verdict on an earlier attempt.
    attempt = torch.tensor([secrets.randbits(63)], device=ctx.device)
    dist.broadcast(attempt, group=ctx.workers, group_src=0)
    store = make_prefix_store(ctx.workers.get_group_store(), f"geartrain/{attempt.item()}")
    _script_state.liveness = LivenessMonitor(store, env, ctx.nodes, on_silence=_exit_with_error, ranks_may_exit=True)
    atexit.register(_script_state.liveness.close)


def _init_default_group() -> None:
    """Initialize the default process group, unless the user's script already has."""
    if dist.is_initialized():
        return
    launch_env = detect_launcher()
    if launch_env is None or _PROGRAM_VARIABLE in os.environ:
        has_nccl = default_device_type() == "cuda" and dist.is_nccl_available()
        backend = "cpu:gloo,cuda:nccl" if has_nccl else "gloo"
        if launch_env is None:
            default_to_loopback()
            dist.init_process_group(backend, store=make_local_store(), rank=0, world_size=1)
            return
        if has_nccl:
            torch.cuda.set_device((launch_env.local_rank or 0) % torch.cuda.device_count())
        dist.init_process_group(backend)
        return
    store, topology = rendezvous_processes(launch_env)
    configure_network_interfaces(topology)
    if launch_env.rank == 0:
        logger.info("%s", topology)
    device = topology.cuda_index_by_rank[launch_env.rank] if topology.all_on_cuda else None
    if device is not None:
        torch.cuda.set_device(device)
    backend = "gloo" if device is None else "cpu:gloo,cuda:nccl"
    dist.init_process_group(
        backend, store=make_prefix_store(store, "default_pg"), rank=launch_env.rank, world_size=launch_env.size
    )


def _make_rank_config(device: torch.device) -> RankConfig:
    size = dist.get_world_size()
    node_ids = _all_gather_node_ids(device) if size > 1 else [0]
    names = list(dict.fromkeys(node_ids))
    return RankConfig(
        rank=dist.get_rank(),
        world_size=size,
        num_workers=size,
        role="worker",
        device=device,
        seed=0,
        nodes=tuple(names.index(node_id) for node_id in node_ids),
        make_group=_new_process_group,
        exit_with_error=_exit_with_error,
        on_step=lambda step: None,
    )


def _all_gather_node_ids(device: torch.device) -> list[int]:
    """Return a hash of each rank's node. This sends tensors, since object collectives unpickle what peers send."""
    digest = hashlib.sha256(local_node_info().machine.encode()).digest()
    node_id = torch.tensor([int.from_bytes(digest[:8], signed=True)], device=device)
    node_ids = [torch.empty_like(node_id) for _ in range(dist.get_world_size())]
    dist.all_gather(node_ids, node_id)
    return torch.cat(node_ids).tolist()


def _default_device(has_own_group: bool) -> torch.device:
    """Return the accelerator, unless the script has chosen gloo or its ranks cannot communicate on that device."""
    device_type = default_device_type()
    is_free_to_choose = dist.get_world_size() == 1 and not has_own_group
    # For a pool's group, only `get_backend` has the name that was asked for.
    if device_type == "cuda" and (is_free_to_choose or "nccl" in dist.get_backend_config() + dist.get_backend()):
        return torch.device("cuda", torch.cuda.current_device())
    if device_type == "mps" and is_free_to_choose:
        return torch.device("mps", 0)
    return torch.device("cpu")


def _new_process_group(name: str, ranks: Sequence[int], gloo: bool = False) -> Any:
    if list(ranks) != sorted(ranks):
        raise ConfigurationError(
            f"the ranks of a script's process group must be in ascending order, got {tuple(ranks)}"
        )
    group = dist.new_group(list(ranks), backend="gloo" if gloo else None)
    return None if group is dist.GroupMember.NON_GROUP_MEMBER else group


def _exit_with_error(error: BaseException) -> None:
    """Exit the process after an error in a background task. torchrun stops the other ranks."""
    traceback.print_exception(error)
    os._exit(1)


def _on_exit(ctx: RealContext) -> None:
    """Mark the context as shutting down and release process groups that the script destroyed.

    Their threads would abort the process if they called into Python after interpreter shutdown.
    """
    ctx.shutting_down = True
    if not dist.is_initialized():
        clear_script_context()
        del ctx.workers, ctx.everyone
        gc.collect()
    _wait_for_gloo_threads()


def gloo_thread_states() -> list[str]:
    """Return the state of each of gloo's threads in this process, such as "R" for runnable. Empty except on Linux."""
    states = []
    for path in Path("/proc/self/task").glob("*/stat"):
        with suppress(OSError):
            _, found, fields = path.read_text().partition("(pt_gloo_runloop) ")
            if found:
                states.append(fields[0])
    return states


def _wait_for_gloo_threads() -> None:
    """Let gloo free its last collective. It does that after waking the caller, and needs the interpreter for it."""
    deadline = time.monotonic() + _MAX_EXIT_WAIT_SECONDS
    time.sleep(_EXIT_POLL_SECONDS)  # a thread that waits for the GIL does not count as runnable
    while "R" in gloo_thread_states() and time.monotonic() < deadline:
        time.sleep(_EXIT_POLL_SECONDS)
