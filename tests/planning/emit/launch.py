"""Reads the command that the `train.sh` of a plan would launch."""

import json
import os
import subprocess
import sys


def capture_launch(folder, launcher, *arguments):
    """Run train.sh with a stand-in for `launcher`, and return the arguments that it gets."""
    stand_in = folder / "bin" / launcher
    stand_in.parent.mkdir(exist_ok=True)
    code = "import json, sys; print(json.dumps(sys.argv[1:]))"
    stand_in.write_text(f"#!/bin/sh\nexec '{sys.executable}' -S -c '{code}' \"$@\"\n")
    stand_in.chmod(0o755)
    env = {"PATH": f"{stand_in.parent}:{os.environ['PATH']}", "NODE_RANK": "0", "MASTER_ADDR": "localhost"}
    return json.loads(subprocess.check_output(["sh", folder / "train.sh", *arguments], env=env, cwd=folder))


def torchrun_launch(folder, *arguments):
    """Return the number of ranks and their command, as torchrun's parser reads them."""
    from torch.distributed.run import parse_args

    words = capture_launch(folder, "torchrun", *arguments)
    args = parse_args(words)
    command = [args.training_script, *args.training_script_args]
    if args.module:
        command.insert(0, "-m")
    return int(args.nnodes) * int(args.nproc_per_node), command
