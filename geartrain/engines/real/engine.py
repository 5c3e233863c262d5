"""`RealEngine`: ranks are processes of this host, joined by `torch.distributed`; and any torchrun script, recorded.

Two worlds, each on a prefix of one store: the default one has the workers only, as a user's program expects; `everyone`
has the services too and is reached through the context. Groups are gloo, or NCCL where there are enough CUDA devices.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, ClassVar, Literal

import torch
import torch.distributed as dist
from torch.distributed.rendezvous import rendezvous

from geartrain.common.errors import ConfigurationError
from geartrain.common.resource_limits import check_whole
from geartrain.common.torch_compat import enter_group, gloo_group, nccl_group, prefixed
from geartrain.common.usercode.main_module import MainModule
from geartrain.engines.base import Engine, Trains, check_events
from geartrain.engines.elastic import SAVED_EVERY, saving
from geartrain.engines.launch.device_times import DeviceTimes
from geartrain.engines.launch.local import PATIENCE, launch, spares_none
from geartrain.engines.launch.loopback import address_stores
from geartrain.engines.launch.multinode.assignment import devices_of
from geartrain.engines.launch.multinode.command import coordinator
from geartrain.engines.launch.multinode.coordinator import SlotHosts
from geartrain.engines.launch.rank_process import RankProcess, run_exit_functions
from geartrain.engines.launch.resume import go_on, go_on_as_script
from geartrain.engines.launch.supervisor import ThisHost, left, may_be_lost, supervised
from geartrain.engines.real.context import RankSettings, RealContext
from geartrain.engines.real.recording_group import RecordingGroup, record_all_groups
from geartrain.engines.real.script_context import is_rank, remember
from geartrain.perf.cluster.placement import Placement, ServicePlace
from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.trace.log import RunRecord
from geartrain.training.core.context import Context
from geartrain.training.trainer import Training

Kind = Literal["cpu", "cuda"]


class RealEngine(Engine):
    """Runs ranks as processes of this host.

    Args:
        device: where tensors live; by default CUDA where there is a device for each worker, else the CPU.
        patience: seconds after which a run in which no rank goes on is ended with a DeadlockError.
        max_restarts: how often all ranks begin again when one has failed, as torchrun's option: a `Training` from its
            last checkpoint, any other program from its beginning. `RunRecord.restarts` tells of them.

    Example:
        record = RealEngine().run(main, load_cluster("ethernet-1g"), workers=2)
    """

    name: ClassVar[str] = "real"
    capabilities: ClassVar[frozenset[str]] = frozenset({"real_time", "gpu"})

    def __init__(self, device: Kind | None = None, patience: float = PATIENCE, max_restarts: int = 0) -> None:
        check_whole("max_restarts", max_restarts, least=0)
        self.device, self.patience, self.max_restarts = device, patience, max_restarts

    def run(
        self,
        main: Callable[[Context], Any],
        cluster: Cluster,
        *,
        workers: int,
        services: Sequence[ServicePlace] = (),
        seed: int = 0,
        meta: bool = False,
    ) -> RunRecord:
        """See `Engine.run`. The cluster says which ranks share a node; the run takes the time that this host takes.

        Training with a method that survives it goes on when a worker's process dies; `RunRecord.lost` says so. If it
        may restart, another worker takes the place of the lost one, with the state of a peer.
        """
        if meta:
            raise ConfigurationError(
                "the real engine needs real tensors and cannot run with meta=True; use the simulated engine for that"
            )
        check_events(cluster, self.name)
        if self.max_restarts and isinstance(main, Training):
            with saving(main, SAVED_EVERY) as main:
                return self._run(main, Placement(cluster, workers, services), seed)
        return self._run(main, Placement(cluster, workers, services), seed)

    def _run(self, main: Callable[[Context], Any], placement: Placement, seed: int) -> RunRecord:
        workers, size = placement.num_workers, placement.num_ranks
        roles = [placement.role(rank) for rank in range(size)]
        survives = isinstance(main, Trains) and main.on_lost_worker == "survives"
        leader = coordinator()
        hosts: SlotHosts | None = None
        if leader is not None:
            assignment = leader.assign(workers, placement.services)
            hosts, nodes, devices = leader.hosts(assignment), assignment.machines, assignment.devices
        else:
            nodes, devices = placement.nodes, devices_of(workers, (0,) * size, [_seen()] * size)
        program = FunctionProgram(main, workers, seed, self._devices(devices, workers), nodes, survives)
        how = started_by(hosts, survives)
        return launch(program, roles, patience=self.patience, max_restarts=self.max_restarts, **how)

    def _devices(self, found: tuple[int | None, ...], workers: int) -> tuple[int | None, ...]:
        """What ranks use of the devices that they could have."""
        if self.device == "cuda" and None in found[:workers]:
            raise ConfigurationError(
                f'{workers} workers need a CUDA device each, and there are fewer; use fewer workers, or device="cpu"'
            )
        return (None,) * len(found) if self.device == "cpu" else found


def _seen() -> tuple[str, ...]:
    """The CUDA devices of this machine."""
    return tuple(map(str, range(torch.cuda.device_count()))) if torch.cuda.is_available() else ()


def started_by(hosts: SlotHosts | None, survives: bool) -> dict[str, Any]:
    """Arguments of `launch` for ranks in slots, or, without any, on this machine."""
    spares = may_be_lost if survives else spares_none
    if hosts is not None:
        return {"start": supervised(hosts, spares), "spares": spares, "send": hosts.send}
    return {"start": supervised(ThisHost(), spares), "spares": spares} if survives else {}


def launch_script(
    script: str | os.PathLike[str],
    args: Sequence[str] = (),
    *,
    ranks: int,
    patience: float = PATIENCE,
    module: bool = False,
    max_restarts: int = 0,
) -> RunRecord:
    """Run a script written for torchrun on `ranks` processes and record what its process groups do.

    The script sees what torchrun gives it: the variables RANK, WORLD_SIZE, LOCAL_RANK, MASTER_ADDR, ..., its arguments
    in `sys.argv`, itself as `__main__`. With more than one rank, each line of its output begins with "[rank] ". With
    `module`, `script` is the name of a module, as after `python -m`.

    When a rank fails, all of them begin again up to `max_restarts` times, as under torchrun: it is for the script to go
    on from what it has saved.

    Raises RankFailed, and DeadlockError when no rank has gone on for `patience` seconds; on Ctrl-C the record so far
    comes back with `interrupted` set.
    """
    main = MainModule(str(script), tuple(args), module)
    main.check()
    if ranks < 1:
        raise ConfigurationError(f"{ranks} ranks cannot run a script; give a number of ranks of at least 1")
    check_whole("max_restarts", max_restarts, least=0)
    leader = coordinator()
    how = started_by(leader.hosts(leader.assign(ranks, ())) if leader else None, survives=False)
    return launch(
        ScriptProgram(main),
        ["worker"] * ranks,
        prefix_output=ranks > 1,
        patience=patience,
        max_restarts=max_restarts,
        **how,
    )


@dataclass(frozen=True)
class ScriptProgram:
    """A rank runs a script as its `__main__`."""

    main: MainModule

    def run(self, rank: RankProcess) -> None:
        address_stores()
        record_all_groups(rank.recorder)
        is_rank(rank)
        go_on_as_script(rank)
        try:
            self.main.run()
        except SystemExit as error:
            if error.code not in (None, 0):
                raise
        finally:
            run_exit_functions()


def _store(rank: RankProcess) -> Any:
    """The launcher's store."""
    store, _, _ = next(iter(rendezvous("env://", rank.rank, len(rank.job.roles))))
    return store


def _leave_together(rank: RankProcess) -> None:
    """Nobody leaves before all have done: a group that breaks off would look like a failure to the others.

    Over the store and not a group: a barrier would meet, and spoil, a collective that this rank was missing from.
    """
    rank.heart.finish()
    store = _store(rank)
    store.set(left(rank.rank), "")
    store.wait([left(other) for other in range(len(rank.job.roles))], timedelta(days=365))


@dataclass(frozen=True)
class FunctionProgram:
    """A rank runs `main(ctx)`.

    Attributes:
        devices: the CUDA device of each rank, as it numbers those that it sees; None: the CPU.
        nodes: see `Context`.
        survives: the others go on when a worker is lost.
    """

    main: Callable[[Context], Any]
    num_workers: int
    seed: int
    devices: tuple[int | None, ...]
    nodes: tuple[int, ...]
    survives: bool = False

    def run(self, rank: RankProcess) -> Any:
        ctx = self._make_context(rank)
        main = go_on(self.main, rank, _store(rank))
        try:
            result = main(ctx)
        except SystemExit as error:
            rank.fail(error)
        ctx.finish()
        rank.recorder.log.end = rank.recorder.now()
        rank.recorder.recording = False
        _leave_together(rank)
        return result

    def _make_context(self, rank: RankProcess) -> RealContext:
        address_stores()
        recorder, size = rank.recorder, len(rank.job.roles)
        recorder.recording = False
        record_all_groups(recorder, through_host=True)
        store = _store(rank)
        index = self.devices[rank.rank]
        device = torch.device("cpu") if index is None else torch.device("cuda", index)
        if device.type == "cuda":
            torch.cuda.set_device(device)
            recorder.device_times = DeviceTimes(lambda: recorder.origin)

        def make_group(name: str, ranks: Sequence[int]) -> dist.ProcessGroup | None:
            if rank.rank not in ranks:
                return None
            # Beside a rank on the CPU there are messages only, which need no NCCL.
            cuda = all(self.devices[member] is not None for member in ranks)
            make = nccl_group if cuda else gloo_group
            inner = make(prefixed(store, name), ranks.index(rank.rank), len(ranks))
            group = RecordingGroup(inner, recorder, name, ranks, through_host=True)
            enter_group(group, name, "nccl" if cuda else "gloo", ranks)
            return group

        workers = self._init_workers(rank, prefixed(store, "workers"))
        everyone = make_group("everyone", range(size))
        assert everyone is not None, "every rank is in it"
        settings = RankSettings(
            rank=rank.rank,
            world_size=size,
            num_workers=self.num_workers,
            role=rank.role,
            device=device,
            seed=self.seed,
            nodes=self.nodes,
            make_group=make_group,
            make_store=lambda name: prefixed(_store(rank), name),
            fail=rank.fail,
            on_step=rank.on_step,
            elastic=self.survives,
        )
        ctx = RealContext(settings, recorder, workers, everyone)
        remember(ctx)
        everyone.barrier().wait()
        if rank.rank == 0:
            if recorder.surroundings is not None:
                recorder.surroundings.begin_program()
            origin = recorder.origin if rank.attempt else time.monotonic()
            store.set("origin", repr(origin - rank.job.ahead))
        recorder.set_clock(float(store.get("origin")) + rank.job.ahead)
        recorder.recording = True
        return ctx

    def _init_workers(self, rank: RankProcess, store: Any) -> dist.ProcessGroup | None:
        if rank.rank >= self.num_workers:
            return None
        # On one machine nodes are the cluster's idea, and there may be more of them.
        here = os.environ["LOCAL_WORLD_SIZE"] == str(len(rank.job.roles))
        mates = self.num_workers if here else self.nodes[: self.num_workers].count(self.nodes[rank.rank])
        os.environ["WORLD_SIZE"], os.environ["LOCAL_WORLD_SIZE"] = str(self.num_workers), str(mates)
        backend = "gloo" if self.devices[0] is None else "cpu:gloo,cuda:nccl"
        dist.init_process_group(backend, store=store, rank=rank.rank, world_size=self.num_workers)
        return dist.group.WORLD
