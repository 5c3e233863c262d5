"""Runs the commands of the "On a cluster" page under real or fake launchers."""

import os
import re
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from tests.engines.emulated import namespace_hosts
from tests.engines.launch.launching import ROOT, free_port

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("processes")]

PAGE = (ROOT / "docs" / "how-to/on-a-cluster.md").read_text(encoding="utf-8")
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
SRUN = f"""#!{sys.executable}
import sys
sys.path.insert(0, {str(ROOT)!r})
from tests.engines.launch.launching import srun
command = [word for word in sys.argv[1:] if not word.startswith("--ntasks-per-node")]
started = srun(command, ".", tasks=2, port=PORT)
outputs = [process.communicate() for process in started]
print(*(out for out, _ in outputs), sep="")
print(*(errors for _, errors in outputs), sep="", file=sys.stderr)
sys.exit(max(process.returncode for process in started))
"""


def block(title):
    found = re.search(rf'^```\w+ title="{title}"\n(.*?)^```$', PAGE, re.MULTILINE | re.DOTALL)
    assert found, title
    return found[1]


@pytest.mark.emu
def test_torchrun_on_two_machines(tmp_path):
    command = ["bash", "-c", f"set -e\n{block('doctor.sh')}{block('torchrun.sh')}"]
    machines = [{"command": command, "environ": {"NODE": str(node), "PATH": PATH}} for node in range(2)]
    (code, text, errors), (other, nothing, _) = namespace_hosts.run(machines, tmp_path)
    assert code == other == 0, errors
    assert "Nothing wrong was found." in text and "parameter_server" in text
    assert "2 machines, started by torchrun" in errors and nothing == ""


@pytest.mark.multi
def test_slurm_batch_script_runs(tmp_path):
    """Uses a fake srun that sets the variables of Slurm 22.05."""
    tool = tmp_path / "srun"
    tool.write_text(SRUN.replace("PORT", str(free_port())))
    tool.chmod(tool.stat().st_mode | stat.S_IXUSR)
    environ = {**os.environ, "PATH": f"{tmp_path}:{PATH}"}
    (doctor,) = re.findall(r"`(srun [^`]*geartrain doctor)`", PAGE)
    command = ["bash", "-c", f"set -e\n{doctor}\n{block('compare.sbatch')}"]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=250)
    assert done.returncode == 0, done.stderr
    assert "Nothing wrong was found." in done.stdout and "powersgd" in done.stdout
    assert "started by srun" in done.stderr
    assert len(list((tmp_path / "runs").rglob("run.json"))) == 2


@pytest.mark.multi
def test_pytorchjob_command_runs(tmp_path):
    yaml = pytest.importorskip("yaml")
    specs = yaml.safe_load(block("compare.yaml"))["spec"]["pytorchReplicaSpecs"]
    pods = []
    port = str(free_port())
    for rank, kind in enumerate(("Master", "Worker")):
        command = specs[kind]["template"]["spec"]["containers"][0]["command"]
        launch_env = {
            "KUBERNETES_SERVICE_HOST": "10.0.0.1",
            "RANK": str(rank),
            "WORLD_SIZE": "2",
            "MASTER_ADDR": "localhost",
        }
        launch_env |= {"MASTER_PORT": port, "PATH": PATH}
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        pods.append(subprocess.Popen(command, cwd=tmp_path, env={**os.environ, **launch_env}, **pipes))
    (text, errors), (nothing, _) = [pod.communicate(timeout=250) for pod in pods]
    assert [pod.returncode for pod in pods] == [0, 0], errors
    assert "ddp" in text and "started by Kubernetes" in errors and nothing == ""


@pytest.mark.multi
@pytest.mark.timeout(900)  # Ray takes minutes to start workers on a busy machine
def test_ray_train_job_runs(tmp_path):
    pytest.importorskip("ray")
    (tmp_path / "on_ray.py").write_text(block("on_ray.py"))
    environ = {**os.environ, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "on_ray.py"]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=850)
    assert done.returncode == 0 and "powersgd" in done.stdout, done.stderr
