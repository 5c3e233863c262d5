"""Which launcher started this process, and what it says of the process: the only place where its variables are read.

Each launcher has names of its own; PyTorch knows those of torchrun alone. Looked at in the order of the table, so that
the nearest launcher counts: torchrun inside a job of Slurm is torchrun.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass

from geartrain.common.errors import ConfigurationError

PORT = 29500
"""Where the first process listens unless something else is said: PyTorch's own default."""

_FIRST_SLURM_PORT, _NUM_SLURM_PORTS = 20_000, 10_000  # below those that systems hand out by themselves; chosen


@dataclass(frozen=True)
class _Names:
    """The variables of a launcher; `mark` is one that only it sets, "" one that it does not have."""

    launcher: str
    mark: str
    rank: str = "RANK"
    size: str = "WORLD_SIZE"
    local_rank: str = "LOCAL_RANK"
    local_size: str = "LOCAL_WORLD_SIZE"


LAUNCHERS = (
    _Names("torchrun", "TORCHELASTIC_RUN_ID"),
    _Names("Ray Train", "RAY_JOB_ID"),
    _Names("Kubernetes", "KUBERNETES_SERVICE_HOST"),
    _Names("a launcher that sets RANK and WORLD_SIZE", "RANK"),
    _Names(
        "mpirun of Open MPI",
        "OMPI_COMM_WORLD_RANK",
        "OMPI_COMM_WORLD_RANK",
        "OMPI_COMM_WORLD_SIZE",
        "OMPI_COMM_WORLD_LOCAL_RANK",
        "OMPI_COMM_WORLD_LOCAL_SIZE",
    ),
    # SLURM_STEP_NUM_TASKS is there under srun; SLURM_NTASKS also in a batch script, which is one process of one.
    _Names("srun", "SLURM_STEP_NUM_TASKS", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID", ""),
    _Names("mpiexec of MPICH or Intel MPI", "PMI_RANK", "PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
)
"""Seen with torch 2.13, Ray 2.61, Slurm 22.05, Open MPI 5.0 and MPICH 5.0; PyTorchJob as its controller's source."""


@dataclass(frozen=True, kw_only=True)
class Launched:
    """This process among those that a launcher started.

    Attributes:
        launcher: its name.
        rank, size: number of this process, and how many there are.
        local_rank, local_size: the same among those of this machine; None where the launcher does not say.
        address, port: where the first process, or its launcher, listens.
    """

    launcher: str
    rank: int
    size: int
    local_rank: int | None
    local_size: int | None
    address: str
    port: int

    def variables(self) -> dict[str, str]:
        """What torchrun would have set, for PyTorch and scripts that read it."""
        found = {
            "RANK": self.rank,
            "WORLD_SIZE": self.size,
            "LOCAL_RANK": self.local_rank,
            "LOCAL_WORLD_SIZE": self.local_size,
            "MASTER_ADDR": self.address,
            "MASTER_PORT": self.port,
        }
        return {name: str(value) for name, value in found.items() if value is not None}


def launched(environ: Mapping[str, str] | None = None) -> Launched | None:
    """What the launcher says; None for a process that was started alone. ConfigurationError where it cannot be."""
    environ = os.environ if environ is None else environ
    for names in LAUNCHERS:
        if names.mark in environ and names.rank in environ and names.size in environ:
            return _read(names, environ)
    return None


def _read(names: _Names, environ: Mapping[str, str]) -> Launched:
    rank, size = _number(environ, names.rank), _number(environ, names.size)
    assert rank is not None and size is not None, "looked at before"
    local_rank, local_size = _number(environ, names.local_rank), _number(environ, names.local_size)
    if not 0 <= rank < size:
        raise ConfigurationError(
            f"{names.launcher} says that this is process {rank} of {size} ({names.rank}={rank}, {names.size}={size}); "
            "ranks go from 0 to the size less 1"
        )
    if names.launcher == "Kubernetes" and local_rank is None:
        local_rank, local_size = 0, 1  # a pod is a machine of its own, with one process in it
    if names.launcher == "srun":
        local_size = _slurm_local_size(environ)
    address, port = environ.get("MASTER_ADDR"), _number(environ, "MASTER_PORT")
    if names.launcher == "srun":
        if local_size != size:
            address = address or first_host(environ.get("SLURM_STEP_NODELIST", ""))
        port = port or _slurm_port(environ)
    if not address:
        if local_size != size:
            raise ConfigurationError(
                f"{names.launcher} started {size} processes and does not say where the first one is: set MASTER_ADDR "
                "for all of them to the name or address of its machine"
                + (", as in mpirun -x MASTER_ADDR=$(hostname)" if names.launcher.startswith("mpirun") else "")
            )
        address = "127.0.0.1"
    return Launched(
        launcher=names.launcher,
        rank=rank,
        size=size,
        local_rank=local_rank,
        local_size=local_size,
        address=address,
        port=port or PORT,
    )


def _number(environ: Mapping[str, str], name: str) -> int | None:
    text = environ.get(name)
    if not text:
        return None
    if not (text.isascii() and text.isdigit()):
        raise ConfigurationError(f"{name}={text!r} is no number; the launcher sets it, or leave it unset")
    return int(text)


def first_host(hosts: str) -> str:
    """The first host of a list as Slurm writes it: "gpu[03-05,9],login" is "gpu03"."""
    first = re.match(r"(?:[^,\[]|\[[^]]*\])*", hosts)
    return re.sub(r"\[([^],-]*)[^]]*\]", r"\1", first[0]) if first else ""


def _slurm_local_size(environ: Mapping[str, str]) -> int | None:
    """From a list for all nodes, like "4(x2),3"."""
    counts: list[int] = []
    for number, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", environ.get("SLURM_STEP_TASKS_PER_NODE", "")):
        counts += [int(number)] * int(times or 1)
    node = _number(environ, "SLURM_NODEID")
    return counts[node] if node is not None and node < len(counts) else None


def _slurm_port(environ: Mapping[str, str]) -> int:
    """Another one for each step of each job: several may share a machine."""
    job, step = _number(environ, "SLURM_JOB_ID") or 0, _number(environ, "SLURM_STEP_ID") or 0
    return _FIRST_SLURM_PORT + (101 * job + step) % _NUM_SLURM_PORTS
