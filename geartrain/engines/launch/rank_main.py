"""A rank that torchrun starts as a program of its own: `python -m geartrain.engines.launch.rank_main FILE`."""

from __future__ import annotations

import os
import pickle
import sys
from multiprocessing import spawn
from pathlib import Path

from geartrain.engines.launch.child_processes import child_main
from geartrain.engines.launch.rank_process import run_rank

if __name__ == "__main__":
    setting, job = pickle.loads(Path(sys.argv[1]).read_bytes())
    spawn.prepare(setting)
    child_main(run_rank, job)
    os._exit(0)  # Skip interpreter teardown.
