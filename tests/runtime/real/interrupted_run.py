"""A program of its own: runs ranks until it gets Ctrl-C, then prints what came back."""

import sys

from geartrain.core.services import ServicePlacement
from geartrain.runtime.real.engine import RealEngine
from tests.runtime import programs

if __name__ == "__main__":
    record = RealEngine().run(programs.long_run, workers=2, services=[ServicePlacement("server")])
    steps = [len(log.steps) for log in record.logs]
    print(record.interrupted, min(steps) > 0, [log.role for log in record.logs], record.results)
    sys.exit(0)
