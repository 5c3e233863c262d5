"""Runs the `train.sh` of a plan on simulated GPUs, in the framework that it was written for."""

import json
import os
import subprocess
import sys
from pathlib import Path

JOBS = Path(__file__).with_name("jobs")
REPOSITORY = Path(__file__).parents[3]


def capture_launch(folder, launcher, *arguments):
    """Run train.sh with a stand-in for `launcher`, and return the arguments and the environment that it gets."""
    stand_in = folder / "bin" / launcher
    stand_in.parent.mkdir(exist_ok=True)
    code = "import json, os, sys; print(json.dumps([sys.argv[1:], dict(os.environ)]))"
    stand_in.write_text(f"#!/bin/sh\nexec '{sys.executable}' -S -c '{code}' \"$@\"\n")
    stand_in.chmod(0o755)
    env = {"PATH": f"{stand_in.parent}:{os.environ['PATH']}", "NODE_RANK": "0", "MASTER_ADDR": "localhost"}
    words, env = json.loads(subprocess.check_output(["sh", folder / "train.sh", *arguments], env=env, cwd=folder))
    for name in ("PATH", "NODE_RANK", "MASTER_ADDR"):
        del env[name]
    return words, env


def torchrun_launch(folder, *arguments):
    """Return the number of ranks, their command and their environment, as torchrun's parser reads them."""
    from torch.distributed.run import parse_args

    words, env = capture_launch(folder, "torchrun", *arguments)
    args = parse_args(words)
    command = [args.training_script, *args.training_script_args]
    if args.module:
        command.insert(0, "-m")
    return int(args.nnodes) * int(args.nproc_per_node), command, env


def simulate(folder, gpu, ranks, command, env, *options):
    """Return the JSON of `simulate`, from a new process because frameworks look for GPUs on import."""
    path = os.pathsep.join(map(str, (JOBS, REPOSITORY, env.get("PYTHONPATH", folder))))
    env = {**os.environ, **env, "PYTHONPATH": path, "HF_HOME": str(folder / "hf"), "HF_HUB_OFFLINE": "1"}
    flags = ["--shapes-only", "--repeatable", "--json", "--gpu", gpu, "--workers", str(ranks), *options]
    words = [sys.executable, "-m", "geartrain", "simulate", *flags, *command]
    done = subprocess.run(words, cwd=folder, env=env, capture_output=True, text=True)
    if done.returncode != 0:  # not an AssertionError, which a known miss would hide
        raise RuntimeError((done.stdout + done.stderr)[-3000:])
    return json.loads(done.stdout)
