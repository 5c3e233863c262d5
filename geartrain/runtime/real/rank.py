"""Makes the calling process one rank of a run, whoever started it.

Two worlds share one store under different prefixes. The default group has only the workers, as user code expects. The
context's `everyone` group also has the services. Groups use NCCL if their ranks have CUDA devices, and gloo otherwise.
On a pool, they use its links instead.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.torch_compat import make_gloo_group, make_nccl_group, make_prefix_store
from geartrain.common.torch_compat.object_collectives import serialize_objects_with
from geartrain.common.torch_compat.process_group_registry import ProcessGroupArgs, temporary_process_groups
from geartrain.common.torch_compat.replaced_backends import replaced_backends
from geartrain.core.context import Context
from geartrain.core.task.rng import including_generator_of
from geartrain.runtime.launch.child_processes import temporary_environ
from geartrain.runtime.launch.cuda_timestamps import DeviceTimestamps
from geartrain.runtime.launch.links import RunLinks
from geartrain.runtime.launch.messages import decode_message, encode_message
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.launch.watchdog.deadline import DEFAULT_TIMEOUT, GROUP_TIMEOUT
from geartrain.runtime.real.context import RankConfig, RealContext
from geartrain.runtime.real.logging_process_group import (
    RecordingGroup,
    connect_nccl,
    log_all_process_groups,
    make_rank_group,
)
from geartrain.runtime.real.script_context import use_script_context


@dataclass(frozen=True, kw_only=True)
class RankLayout:
    """What all ranks of a run know about it.

    Attributes:
        roles: Role of each rank, workers first.
        nodes: Node of each rank.
        devices: Local CUDA index of each rank, or None for the CPU.
        timeout: Seconds without progress after which the run is aborted.
        on_local_cluster: See `Context`. False under a launcher, whose nodes are the real machines.
        uses_mps: Whether the only rank computes on an Apple GPU.
    """

    roles: tuple[str, ...]
    nodes: tuple[int, ...]
    devices: tuple[int | None, ...]
    seed: int
    timeout: float = DEFAULT_TIMEOUT
    on_local_cluster: bool = False
    uses_mps: bool = False

    def __post_init__(self) -> None:
        if self.uses_mps and len(self.roles) > 1:
            raise ConfigurationError(
                "an Apple GPU supports one process, but this run has {}; give {}",
                len(self.roles),
                Option("device", "cpu"),
            )

    @property
    def num_workers(self) -> int:
        return self.roles.count("worker")

    @property
    def backend(self) -> str:
        """The backend of the workers' default group."""
        return "gloo" if self.devices[0] is None else "cpu:gloo,cuda:nccl"


@contextmanager
def open_rank(
    layout: RankLayout,
    rank: int,
    connect_store: Callable[[], Any],
    recorder: RankLogRecorder,
    *,
    exit_with_error: Callable[[BaseException], None],
    on_step: Callable[[int], None] = lambda step: None,
    links: RunLinks | None = None,
) -> Iterator[RealContext]:
    """Connect to the other ranks, and yield this one's context once all are ready.

    Leaving the block destroys the run's process groups, which looks like a failure to ranks that still use them. The
    caller gets back its own default group and environment.

    Args:
        connect_store: Returns a new connection to a store that only this run uses.
        recorder: The caller sets its time origin inside the block.
        exit_with_error, on_step: See `RankConfig`.
        links: Carry all groups, in place of gloo and NCCL.
    """
    size = len(layout.roles)
    num_workers = layout.num_workers
    index = layout.devices[rank]
    device = torch.device("cpu") if index is None else torch.device("cuda", index)
    if layout.uses_mps:
        device = torch.device("mps", 0)
    store = connect_store()

    def make_group(name: str, ranks: Sequence[int], gloo: bool = False) -> dist.ProcessGroup | None:
        if rank not in ranks:
            return None
        if links is not None:
            return make_rank_group(links.group(name, ranks), recorder, name, ranks, num_workers, None)
        # Groups with a CPU rank carry only point-to-point messages, which go through the host.
        cuda = not gloo and all(layout.devices[member] is not None for member in ranks)
        make = make_nccl_group if cuda else make_gloo_group
        inner = make(make_prefix_store(store, name), ranks.index(rank), len(ranks), GROUP_TIMEOUT)
        return make_rank_group(inner, recorder, name, ranks, num_workers, device if cuda else None)

    with ExitStack() as stack:
        recorder.recording = False
        if device.type == "cuda":
            torch.cuda.set_device(device)
            recorder.device_times = DeviceTimestamps(lambda: recorder.origin)
        stack.enter_context(including_generator_of(device))
        stack.enter_context(temporary_process_groups())
        stack.enter_context(serialize_objects_with(encode_message, decode_message))
        log_all_process_groups(recorder, through_host="tagged")
        if links is not None:
            stack.enter_context(_groups_on_links(links, recorder, store, rank, num_workers))

        workers = None
        if rank < num_workers:
            stack.enter_context(temporary_environ(_worker_environment(layout, rank)))
            worker_store = make_prefix_store(store, "workers")
            dist.init_process_group(
                layout.backend, store=worker_store, rank=rank, world_size=num_workers, timeout=GROUP_TIMEOUT
            )
            workers = dist.group.WORLD
        if isinstance(workers, RecordingGroup) and device.type == "cuda" and links is None:
            connect_nccl(workers, device)
        everyone = make_group("everyone", range(size))
        assert everyone is not None, "every rank belongs to the world group"

        config = RankConfig(
            rank=rank,
            world_size=size,
            num_workers=num_workers,
            role=layout.roles[rank],
            device=device,
            seed=layout.seed,
            nodes=layout.nodes,
            on_local_cluster=layout.on_local_cluster,
            make_group=make_group,
            make_store=lambda name: make_prefix_store(connect_store(), name),
            exit_with_error=exit_with_error,
            on_step=on_step,
            links=links,
        )
        ctx = RealContext(config, recorder, workers, everyone)
        stack.enter_context(use_script_context(ctx))
        everyone.barrier().wait()
        try:
            yield ctx
        finally:
            ctx.shutting_down = True


def _groups_on_links(
    links: RunLinks, recorder: RankLogRecorder, store: Any, rank: int, num_workers: int
) -> AbstractContextManager[None]:
    """Return a context in which PyTorch's own functions create recorded groups on `links`."""

    def create(group: ProcessGroupArgs) -> dist.ProcessGroup:
        return RecordingGroup(links.group(group.name, group.ranks), recorder, group.name, group.ranks, "all")

    return replaced_backends(create, lambda *_: (store, rank, num_workers))


def run_main(main: Callable[[Context], Any], ctx: RealContext) -> Any:
    """Record `main(ctx)` and its background tasks in the rank's log, and return its result."""
    recorder = ctx.recorder
    recorder.recording = True
    result = main(ctx)
    ctx.finish()
    recorder.log.end = recorder.now()
    recorder.recording = False
    return result


def _worker_environment(layout: RankLayout, rank: int) -> dict[str, str]:
    """Return torchrun's variables as if only the workers had been launched."""
    local_world_size = layout.num_workers
    # On a single node, `nodes` comes from the cluster description and may name several.
    if os.environ.get("LOCAL_WORLD_SIZE") != str(len(layout.roles)):
        local_world_size = layout.nodes[: layout.num_workers].count(layout.nodes[rank])
    return {
        "RANK": str(rank),
        "LOCAL_RANK": os.environ.get("LOCAL_RANK", "0"),
        "WORLD_SIZE": str(layout.num_workers),
        "LOCAL_WORLD_SIZE": str(local_world_size),
    }
