"""Runs emulated ranks until Ctrl-C, then prints a summary of the partial record."""

from geartrain.simulator.cluster import LinkSpec, ServicePlacement, Star
from geartrain.simulator.emulated.engine import EmulatedEngine
from tests.runtime import programs
from tests.simulator.emulated.support import cluster

if __name__ == "__main__":
    star = cluster(Star(link=LinkSpec(bandwidth="100 Mbit/s", latency="50 us")))
    record = EmulatedEngine().run(programs.long_run, star, workers=2, services=[ServicePlacement("server")])
    steps = [len(log.steps) for log in record.logs]
    print(record.interrupted, min(steps) > 0, [log.role for log in record.logs], record.engine)
