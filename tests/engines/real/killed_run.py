"""A program of its own: its ranks print their process ids and those of what they start, until it is killed."""

from geartrain.engines.real.engine import RealEngine
from geartrain.perf.cluster.files import load_cluster
from tests.engines import programs

if __name__ == "__main__":
    RealEngine().run(programs.print_pids, load_cluster("ethernet-1g"), workers=2)
