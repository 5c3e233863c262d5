"""Detects the launcher that started this process. No other module reads launcher variables.

Each launcher uses its own names, and PyTorch knows only torchrun's. `KNOWN_LAUNCHERS` is checked in order so that the
innermost launcher wins, such as torchrun inside a Slurm job.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from geartrain.common.errors import ConfigurationError

DEFAULT_MASTER_PORT = 29500
"""Default rendezvous port, the same as PyTorch's."""

# below those that systems hand out by themselves; chosen
_FIRST_SLURM_PORT = 20_000
_NUM_SLURM_PORTS = 10_000


@dataclass(frozen=True)
class _LauncherEnvVarNames:
    """A launcher's environment variable names. `identifying_var` identifies it, and "" means not provided."""

    launcher: str
    identifying_var: str
    rank: str = "RANK"
    world_size: str = "WORLD_SIZE"
    local_rank: str = "LOCAL_RANK"
    local_world_size: str = "LOCAL_WORLD_SIZE"


KNOWN_LAUNCHERS = (
    _LauncherEnvVarNames("torchrun", "TORCHELASTIC_RUN_ID"),
    _LauncherEnvVarNames("Ray Train", "RAY_JOB_ID"),
    _LauncherEnvVarNames("Kubernetes", "KUBERNETES_SERVICE_HOST"),
    _LauncherEnvVarNames("a launcher that sets RANK and WORLD_SIZE", "RANK"),
    _LauncherEnvVarNames(
        "mpirun of Open MPI",
        "OMPI_COMM_WORLD_RANK",
        "OMPI_COMM_WORLD_RANK",
        "OMPI_COMM_WORLD_SIZE",
        "OMPI_COMM_WORLD_LOCAL_RANK",
        "OMPI_COMM_WORLD_LOCAL_SIZE",
    ),
    # SLURM_STEP_NUM_TASKS is there under srun; SLURM_NTASKS also in a batch script, which is one process of one.
    _LauncherEnvVarNames("srun", "SLURM_STEP_NUM_TASKS", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID", ""),
    _LauncherEnvVarNames(
        "mpiexec of MPICH or Intel MPI", "PMI_RANK", "PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"
    ),
)
"""Environment variable names of each supported launcher, in order of precedence.

Checked with torch 2.13, Ray 2.61, Slurm 22.05, Open MPI 5.0, MPICH 5.0 and the PyTorchJob controller's source.
"""


@dataclass(frozen=True, kw_only=True)
class LaunchEnv:
    """This process's rank and rendezvous address, as given by its launcher.

    Attributes:
        launcher: Name of the launcher.
        rank, size: Global rank and world size.
        local_rank, local_size: Rank and process count on this node, or None if not provided.
        address, port: Endpoint on which rank 0 or its launcher listens.
        may_restart: Whether the launcher may start this command again.
    """

    launcher: str
    rank: int
    size: int
    local_rank: int | None
    local_size: int | None
    address: str
    port: int
    may_restart: bool = False

    @property
    def starts_ranks(self) -> bool:
        """Whether the processes are meant as ranks. A single one may be a shell, unless its launcher is elastic."""
        return self.size > 1 or self.launcher in ("torchrun", "Ray Train")

    @property
    def is_first_in_its_output(self) -> bool:
        """Whether no lower rank prints to the same place. Each node has its own torchrun, whereas srun merges all."""
        if self.launcher == "torchrun":
            return self.local_rank == 0
        return self.rank == 0

    def torchrun_env(self) -> dict[str, str]:
        """Return the equivalent torchrun environment variables."""
        values = {
            "RANK": self.rank,
            "WORLD_SIZE": self.size,
            "LOCAL_RANK": self.local_rank,
            "LOCAL_WORLD_SIZE": self.local_size,
            "MASTER_ADDR": self.address,
            "MASTER_PORT": self.port,
        }
        return {name: str(value) for name, value in values.items() if value is not None}


def make_torchrun_env(
    rank: int,
    nodes: Sequence[int],
    *,
    address: str,
    port: int,
    run_id: str,
) -> dict[str, str]:
    """Return the environment variables that torchrun would set for `rank`.

    Args:
        nodes: Node of each rank.
        address, port: Endpoint of the rendezvous store.
    """
    distinct_nodes = list(dict.fromkeys(nodes))
    values = {
        "RANK": rank,
        "WORLD_SIZE": len(nodes),
        "LOCAL_RANK": nodes[:rank].count(nodes[rank]),
        "LOCAL_WORLD_SIZE": nodes.count(nodes[rank]),
        "GROUP_RANK": distinct_nodes.index(nodes[rank]),
        "GROUP_WORLD_SIZE": len(distinct_nodes),
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": len(nodes),
        "ROLE_NAME": "default",
        "MASTER_ADDR": address,
        "MASTER_PORT": port,
        "TORCHELASTIC_USE_AGENT_STORE": True,
        "TORCHELASTIC_RESTART_COUNT": 0,
        "TORCHELASTIC_MAX_RESTARTS": 0,
        "TORCHELASTIC_RUN_ID": run_id,
    }
    return {name: str(value) for name, value in values.items()}


def detect_launcher(environ: Mapping[str, str] | None = None) -> LaunchEnv | None:
    """Return the launch environment, or None if no launcher started this process.

    Raises:
        ConfigurationError: If the launcher's variables are invalid or incomplete.
    """
    environ = os.environ if environ is None else environ
    for names in KNOWN_LAUNCHERS:
        if names.identifying_var in environ and names.rank in environ and names.world_size in environ:
            return _parse_launch_env(names, environ)
    return None


def _parse_launch_env(names: _LauncherEnvVarNames, environ: Mapping[str, str]) -> LaunchEnv:
    rank = _int_from_env(environ, names.rank)
    size = _int_from_env(environ, names.world_size)
    assert rank is not None and size is not None, "looked at before"
    local_rank = _int_from_env(environ, names.local_rank)
    local_size = _int_from_env(environ, names.local_world_size)
    if not 0 <= rank < size:
        raise ConfigurationError(
            f"{names.launcher} says that this is process {rank} of {size} ({names.rank}={rank}, "
            f"{names.world_size}={size}); expected a rank from 0 to the world size - 1"
        )
    if names.launcher == "Kubernetes" and local_rank is None:
        # a pod is a machine of its own, with one process in it
        local_rank = 0
        local_size = 1
    address = environ.get("MASTER_ADDR")
    port = _int_from_env(environ, "MASTER_PORT")
    if names.launcher == "srun":
        local_size = _slurm_local_size(environ)
        if local_size != size:
            address = address or first_slurm_host(environ.get("SLURM_STEP_NODELIST", ""))
        port = port or _slurm_port(environ)
    if not address:
        if local_size != size:
            raise ConfigurationError(
                f"{names.launcher} started {size} processes, but MASTER_ADDR is not set: "
                "set MASTER_ADDR for all of them to the host name or address of the first one"
                + (", as in mpirun -x MASTER_ADDR=$(hostname)" if names.launcher.startswith("mpirun") else "")
            )
        address = "127.0.0.1"
    return LaunchEnv(
        launcher=names.launcher,
        rank=rank,
        size=size,
        local_rank=local_rank,
        local_size=local_size,
        address=address,
        port=port or DEFAULT_MASTER_PORT,
        may_restart=_may_restart(names.launcher, environ),
    )


def _may_restart(launcher: str, environ: Mapping[str, str]) -> bool:
    if launcher == "Ray Train":  # it tells its workers nothing about that
        return True
    # When a node joins, torchrun restarts regardless of its limit. Joining needs this variable.
    if environ.get("TORCH_DISABLE_SHARE_RDZV_TCP_STORE") == "1":
        return True
    return any(_int_from_env(environ, name) for name in ("TORCHELASTIC_MAX_RESTARTS", "SLURM_RESTART_COUNT"))


def _int_from_env(environ: Mapping[str, str], name: str) -> int | None:
    text = environ.get(name)
    if not text:
        return None
    if not (text.isascii() and text.isdigit()):
        raise ConfigurationError(f"{name}={text!r} is not an integer; let the launcher set it, or leave it unset")
    return int(text)


def first_slurm_host(hosts: str) -> str:
    """Return the first host of a Slurm node list, e.g. "gpu03" for "gpu[03-05,9],login"."""
    first = re.match(r"(?:[^,\[]|\[[^]]*\])*", hosts)
    return re.sub(r"\[([^],-]*)[^]]*\]", r"\1", first[0]) if first else ""


def _slurm_local_size(environ: Mapping[str, str]) -> int | None:
    """Return this node's task count from a Slurm list such as "4(x2),3"."""
    counts: list[int] = []
    for number, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", environ.get("SLURM_STEP_TASKS_PER_NODE", "")):
        counts += [int(number)] * int(times or 1)
    node = _int_from_env(environ, "SLURM_NODEID")
    return counts[node] if node is not None and node < len(counts) else None


def _slurm_port(environ: Mapping[str, str]) -> int:
    """Derive a port from the Slurm job and step IDs, since several steps may share a node."""
    job = _int_from_env(environ, "SLURM_JOB_ID") or 0
    step = _int_from_env(environ, "SLURM_STEP_ID") or 0
    return _FIRST_SLURM_PORT + (101 * job + step) % _NUM_SLURM_PORTS
