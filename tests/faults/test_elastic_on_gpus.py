"""Nodes with fake GPUs and with CPUs share an elastic job, without races between streams, as if all had CPUs."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import astuple, replace

import pytest

from benchmarks.common.results import ROOT
from tests.faults.elastic_gpu_node import OVERFLOW_STEP, STEPS, JobCase
from tests.job_server import start_server
from tests.python_path import python_path

pytestmark = [pytest.mark.multi, pytest.mark.timeout(900)]

DILOCO = "diloco:period=4,codec=int8,delay=2"
LIKE_APPLE = "cuda without float64"
TASKS = [
    JobCase("task", "ddp:codec=low_rank", ("cuda", "cpu")),
    JobCase("task", "ddp:exchange=ring", ("cuda", LIKE_APPLE)),
    JobCase("task", DILOCO, ("cuda", LIKE_APPLE)),
    JobCase("task", "sparta:period=4,delay=2,density=0.2,aggregator=median", ("cpu", LIKE_APPLE)),
]
LOOPS = [
    JobCase("loop", "ddp", ("cuda", "cpu")),
    JobCase("loop", "ddp", ("cpu", LIKE_APPLE)),
    # Without a codec, which may round the results of a fused and of a plain optimizer to different levels.
    JobCase("loop", "diloco:period=4,delay=2", ("cuda", LIKE_APPLE)),
]
SHARDED_REPLICAS = [
    JobCase("task", "parallel:dp_shard=2,replicate=ddp", ("cuda", "cpu")),
    JobCase("task", "parallel:dp_shard=2,replicate=diloco:period=4:codec=int8:delay=2", ("cuda", "cuda")),
]


def kill(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def run_nodes(folder, workers, cases):
    with ExitStack() as stack:
        for number in range(len(cases)):
            stack.enter_context(start_server(folder / f"job-{number}", min_nodes=1))
        jobs = json.dumps([astuple(case) for case in cases])
        nodes = []
        for index in range(2):
            command = [sys.executable, "-m", "tests.faults.elastic_gpu_node", str(index), str(workers), jobs]
            environ = {**os.environ, "PYTHONPATH": python_path(ROOT)}
            nodes.append(subprocess.Popen(command, cwd=folder, env=environ, start_new_session=True))
            stack.callback(kill, nodes[-1])
        while None in (codes := [node.poll() for node in nodes]) and not any(codes):
            time.sleep(0.1)
        assert codes == [0, 0]


def read_weights(folder, job, node, rank=0, step=STEPS):
    return json.loads((folder / f"job-{job}-node-{node}-rank-{rank}.json").read_text())[str(step)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "cases"), [(1, TASKS), (1, LOOPS), (2, SHARDED_REPLICAS)], ids=["tasks", "loops", "sharded"]
)
def test_a_node_joins_and_an_exchange_is_repeated(workers, cases, tmp_path):
    baselines = [replace(case, devices=("cpu", "cpu")) for case in cases]
    run_nodes(tmp_path, workers, cases + baselines)
    for job, case in enumerate(cases):
        for rank in range(workers):
            on_cpu = read_weights(tmp_path, len(cases) + job, 0, rank)
            for node in range(2):
                assert read_weights(tmp_path, job, node, rank) == pytest.approx(on_cpu, abs=1e-5), case


@pytest.mark.extended
def test_nodes_with_different_devices_and_precisions_keep_equal_replicas(tmp_path):
    cases = [
        JobCase("task", "ddp", ("cuda with float16", "cpu")),
        JobCase("task", "ddp:codec=random_k,density=0.2", ("cpu", LIKE_APPLE)),
    ]
    run_nodes(tmp_path, 1, cases)
    for job in range(len(cases)):
        assert read_weights(tmp_path, job, 0) == pytest.approx(read_weights(tmp_path, job, 1), abs=1e-6)
    for node in range(2):
        before_overflow = read_weights(tmp_path, 0, node, step=OVERFLOW_STEP)
        assert read_weights(tmp_path, 0, node, step=OVERFLOW_STEP + 1) == before_overflow
        assert read_weights(tmp_path, 0, node) != before_overflow
