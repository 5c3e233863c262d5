"""LoRA on distilgpt2 between two real nodes at 20 Mbit/s: `auto` against PyTorch's DDP.

`auto` is timed from its launch, with its start-up, measurements and evaluations. Of DDP, only the steps count.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.convergence.choice_jobs import write_lora_texts

STEPS = 100
LOSS_TOLERANCE = 1.01

# Each node is a network namespace with a folder of its own, in which it runs ../job.sh.
TWO_NODES = """
    unshare -n sleep 3600 & second=$!
    trap "kill $second" EXIT
    while [ "$(readlink /proc/$second/ns/net)" = "$(readlink /proc/self/ns/net)" ]; do sleep 0.1; done
    ip link add wire type veth peer name wire netns $second
    export UP='ip link set lo up; ip addr add 10.0.0.$((NODE + 1))/24 dev wire; ip link set wire up
        tc qdisc add dev wire root tbf rate 20mbit burst 32kb latency 100ms; cd node-$NODE; bash ../job.sh'
    NODE=1 nsenter -n -t $second bash -ec "$UP" & job=$!
    NODE=0 bash -ec "$UP"
    wait $job
    awk '/wire:/ {print $2 + $10}' /proc/net/dev > bytes
"""


def run_on_two_nodes(folder: Path, job: str) -> None:
    """Run the shell script `job` in `folder`/node-0 and node-1. The file `bytes` gets what has crossed their link."""
    (folder / "job.sh").write_text(job)
    for node in range(2):
        (folder / f"node-{node}").mkdir(exist_ok=True)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environ = {**os.environ, "PATH": path, "PYTHONPATH": str(ROOT), "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "wire"}
    subprocess.run(["unshare", "-rn", "bash", "-ec", TWO_NODES], cwd=folder, env=environ, check=True, timeout=1500)


def train(method: str, steps: int, target: float = 0.0) -> Any:
    script = Path(__file__).with_name("slow_link_node.py")
    launcher = "OMP_NUM_THREADS=1 torchrun --nnodes 2 --node-rank $NODE --master-addr 10.0.0.1"
    with tempfile.TemporaryDirectory() as folder:
        run_on_two_nodes(Path(folder), f"{launcher} {script} {method} {steps} {target} >&2")
        return json.loads(Path(folder, "node-0/result.json").read_text())


def time_to_loss(quick: bool) -> Outputs:
    write_lora_texts()
    steps = 2 if quick else STEPS
    reference = train("pytorch", steps)
    target = LOSS_TOLERANCE * reference["loss"]
    launched = time.time()
    found = train("auto", 32 if quick else 2 * steps, target)
    step, end, loss = found["evaluations"][-1]
    seconds = end - launched

    yield Header("method", "steps", "held-out loss", "seconds", "of these, start-up", "ratio (target: 0.5)")
    yield "PyTorch's DDP", steps, f"{reference['loss']:.3f}", f"{reference['seconds']:.0f}", "not counted", "1.00"
    ratio = f"{seconds / reference['seconds']:.2f}" if loss <= target else "not within 1 %"
    method = f"`auto`, which chose `{found['chosen']}`"
    yield method, step, f"{loss:.3f}", f"{seconds:.0f}", f"{found['start'] - launched:.0f}", ratio
