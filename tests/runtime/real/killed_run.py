"""A program of its own: its ranks print their process ids and those of what they start, until it is killed."""

from geartrain.runtime.real.engine import RealEngine
from tests.runtime import programs

if __name__ == "__main__":
    RealEngine().run(programs.print_pids, workers=2)
