"""Discovery of the nodes, CUDA devices and network interfaces of a launch's processes.

Launchers report these inconsistently or not at all, so the processes exchange them through a store.
"""

from __future__ import annotations

import json
import os
import socket
import time
import uuid
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import timedelta
from functools import cache, cached_property
from pathlib import Path
from typing import Any, TypeVar

import torch
from pydantic import TypeAdapter, ValidationError
from torch.distributed.rendezvous import rendezvous

from geartrain.common.errors import ConfigurationError
from geartrain.common.os_features import IS_POSIX
from geartrain.common.torch_compat import make_prefix_store
from geartrain.runtime.launch.launcher_env import LaunchEnv
from geartrain.runtime.launch.loopback import (
    LOOPBACK_ADDRESS,
    LOOPBACK_INTERFACE,
    BoundTCPStore,
    default_to_loopback,
    ipv4_interfaces,
)

T = TypeVar("T")

RENDEZVOUS_TIMEOUT = 300.0  # seconds that processes wait for each other at the start; PyTorch's own default
_ATTEMPT_KEY = "geartrain/attempt"
_POLL_SECONDS = 0.02


@dataclass(frozen=True)
class NodeInfo:
    """The node and devices of one process.

    Attributes:
        machine: ID shared by exactly the processes that can reach each other over loopback.
        name: Host name, for display.
        devices: IDs of the visible CUDA devices, in local order.
        address: Local address used to reach rank 0, or "" on rank 0.
    """

    machine: str
    name: str
    devices: tuple[str, ...] = ()
    address: str = ""


def local_node_info(address: str = "") -> NodeInfo:
    """Return the `NodeInfo` of this process."""
    name = socket.gethostname()
    # Pods and emulated machines share a kernel, and copies of a virtual machine share its boot id.
    parts = [name]
    with suppress(FileNotFoundError):
        parts.append(Path("/proc/sys/kernel/random/boot_id").read_text().strip())
    with suppress(FileNotFoundError):
        parts.append(os.readlink("/proc/self/ns/net"))
    return NodeInfo("/".join(parts), name, _cuda_device_ids(), address)


def _cuda_device_ids() -> tuple[str, ...]:
    if not torch.cuda.is_available():
        return ()
    return tuple(str(torch.cuda.get_device_properties(index).uuid) for index in range(torch.cuda.device_count()))


@dataclass(frozen=True)
class LaunchTopology:
    """The nodes and devices of all processes in a launch, as returned by `rendezvous_processes`."""

    env: LaunchEnv
    node_infos: tuple[NodeInfo, ...]

    @cached_property
    def machine_by_rank(self) -> tuple[int, ...]:
        """The machine of each rank, numbered in the order of their first ranks."""
        ids = list(dict.fromkeys(info.machine for info in self.node_infos))
        return tuple(ids.index(info.machine) for info in self.node_infos)

    @property
    def num_machines(self) -> int:
        return max(self.machine_by_rank) + 1

    @cached_property
    def cuda_index_by_rank(self) -> tuple[int | None, ...]:
        """The local CUDA index assigned to each rank, or None if no device is free."""
        return assign_exclusive_devices(self.machine_by_rank, [info.devices for info in self.node_infos])

    def assign_devices(self, num_workers: int, num_ranks: int) -> tuple[int | None, ...]:
        """Return the CUDA indices for a run on the first `num_ranks` processes; see `assign_devices`."""
        visible = [info.devices for info in self.node_infos[:num_ranks]]
        return assign_devices(num_workers, self.machine_by_rank[:num_ranks], visible)

    @property
    def all_on_cuda(self) -> bool:
        """Whether each rank has a CUDA device of its own."""
        return None not in self.cuda_index_by_rank

    def torchrun_env(self) -> dict[str, str]:
        """Return the equivalent torchrun environment variables."""
        rank = self.env.rank
        machine = self.machine_by_rank[self.env.rank]
        local_peers = [other for other, node in enumerate(self.machine_by_rank) if node == machine]
        local = {"LOCAL_RANK": str(local_peers.index(rank)), "LOCAL_WORLD_SIZE": str(len(local_peers))}
        return {**local, **self.env.torchrun_env()}

    def __str__(self) -> str:
        """Return a one-line summary of the processes, nodes and devices."""
        size = self.env.size
        machines = self.num_machines
        where = f"on {machines} machines" if machines > 1 else f"on {self.node_infos[0].name}"
        processes = "1 process" if size == 1 else f"{size} processes"
        return f"{processes} {where}, started by {self.env.launcher}; {self._describe_devices()}"

    def _describe_devices(self) -> str:
        if self.all_on_cuda:
            return "each has its own CUDA device"
        if not any(info.devices for info in self.node_infos):
            return "no CUDA device is visible, so all compute on the CPU"
        machine = self.machine_by_rank[self.cuda_index_by_rank.index(None)]
        local_peers = [
            info for info, node in zip(self.node_infos, self.machine_by_rank, strict=True) if node == machine
        ]
        visible = len({device for info in local_peers for device in info.devices})
        return (
            f"the {len(local_peers)} processes on {local_peers[0].name} see only {visible} CUDA device(s); "
            "to use GPUs, start one process per device on each machine"
        )


def assign_exclusive_devices(machines: Sequence[int], visible: Sequence[Sequence[str]]) -> tuple[int | None, ...]:
    """Return a local CUDA index per rank such that no two ranks share a device, or None if none is free.

    Whether each process sees all devices of its machine (torchrun, Ray Train) or its own only (srun --gpus-per-task)
    makes no difference.
    """
    taken: set[tuple[int, str]] = set()
    indices: list[int | None] = []
    for machine, devices in zip(machines, visible, strict=True):
        index = next((i for i, device in enumerate(devices) if (machine, device) not in taken), None)
        if index is not None:
            taken.add((machine, devices[index]))
        indices.append(index)
    return tuple(indices)


def assign_devices(
    num_workers: int, machines: Sequence[int], visible: Sequence[Sequence[str]]
) -> tuple[int | None, ...]:
    """Assign a CUDA device to every rank or, if too few exist, to the workers only, or else to none.

    Ranks never share a device, because NCCL rejects that.

    Args:
        machines, visible: Node index and visible device IDs of each rank.
    """
    devices = assign_exclusive_devices(machines, visible)
    if None in devices[:num_workers]:
        return (None,) * len(devices)
    if None in devices:
        return devices[:num_workers] + (None,) * (len(devices) - num_workers)
    return devices


def rendezvous_processes(env: LaunchEnv, timeout: float = RENDEZVOUS_TIMEOUT) -> tuple[Any, LaunchTopology]:
    """Rendezvous with all processes of the launch and return the shared store and the topology.

    torchrun may keep its store when it restarts the processes. So the returned one has a prefix that is new each time.

    Raises:
        ConfigurationError: If a process does not join within `timeout` seconds. The message names it.
    """
    os.environ.update(env.torchrun_env())
    try:
        store = _connect_store(env, timedelta(seconds=timeout))
    except (RuntimeError, OSError) as error:
        raise ConfigurationError(_connection_error_message(env, error)) from error
    info = local_node_info("" if env.rank == 0 else source_address_for(env.address, env.port))
    if env.rank == 0:
        store = _open_attempt(store, env, info)
    else:
        store = _join_attempt(store, env, info, timeout)
    infos = read_store_value(store, "nodes", list[NodeInfo])
    if len(infos) != env.size:
        raise ConfigurationError(
            f"the launch on port {env.port} has {len(infos)} processes, but process {env.rank} expects {env.size}.\n"
            "  give all processes the same WORLD_SIZE, and each launch its own MASTER_PORT"
        )
    topology = LaunchTopology(env, tuple(infos))
    os.environ.update(topology.torchrun_env())
    return store, topology


def _open_attempt(root: Any, env: LaunchEnv, info: NodeInfo) -> Any:
    """Announce a new prefix, list all nodes under it, and return the store with that prefix."""
    prefix = f"geartrain/{uuid.uuid4().hex}"
    root.set(_ATTEMPT_KEY, json.dumps(prefix))
    store = make_prefix_store(root, prefix)
    others = [_wait_for_node_info(store, env, rank) for rank in range(1, env.size)]
    store.set("nodes", json.dumps([asdict(info), *(asdict(other) for other, _ in others)]))
    for _, token in others:
        store.set(f"admitted/{token}", "")
    return store


def _join_attempt(root: Any, env: LaunchEnv, info: NodeInfo, timeout: float) -> Any:
    """Return the store with the prefix of a live rank 0, which proves that by repeating this process's token."""
    token = uuid.uuid4().hex
    deadline = time.monotonic() + timeout
    with suppress(RuntimeError):  # the store has gone
        while time.monotonic() < deadline:
            store = make_prefix_store(root, read_store_value(root, _ATTEMPT_KEY, str))
            store.set(f"node/{env.rank}", json.dumps([asdict(info), token]))
            time.sleep(_POLL_SECONDS)
            if store.check([f"admitted/{token}"]):
                return store
    raise ConfigurationError(
        f"the launch did not start: not all of its {env.size} processes joined\n  the output of the first may say why"
    )


def read_store_value(store: Any, key: str, schema: type[T]) -> T:
    """Wait for a JSON value in the store, which anyone can write to. Raises `ConfigurationError` if it is invalid."""
    try:
        return TypeAdapter(schema).validate_json(store.get(key))
    except ValidationError as error:
        raise ConfigurationError(
            f"the rendezvous store has an invalid value for {key!r}; another program may be using its port.\n"
            "  choose another MASTER_PORT, and install the same geartrain version on all machines"
        ) from error
    except RuntimeError as error:
        raise ConfigurationError(
            f"the launch did not start: {_first_line(error)}\n  the output of the other processes may say why"
        ) from error


@cache  # Rank 0 keeps its server, to which the others may connect for their next call before it gets there.
def _connect_store(env: LaunchEnv, timeout: timedelta) -> Any:
    """Connect to the launcher's store, or to one hosted by rank 0, on loopback if all ranks are local."""
    launcher_has_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    if IS_POSIX and env.address in (LOOPBACK_ADDRESS, "localhost") and not launcher_has_store:
        first = env.rank == 0
        return BoundTCPStore(LOOPBACK_ADDRESS, env.port, env.size, first, timeout=timeout, multi_tenant=True)
    return next(iter(rendezvous("env://", env.rank, env.size, timeout=timeout)))[0]


def _wait_for_node_info(store: Any, env: LaunchEnv, rank: int) -> tuple[NodeInfo, str]:
    try:
        store.wait([f"node/{rank}"])
    except RuntimeError as error:
        raise ConfigurationError(
            f"process {rank} of {env.size} did not join; its output, or its launcher's, may say why.\n"
            f"  its machine must be able to reach {env.address}, port {env.port}"
        ) from error
    return read_store_value(store, f"node/{rank}", tuple[NodeInfo, str])


def _connection_error_message(env: LaunchEnv, error: Exception) -> str:
    where = f"{env.address}, port {env.port}"
    if env.rank == 0:
        return (
            f"the first of {env.size} processes cannot listen on {where}: {_first_line(error)}\n"
            "  set MASTER_ADDR to a name or address of this machine, and MASTER_PORT to a free port, for all processes"
        )
    return (
        f"process {env.rank} of {env.size}, on {socket.gethostname()}, cannot reach the first one at {where}: "
        f"{_first_line(error)}\n"
        "  check that the first process is running, that its host name resolves to the same address on all machines, "
        "and that no firewall blocks the port; or change MASTER_ADDR and MASTER_PORT"
    )


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0]


def configure_network_interfaces(topology: LaunchTopology) -> None:
    """Select the network interface for process groups, unless the environment already names one."""
    if topology.num_machines == 1:
        default_to_loopback()
    elif interface := find_peer_interface(topology):
        # NCCL makes its own InfiniBand-aware choice, while gloo would resolve the host name. Replace a loopback value
        # left by an earlier single-node run.
        for name in ("GLOO_SOCKET_IFNAME", "TP_SOCKET_IFNAME"):
            if os.environ.get(name, LOOPBACK_INTERFACE) == LOOPBACK_INTERFACE:
                os.environ[name] = interface
        if os.environ.get("NCCL_SOCKET_IFNAME") == LOOPBACK_INTERFACE:
            del os.environ["NCCL_SOCKET_IFNAME"]


def find_peer_interface(topology: LaunchTopology) -> str | None:
    """Return the network interface that routes to rank 0's node or, when called on that node, to another node."""
    rank = topology.env.rank
    machines = topology.machine_by_rank
    if machines[rank] != machines[0]:
        return interface_with_address(topology.node_infos[rank].address)
    other = next(info for info, machine in zip(topology.node_infos, machines, strict=True) if machine != machines[0])
    return interface_with_address(source_address_for(other.address, topology.env.port)) if other.address else None


def source_address_for(host: str, port: int) -> str:
    """Return the local address used to reach `host`, or "" if there is no route."""
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, port))  # sends nothing
        return str(probe.getsockname()[0])
    return ""


def interface_with_address(address: str) -> str | None:
    """Return the non-loopback interface with the IPv4 `address`, or None."""
    for name, local_address in ipv4_interfaces().items():
        if local_address == address and name != LOOPBACK_INTERFACE:
            return name
    return None
