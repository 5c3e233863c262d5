"""Comparisons on executors that the user gives."""

import importlib
import json
import multiprocessing
import os
import pickle
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import Executor, Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.written_files import written_files
from geartrain.compare import orders
from tests.core.task.parts import make_task
from tests.docs.pages import PAGES, ROOT, find_examples
from tests.python_path import python_path

OPTIONS = {"strategies": "ddp,local_sgd:period=2", "cluster": "ethernet-1g", "workers": 2, "batch": 8, "steps": 6}


class Elsewhere(Executor):
    """Executes each call at once, on pickled arguments and while the `hidden` folder is out of its reach."""

    def __init__(self, hidden=None, before_call=lambda number: None):
        self._hidden = hidden
        self._before_call = before_call
        self.num_calls = 0

    def submit(self, function, *args):
        self.num_calls += 1
        self._before_call(self.num_calls)
        future = Future()
        with ExitStack() as stack:
            if self._hidden:
                stack.callback(self._hidden.rename(self._hidden.with_name("hidden")).rename, self._hidden)
            future.set_result(pickle.loads(pickle.dumps(function(*pickle.loads(pickle.dumps(args))))))
        return future


def compare(**options):
    return gt.compare(**{"task": make_task(), **OPTIONS, **options})


def records(comparison):
    assert not comparison.failed, comparison.failure_messages()
    return [{name: value for name, value in row.items() if name != "out"} for row in comparison.records()]


def run_files(folder):
    """Return the names of the files in the runs' folders that geartrain knows to be its own."""
    files = [path for run in folder.glob("*--*") for path in written_files(folder, run.name)]
    return sorted(path.relative_to(folder) for path in files)


def test_threads_give_the_same_results_and_progress():
    options = {"cluster": ["ethernet-1g", "ethernet-10g"], "seeds": 2}
    updates = []
    with ThreadPoolExecutor(3) as executor:
        found = compare(**options, executor=executor, progress=updates.append)
    expected_updates = []
    assert records(found) == records(compare(**options, jobs=1, progress=expected_updates.append))
    assert [result.timing.trained_on for result in found.results].count("ethernet-1g") == 4
    assert (updates[-1].done, updates[-1].total) == (10, 10)
    assert {update.text for update in expected_updates if ": " in update.text} <= {update.text for update in updates}


def test_files_come_back_and_go_out_again_for_more_steps(tmp_path):
    options = {"checkpoint_every": 2, "keep_models": True}
    remote = {"out": tmp_path / "there", "executor": Elsewhere(tmp_path / "there")}
    local = {"out": tmp_path / "here", "jobs": 1}
    for more in ({}, {"steps": 10, "resume": True}):
        found = compare(**options, **remote, **more)
        assert records(found) == records(compare(**options, **local, **more))
        assert run_files(tmp_path / "there") == run_files(tmp_path / "here")
    assert [(result.resumed_from, result.out.parent) for result in found.results] == [(6, tmp_path / "there")] * 2
    for name in run_files(tmp_path / "here"):
        if name.name in ("model.safetensors", "steps.jsonl"):
            assert (tmp_path / "there" / name).read_bytes() == (tmp_path / "here" / name).read_bytes()


def test_checkpoints_of_an_unfinished_run_come_back(tmp_path, monkeypatch):
    def interrupt(number):
        if number == 4:  # after the baseline and the first checkpoint of each run
            raise KeyboardInterrupt

    options = {"checkpoint_every": 2, "out": tmp_path / "run"}
    monkeypatch.setattr(orders, "SECONDS_BEFORE_PAUSE", 0.0)
    assert compare(**options, executor=Elsewhere(tmp_path / "run", interrupt)).interrupted
    assert len(list(tmp_path.glob("run/*/checkpoints/step-*2/checkpoint.json"))) == 2
    executor = Elsewhere(tmp_path / "run")
    resumed = compare(**options, executor=executor, resume=True)
    assert records(resumed) == records(compare(checkpoint_every=2, out=tmp_path / "whole", jobs=1))
    num_calls = executor.num_calls
    assert all(result.from_cache for result in compare(**options, executor=executor, resume=True).results)
    assert executor.num_calls == num_calls


def test_failure_of_the_executor_fails_only_that_run():
    def lose_node(number):
        if number == 2:
            raise ConnectionError("the node is gone")

    first, second = compare(executor=Elsewhere(before_call=lose_node)).results
    assert "the node is gone" in first.error and second.error is None


@pytest.mark.parametrize("options", [{"jobs": 2}, {"engine": "real"}, {"executor": 4}, {"executor": Elsewhere}])
def test_invalid_requests_are_refused(options):
    with pytest.raises(ConfigurationError, match="executor"):
        compare(**{"executor": Elsewhere(), **options})


def test_task_that_cannot_be_sent_is_refused():
    task = make_task()
    task.lock = threading.Lock()
    with pytest.raises(TaskError, match="cannot be sent"):
        compare(task=task, executor=Elsewhere())


TASK_FILE = """
import torch
import geartrain as gt
from executor_helpers.layers import Network

inputs = torch.randn(32, 4)


def loss(model, batch):
    return (model(batch[0]) - inputs[0].sum()).square().mean()


def task():
    data = torch.utils.data.TensorDataset(inputs)
    return gt.Task(model=Network, train_data=data, loss=loss, optimizer=lambda m: torch.optim.SGD(m.parameters(), {}))
"""
LAYERS_FILE = """
import torch


class Network(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 1)
"""


@pytest.mark.extended
def test_task_file_and_its_modules_reach_a_process_that_cannot_read_them(tmp_path, monkeypatch):
    code = tmp_path / "code"
    (code / "executor_helpers").mkdir(parents=True)
    (code / "executor_helpers/layers.py").write_text(LAYERS_FILE)

    class WithoutFiles(ProcessPoolExecutor):
        def submit(self, function, *args):
            hidden = code.rename(tmp_path / "hidden")
            future = super().submit(function, *args)
            future.exception()
            hidden.rename(code)
            return future

    with WithoutFiles(1, multiprocessing.get_context("spawn")) as executor:
        monkeypatch.setattr(sys, "path", list(sys.path))
        for rate in (0.1, 0.01):  # the same worker must notice the edit
            (code / "mine.py").write_text(TASK_FILE.replace("{}", str(rate)))
            importlib.invalidate_caches()
            task = f"{code / 'mine.py'}:task"
            assert records(compare(task=task, executor=executor)) == records(compare(task=task, jobs=1))


def stop_tree(process):
    """Kill a process that this test has started, and its descendants."""
    with suppress(psutil.NoSuchProcess):
        family = [psutil.Process(process.pid), *psutil.Process(process.pid).children(recursive=True)]
        for member in family:
            with suppress(psutil.NoSuchProcess):
                member.kill()
    process.wait()


@pytest.mark.multi
@pytest.mark.slow
@pytest.mark.emu
@pytest.mark.timeout(900)
def test_commands_of_the_docs_run_on_a_ray_cluster_of_two_nodes(tmp_path):
    pytest.importorskip("ray")
    examples = list(find_examples(PAGES["research/compare.md"]))
    token, head, node, driver = [e.words for e in examples if e.kind == "command" and e.words[0] in ("ray", "python")]
    (script,) = [example for example in examples if example.title == driver[1]]
    (tmp_path / script.title).write_text(script.source)
    # The task leaves a mark for each node on which it computes.
    path = f"'{tmp_path}/node-' + ray.get_runtime_context().get_node_id()"
    mark = f"    if ray.is_initialized() and ray.get_runtime_context().get_task_id(): open({path}, 'w').close()"
    task_file = TASK_FILE.replace("{}", "0.1").replace("batch):\n", f"batch):\n{mark}\n")
    (tmp_path / "my_task.py").write_text("import ray" + task_file.replace("32, 4", "512, 4"))
    (tmp_path / "executor_helpers").mkdir()
    (tmp_path / "executor_helpers/layers.py").write_text(LAYERS_FILE)

    with ExitStack() as stack:
        ray_folder = tempfile.mkdtemp()  # Ray's sockets need a short path
        stack.callback(shutil.rmtree, ray_folder, ignore_errors=True)
        environ = {
            **os.environ,
            "PYTHONPATH": python_path(ROOT),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": ray_folder,  # for the token of this cluster
            "PYTHONUNBUFFERED": "1",
            "RAY_TMPDIR": ray_folder,
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES": str(2**28),
        }
        subprocess.run(token, env=environ, capture_output=True, check=True)
        # A cluster of several nodes listens on all interfaces, so it gets a network that has only loopback.
        hold = ["unshare", "-rn", "sh", "-c", "ip link set lo up && echo up && exec cat"]
        network = stack.enter_context(subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert network.stdout.readline() == b"up\n"
        enter = ["nsenter", f"--target={network.pid}", "--user", "--net", "--preserve-credentials"]
        # With --block, a node's processes stay the children of one that this test can stop.
        small = ["--block", "--num-cpus=1"]
        head = [*head, "--include-dashboard=false"]
        node = [word.replace("node-0", "127.0.0.1") for word in node]
        for number, command in enumerate((head, node)):
            log = tmp_path / f"ray-{number}.log"
            output = {"stdout": stack.enter_context(log.open("w")), "stderr": subprocess.STDOUT}
            process = subprocess.Popen(enter + command + small, cwd=ray_folder, env=environ, **output)
            stack.callback(stop_tree, process)
            while "Ray runtime started" not in log.read_text():
                assert process.poll() is None, log.read_text()
                time.sleep(0.2)
        done = subprocess.run(enter + driver, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=700)
    assert done.returncode == 0, done.stderr
    assert len(list(tmp_path.glob("node-*"))) == 2

    on_ray = [json.loads(path.read_text()) for path in sorted(tmp_path.glob("runs/many/*/run.json"))]
    options = {"strategies": "ddp,diloco", "cluster": "ethernet-100m", "workers": 4, "seeds": 3, "jobs": 1}
    assert not gt.compare(task=f"{tmp_path / 'my_task.py'}:task", **options, out=tmp_path / "here").failed
    here = [json.loads(path.read_text()) for path in sorted(tmp_path.glob("here/*/run.json"))]
    assert len(on_ray) == 6
    assert [run["quality"]["losses"] for run in on_ray] == [run["quality"]["losses"] for run in here]
