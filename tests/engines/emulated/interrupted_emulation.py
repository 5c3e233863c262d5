"""A program of its own: runs emulated ranks until it gets Ctrl-C, then prints what came back."""

from geartrain.engines.emulated.engine import EmulatedEngine
from geartrain.perf.cluster import ServicePlace, Star, Wire
from tests.engines import programs
from tests.engines.emulated.possible import cluster

if __name__ == "__main__":
    star = cluster(Star(link=Wire(bandwidth="100 Mbit/s", latency="50 us")))
    record = EmulatedEngine().run(programs.long_run, star, workers=2, services=[ServicePlace("server")])
    steps = [len(log.steps) for log in record.logs]
    print(record.interrupted, min(steps) > 0, [log.role for log in record.logs], record.engine)
