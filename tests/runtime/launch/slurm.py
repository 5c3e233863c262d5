"""A private Slurm cluster with two nodes, from the packages slurmctld, slurmd, slurm-client, munge and iproute2."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.python_path import python_path
from tests.runtime.launch.launching import ROOT

_PROGRAMS = ("slurmctld", "slurmd", "sbatch", "munged", "ip", "unshare", "nsenter")
_NAMESPACES = ("--pid", "--net", "--mount", "--uts")


@dataclass(frozen=True)
class SlurmCluster:
    controller_pid: int
    environ: dict[str, str]

    def run(self, command: str, folder: Path) -> str:
        """Run a shell command in `folder` on the controller, and return what it prints."""
        enter = ["nsenter", "--target", str(self.controller_pid), *_NAMESPACES]
        argv = [*enter, "bash", "-c", f'cd "$0" && {command}', str(folder)]
        done = subprocess.run(argv, env=self.environ, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()


@contextmanager
def start_slurm(folder: Path) -> Iterator[SlurmCluster]:
    """Start the cluster, with its settings and logs in `folder`. If it cannot run here, skip the test; in CI, fail."""
    unavailable = pytest.fail if os.environ.get("CI") else pytest.skip
    if sys.platform != "linux" or os.geteuid() != 0:
        unavailable("Slurm's daemons need Linux and root")
    missing = [program for program in _PROGRAMS if not shutil.which(program)]
    if missing:
        unavailable(f"{', '.join(missing)} not installed; .ci/run lists the packages")

    environ = {}
    for name, value in os.environ.items():
        if not (name.startswith(("SLURM_", "SBATCH_")) or name.endswith("_SOCKET_IFNAME")):
            environ[name] = value
    environ["SLURM_CONF"] = str(folder / "slurm.conf")
    environ["PATH"] = f"{Path(sys.executable).parent}:{environ['PATH']}"
    environ["PYTHONPATH"] = python_path(ROOT)
    script = Path(__file__).with_name("slurm_cluster.sh")
    command = ["unshare", *_NAMESPACES, "--mount-proc", "--fork", "--kill-child", "bash", script, folder]
    with subprocess.Popen(command, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as cluster:
        assert cluster.stdout.readline() == "ready\n"
        (controller,) = psutil.Process(cluster.pid).children()
        yield SlurmCluster(controller.pid, environ)
