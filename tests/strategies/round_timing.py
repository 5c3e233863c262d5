"""Helpers that time local-update rounds on meta tensors, at a chosen all-reduce to compute ratio."""

from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.papers.shared.setups import changed_cluster, uniform_workload
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer

NUMEL = 4_000_000
BATCH = 64


def cluster(ratio, workers=4, nodes=()):
    """A cluster on which an all-reduce takes `ratio` times as long as a step of `workload()` on `workers` workers."""
    fast = changed_cluster("ethernet-10g", topology={"link": {"latency": "0 us", "bandwidth": "10 GB/s"}})
    seconds, _ = cost_terms.backend_all_reduce_cost(Placement(fast, workers), NUMEL, workload())
    rate = 10e9 * seconds / (ratio * local_step_time(fast, workers))
    wire = {"latency": "0 us", "bandwidth": f"{rate / 1e3!r} kB/s"}
    return changed_cluster("ethernet-10g", topology={"link": wire}, overrides={"nodes": list(nodes)})


def workload(tensors=1):
    """Return a compute-heavy workload with few tensors, for which merging models is almost free."""
    return uniform_workload("rounds", parameters=NUMEL, tensors=tensors, forward_flop=50e9)


def local_step_time(place_cluster, workers=4):
    """Return one worker's compute time per step, t_c, in seconds."""
    return CostModel.of(parse("single")).step_cost(workload(), Placement(place_cluster, 1), BATCH // workers).step_time


def simulate(text, place_cluster, workers=4, rounds=3, tensors=1):
    """Simulate some rounds and return the run's record."""
    steps, task = rounds * parse(text).steps_per_period, TimingOnlyTask(workload(tensors))
    training = Trainer(strategy=parse(text), task=task, steps=steps, batch=BATCH, evaluate=False)
    services = training.services(workers)
    return SimulatedEngine(DEFAULT_COMPUTE).run(training, place_cluster, workers=workers, services=services, meta=True)


def round_time(text, place_cluster, workers=4, tensors=1):
    """Return the duration of the last round in seconds."""
    cycle, record = parse(text).steps_per_period, simulate(text, place_cluster, workers, tensors=tensors)
    ends = [max(log.steps[index].end for log in record.logs[:workers]) for index in (-1 - cycle, -1)]
    return ends[1] - ends[0]


def wait_times(text, place_cluster, workers):
    """Return the seconds that each worker waited for others during the last round."""
    record = simulate(text, place_cluster, workers)
    last = parse(text).steps_per_period
    return [sum(step.times.wait for step in rank.steps[-last:]) for rank in compute_run_time_breakdown(record).ranks]
