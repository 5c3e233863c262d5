"""A rank's program, for a pool or torchrun: trains the strategies that its arguments name, one after the other.

The first process saves each run in a folder of that name, and its error, if any, in `errors.json`.
"""

import json
import os
import socket
import sys
from pathlib import Path

import geartrain as gt
from geartrain.common.errors import GeartrainError
from geartrain.strategies import parse


def task_for(name):
    if parse(name).task_kind is None:
        return "digits:hidden_size=48"  # three ranks can divide its layers
    from tests.conformance.cases import SPECIALIZED_TASKS

    return SPECIALIZED_TASKS[name]()


def main(names):
    rank = os.environ["RANK"]
    socket.gethostname = lambda: f"host-{rank}"  # so that torchrun's processes count as machines too
    errors = {}
    for name in names:
        try:
            options = {"batch": 24, "steps": 6, "checkpoint_every": 3, "timeout": "40s", "progress": False}
            # With seed 0, two inputs of a max-pool tie in the last step of `adascale`, and rounding picks one.
            gt.train(task_for(name), strategy=name, out=name, seed=1, **options)
        except GeartrainError as error:
            errors[name] = str(error)
        print(name, errors.get(name, "trained"), flush=True)
        if rank == "0":
            Path("errors.json").write_text(json.dumps(errors))


if __name__ == "__main__":
    main(sys.argv[1:])
