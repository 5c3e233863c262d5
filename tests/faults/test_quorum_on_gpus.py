"""Two hosts with fake GPUs train in a quorum, without races between streams and with the results of CPUs."""

import itertools
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from importlib.util import find_spec

import pytest
from geartrain.runtime.quorum.lighthouse import loopback_lighthouse

from benchmarks.common.results import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.multi, pytest.mark.timeout(900)]

DILOCO = "diloco:period=4,codec=int8,delay=2"
WHOLE_REPLICAS = [
    ("task", "ddp:codec=low_rank"),
    ("task", "ddp:exchange=ring"),
    ("task", DILOCO),
    ("loop", "ddp"),
    ("loop", DILOCO),
]
SHARDED_REPLICAS = [
    ("task", "parallel:dp_shard=2,replicate=ddp"),
    ("task", "parallel:dp_shard=2,replicate=diloco:period=4:codec=int8:delay=2"),
]


def kill(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def run_hosts(folder, workers, cases):
    with ExitStack() as stack:
        jobs = []
        for (loop, strategy), device in itertools.product(cases, ("cpu", "cuda")):
            jobs.append((loop, strategy, device, stack.enter_context(loopback_lighthouse(min_hosts=1))))
        hosts = []
        for index in range(2):
            command = [sys.executable, "-m", "tests.faults.quorum_gpu_host", str(index), str(workers), json.dumps(jobs)]
            environ = {**os.environ, "PYTHONPATH": str(ROOT)}
            hosts.append(subprocess.Popen(command, cwd=folder, env=environ, start_new_session=True))
            stack.callback(kill, hosts[-1])
        while None in (codes := [host.poll() for host in hosts]) and not any(codes):
            time.sleep(0.1)
        assert codes == [0, 0]


@pytest.mark.parametrize(("workers", "cases"), [(1, WHOLE_REPLICAS), (2, SHARDED_REPLICAS)], ids=["whole", "sharded"])
def test_a_host_joins_and_an_exchange_is_repeated(workers, cases, tmp_path):
    if find_spec("torchft") is None:  # importing it here would turn on its log
        pytest.skip("torchft is not installed")
    run_hosts(tmp_path, workers, cases)
    for index, case in enumerate(cases):
        on_cpu = json.loads((tmp_path / f"job-{2 * index}-host-0-rank-0.json").read_text())
        on_gpus = [json.loads(path.read_text()) for path in tmp_path.glob(f"job-{2 * index + 1}-host-*.json")]
        assert len(on_gpus) == 2 * workers
        for report in on_gpus:
            assert report["weights"] == on_gpus[0]["weights"], case
            assert report["weights"] == pytest.approx(on_cpu["weights"], abs=1e-5), case
