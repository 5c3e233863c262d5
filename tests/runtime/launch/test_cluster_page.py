"""Runs the commands of the "On a cluster" page under real Slurm, Ray Train and torchrun."""

import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from tests.object_store import serve_bucket
from tests.python_path import python_path
from tests.runtime.launch.launching import ROOT, free_port
from tests.runtime.launch.slurm import start_slurm
from tests.simulator.emulated import namespace_hosts

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("processes")]

PAGE = (ROOT / "docs" / "train/clusters.md").read_text(encoding="utf-8")
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
LOGGING_TASK = """
import os
import time

import torch
import torch.distributed as dist

import geartrain as gt


def log_step(model, step):
    if dist.is_initialized() and dist.get_rank() == 0:
        requeues = int(os.environ.get("SLURM_RESTART_COUNT", "0"))
        with open(f"steps-{requeues}", "a") as file:
            print(step, file=file)
        if requeues < 2:
            time.sleep(0.3)  # wait for the signal


task = gt.Task(
    model=lambda: torch.nn.Linear(2, 2),
    train_data=torch.utils.data.TensorDataset(torch.ones(64, 2)),
    loss=lambda model, batch: model(batch[0]).square().mean(),
    optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.001),
    after_step=log_step,
)
"""


def block(title):
    found = re.search(rf'^```\w+ title="{title}"\n(.*?)^```$', PAGE, re.MULTILINE | re.DOTALL)
    assert found, title
    return found[1]


@pytest.mark.slow
@pytest.mark.emu
def test_torchrun_on_two_machines(tmp_path):
    command = ["bash", "-c", f"set -e\n{block('doctor.sh')}{block('torchrun.sh')}"]
    machines = [{"command": command, "environ": {"NODE": str(node), "PATH": PATH}} for node in range(2)]
    (code, text, errors), (other, nothing, _) = namespace_hosts.run(machines, tmp_path)
    assert code == other == 0, errors
    assert "Nothing wrong was found." in text and "powersgd" in text
    assert "2 machines, started by torchrun" in errors and nothing == ""


@pytest.fixture(scope="module")
def slurm(tmp_path_factory):
    with start_slurm(tmp_path_factory.mktemp("slurm")) as cluster:
        yield cluster


class Job:
    """A batch script of the page, submitted with one process on each node instead of eight."""

    def __init__(self, slurm, folder, title):
        self._slurm = slurm
        self._folder = folder
        (folder / title).write_text(block(title))
        self.id = slurm.run(f"sbatch --parsable --ntasks-per-node=1 {title}", folder)

    def output(self):
        return (self._folder / f"slurm-{self.id}.out").read_text()

    def wait(self, for_file=None):
        """Wait until the job has completed, or has written a file."""
        while for_file is None or not (self._folder / for_file).exists():
            state = self._slurm.run(f"squeue --noheader --states=all --format=%T --job={self.id}", self._folder)
            if state == "COMPLETED" and for_file is None:
                return
            assert state not in ("COMPLETED", "FAILED", "CANCELLED"), self.output()
            time.sleep(0.5)


@pytest.mark.multi
@pytest.mark.slow
def test_slurm_runs_a_comparison(slurm, tmp_path):
    job = Job(slurm, tmp_path, "compare.sbatch")
    job.wait()
    assert "2 processes on 2 machines, started by srun" in job.output()
    results = [json.loads(path.read_text()) for path in (tmp_path / "runs").rglob("run.json")]
    assert [result["steps"] for result in results] == [5, 5]


@pytest.mark.multi
@pytest.mark.slow
def test_slurm_runs_the_doctor(slurm, tmp_path):
    (doctor,) = re.findall(r"`(srun [^`]*geartrain doctor)`", PAGE)
    assert "n2" in slurm.run(f"salloc --nodes=2 {doctor}", tmp_path)


@pytest.mark.multi
@pytest.mark.extended
def test_slurm_requeues_a_training_without_losing_a_step(slurm, tmp_path):
    (tmp_path / "my_task.py").write_text(LOGGING_TASK)
    job = Job(slurm, tmp_path, "train.sbatch")
    job.wait(for_file="steps-0")
    slurm.run("srun --partition=urgent --nodes=2 --exclusive true", tmp_path)
    job.wait(for_file="steps-1")
    slurm.run(f"scancel --signal=USR1 {job.id}", tmp_path)  # as `--signal` does before the time limit
    job.wait()

    steps = []
    for requeues in range(3):
        steps += map(int, (tmp_path / f"steps-{requeues}").read_text().split())
    assert steps == list(range(1000))
    assert len(json.loads((tmp_path / "runs/mine/run.json").read_text())["quality"]["losses"]) == 1000


@pytest.mark.slow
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


def run_on_ray(tmp_path, script):
    pytest.importorskip("ray")
    (tmp_path / "on_ray.py").write_text(script)
    # Ray's sockets need a short path.
    with tempfile.TemporaryDirectory() as ray_folder:
        environ = {
            **os.environ,
            "PYTHONPATH": python_path(ROOT),
            "HOME": str(tmp_path),  # for ray_results
            "RAY_TMPDIR": ray_folder,
            "RAY_ADDRESS": "local",
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # listen only on loopback
        }
        command = [sys.executable, "on_ray.py"]
        done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=550)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.multi
@pytest.mark.slow
def test_ray_train_job_runs(tmp_path):
    assert "powersgd" in run_on_ray(tmp_path, block("on_ray.py"))


def logged_steps(folder):
    """Return the step and the number of workers of each line that `elastic_task.py` has logged."""
    return [tuple(map(int, line.split())) for line in (folder / "steps").read_text().splitlines()]


@pytest.fixture
def elastic_folder(tmp_path):
    shutil.copy(Path(__file__).with_name("elastic_task.py"), tmp_path / "my_task.py")
    (tmp_path / "steps").touch()
    return tmp_path


RAY_CLUSTER_THAT_SHRINKS = """
import pathlib, threading, time
import ray
from ray.cluster_utils import Cluster

cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 1, "include_dashboard": False})
node = cluster.add_node(num_cpus=1)
ray.init(address=cluster.address)


def remove_node():
    while len(pathlib.Path("steps").read_text().splitlines()) < 75:
        time.sleep(0.1)
    cluster.remove_node(node, allow_graceful=False)
    pathlib.Path("hurry").touch()


threading.Thread(target=remove_node, daemon=True).start()
"""


@pytest.mark.multi
@pytest.mark.slow
def test_ray_train_resumes_without_a_node_that_has_died(elastic_folder):
    run_on_ray(elastic_folder, RAY_CLUSTER_THAT_SHRINKS + block("elastic_ray.py") + "ray.shutdown()\n")
    assert logged_steps(elastic_folder)[0] == (0, 2)
    result = json.loads((elastic_folder / "mine/run.json").read_text())
    assert (result["setup"]["workers"], len(result["quality"]["losses"])) == (1, 1000)
    assert result["resumed_from"] >= 50


@pytest.mark.multi
@pytest.mark.slow
def test_a_host_joins_and_leaves_through_a_bucket_without_losing_a_step(elastic_folder, monkeypatch):
    on_loopback = f"127.0.0.1:{free_port()} --local-addr 127.0.0.1 --rdzv-conf last_call_timeout=2"
    command = ["bash", "-c", block("elastic.sh").replace("node-0", on_loopback)]
    hosts = []
    with serve_bucket(elastic_folder / "server", monkeypatch):
        try:
            for size in (1, 2):
                hosts.append(subprocess.Popen(command, cwd=elastic_folder, env={**os.environ, "PATH": PATH}))
                while size not in dict(logged_steps(elastic_folder)).values():
                    assert hosts[0].poll() is None
                    time.sleep(0.2)
            hosts[1].terminate()
            hosts[1].wait()
            (elastic_folder / "hurry").touch()
            assert hosts[0].wait() == 0
        finally:
            for host in hosts:
                host.terminate()
                host.wait()
    steps, sizes = zip(*logged_steps(elastic_folder), strict=True)
    assert steps == tuple(range(1000))
    assert [size for size, _ in itertools.groupby(sizes)] == [1, 2, 1]
