"""General-purpose quantities for predicting published results: times, throughput, speedup, traffic.

    step_time                       seconds
    throughput                      batch / step_time, in samples per second
    speedup                         throughput / that of one worker, or step_time of another strategy / step_time
    efficiency                      speedup over one worker / workers
    communication_time              seconds in which bytes are in flight for the slowest worker, exposed or hidden
    exposed_communication_fraction  exposed communication / step_time
    bytes_per_step                  payload sent by a worker, the busiest rank or all ranks; messages_per_step likewise
    busiest_node_throughput         bytes per step into and out of the busiest node / a given step time
    peak_memory                     peak bytes of the worker that uses the most memory
    step_time_ratio                 step_time of one setup / step_time of another

They take the fields of `ExperimentSetup` as keywords. By default they use the strategy's analytical model; with
`simulate=True` they simulate on meta tensors, with roofline compute times.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, Literal, get_args

import tomlkit

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.units import parse_flop
from geartrain.models.workloads import get_workload
from geartrain.perf.cluster import Cluster, Placement, load_cluster
from geartrain.perf.cluster.batch_split import even_split_size
from geartrain.perf.cluster.files import parse_cluster
from geartrain.perf.cluster.measurements import bus_bandwidth_factor
from geartrain.perf.cluster.overrides import NodeOverride
from geartrain.perf.comm.collectives import plan_collective
from geartrain.perf.comm.transfer_times import route_collective
from geartrain.perf.compute.parser import parse_compute
from geartrain.perf.graph.framework_overhead import with_eager_timing
from geartrain.perf.memory import total_bytes
from geartrain.perf.step_cost import Traffic
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.perf.trace.step_times import mean_step_statistics
from geartrain.perf.trace.time_breakdown import compute_run_time_breakdown
from geartrain.perf.workload.spec import Layer, ParameterSpec, Workload
from geartrain.run.predict.analytical import estimate_step_cost
from geartrain.run.predict.run_spec import RunSpec
from geartrain.run.predict.simulated import run_on_meta_tensors
from geartrain.strategies import from_table, parse
from geartrain.training.core.strategy import Strategy

TrafficScope = Literal["worker", "busiest", "all"]
ScalingMode = Literal["weak", "strong"]

_SINGLE_WORKER_STRATEGY = "single"
_WORKLOAD_KEYS = ("name", "parameters", "tensors", "forward", "backward")


@dataclass(frozen=True, kw_only=True)
class ExperimentSetup:
    """The training setup of a paper's experiment, as the plain values written in its TOML file.

    Args:
        strategy: A string such as "ddp:bucket_size=none", or a table with `name`.
        cluster: A preset, a path relative to the working directory, or a table. A table is a complete cluster, or
            `base` (a preset or file) plus changes, merged by key and by list index.
        workload: A preset, or a table with `parameters` (count), `tensors` (number of equal tensors; default 1),
            `forward` and `backward` (FLOPs per sample with a unit; backward defaults to twice forward) and `name`.
        ranks: Number of workers.
        batch: Global batch size.
        simulate: Use the simulated engine instead of the analytical model.
        steps: Steps to simulate; the first is excluded if there are several.
        compute: Compute model, as in `--compute`. With the default, a measured time can be given as FLOPs at the peak.
        single_throughput: Measured samples per second of one worker at the local batch size. Device speeds are scaled
            to match it; if None, data-sheet speeds are used.
    """

    strategy: str | Mapping[str, Any]
    cluster: str | Mapping[str, Any] | Cluster
    workload: str | Mapping[str, Any]
    ranks: int
    batch: int
    simulate: bool = False
    steps: int = 3
    compute: str = "roofline"
    single_throughput: float | None = None

    def single_worker(self, batch: int) -> ExperimentSetup:
        """Return the single-worker baseline on the same devices."""
        _, cluster, _ = self.load_strategy_cluster_workload()
        return replace(
            self, strategy=_SINGLE_WORKER_STRATEGY, ranks=1, batch=batch, cluster=cluster, single_throughput=None
        )

    def load_strategy_cluster_workload(self) -> tuple[Strategy, Cluster, Workload]:
        """Parse the fields into strategy, cluster and workload objects."""
        strategy = parse(self.strategy) if isinstance(self.strategy, str) else from_table(self.strategy)
        cluster = resolve_cluster(self.cluster)
        devices = [group.device for group in cluster.nodes]
        workload = (
            get_workload(self.workload, *devices)
            if isinstance(self.workload, str)
            else synthetic_workload(self.workload)
        )
        return strategy, self._match_measured_throughput(cluster, workload), workload

    def _match_measured_throughput(self, cluster: Cluster, workload: Workload) -> Cluster:
        if self.single_throughput is None:
            return cluster
        samples = even_split_size(self.batch, self.ranks, 0)
        compute_model = with_eager_timing(parse_compute(self.compute), cluster)
        modelled = (
            parse(_SINGLE_WORKER_STRATEGY).cost(workload, Placement(cluster, 1), samples, compute_model).step_time
        )
        speed = modelled * self.single_throughput / samples
        override = NodeOverride(node="all", speed=speed * Placement(cluster, 1).speed(0))
        overrides = cluster.overrides.model_copy(update={"nodes": (*cluster.overrides.nodes, override)})
        return cluster.model_copy(update={"overrides": overrides})


@dataclass(frozen=True, kw_only=True)
class StepEstimate:
    """Step times of the slowest worker in seconds, and the traffic of each rank, workers first.

    Attributes:
        memory: Analytical peak bytes of the worker that uses the most memory; None for a simulated step.
    """

    time: float
    exposed_communication: float
    communication: float
    traffic_by_rank: Sequence[Traffic]
    num_workers: int
    memory: int | None = None


def step_time(**setup: Any) -> float:
    """Return the predicted seconds per step."""
    return estimate_step(parse_setup(setup)).time


def peak_memory(**setup: Any) -> float:
    """Return the highest predicted peak memory of any worker, in bytes.

    Raises `ConfigurationError` with `simulate=True`.
    """
    nbytes = estimate_step(parse_setup(setup)).memory
    if nbytes is None:
        raise ConfigurationError(
            "memory is only available from analytical models; remove `simulate` from the figure's setting"
        )
    return float(nbytes)


def throughput(**setup: Any) -> float:
    """Return the total samples per second."""
    parsed = parse_setup(setup)
    return parsed.batch / estimate_step(parsed).time


def speedup(
    *, baseline: str | Mapping[str, Any] = _SINGLE_WORKER_STRATEGY, scaling: ScalingMode = "weak", **setup: Any
) -> float:
    """Return the speedup over one worker or over another strategy.

    Args:
        baseline: "single" for one worker, or another strategy with the same workers and batch size.
        scaling: For "single": with "weak" it gets the local batch and throughputs are compared; with "strong" it gets
            the global batch.
    """
    parsed = parse_setup(setup)
    if scaling not in get_args(ScalingMode):
        raise UnknownNameError("scaling", scaling, get_args(ScalingMode))
    if baseline != _SINGLE_WORKER_STRATEGY:
        return estimate_step(replace(parsed, strategy=baseline)).time / estimate_step(parsed).time
    batch = parsed.batch if scaling == "strong" else even_split_size(parsed.batch, parsed.ranks, 0)
    alone = batch / estimate_step(parsed.single_worker(batch)).time
    return parsed.batch / estimate_step(parsed).time / alone


def efficiency(*, scaling: ScalingMode = "weak", **setup: Any) -> float:
    """Speedup over one worker, divided by the number of workers: 1 is perfect."""
    return speedup(scaling=scaling, **setup) / parse_setup(setup).ranks


def communication_time(**setup: Any) -> float:
    """Seconds of communication of the slowest worker, whether or not computing hides it."""
    return estimate_step(parse_setup(setup)).communication


def exposed_communication_fraction(**setup: Any) -> float:
    """Return the fraction of the step that the slowest worker spends in exposed communication."""
    step = estimate_step(parse_setup(setup))
    return step.exposed_communication / step.time


def bytes_per_step(*, of: TrafficScope = "worker", **setup: Any) -> float:
    """Return the bytes sent per training step.

    `of` selects the mean over workers ("worker"), the rank that sends the most, servers included ("busiest"), or the
    total ("all").
    """
    return _traffic_metric(setup, of, "nbytes")


def messages_per_step(*, of: TrafficScope = "worker", **setup: Any) -> float:
    """Return the messages sent per step by the mean worker, the busiest rank or all ranks, as `of` selects."""
    return _traffic_metric(setup, of, "messages")


def busiest_node_throughput(*, seconds: float, **setup: Any) -> float:
    """Return the bytes per second into and out of the busiest node if a step takes `seconds`.

    Always simulated.
    """
    parsed = parse_setup(setup)
    spec = _run_spec(parsed)
    steps = parsed.steps
    nodes = spec.placement().nodes
    carried = defaultdict[int, int](int)
    for rank, log in enumerate(run_on_meta_tensors(spec, steps).logs):
        for op in log.ops:
            for node in {nodes[peer] for peer in op.peers} - {nodes[rank]}:
                carried[nodes[rank]] += op.nbytes
                carried[node] += op.nbytes
    return max(carried.values(), default=0) / steps / seconds


def step_time_ratio(*, a: Mapping[str, Any], b: Mapping[str, Any]) -> float:
    """Return the step time of setup `a` divided by that of setup `b`."""
    return step_time(**a) / step_time(**b)


def throughput_ratio(*, a: Mapping[str, Any], b: Mapping[str, Any]) -> float:
    """Return the throughput of setup `a` divided by that of setup `b`."""
    return throughput(**a) / throughput(**b)


def efficiency_ratio(*, a: Mapping[str, Any], b: Mapping[str, Any]) -> float:
    """Return the scaling efficiency of setup `a` divided by that of setup `b`."""
    return efficiency(**a) / efficiency(**b)


def peak_flops_ratio(*, a: str | Mapping[str, Any], b: str | Mapping[str, Any], dtype: str = "fp32") -> float:
    """Peak compute rate of the first device of cluster `a` over that of cluster `b`."""
    first, second = (resolve_cluster(cluster).nodes[0].device.peak_flops_for_dtype(dtype) for cluster in (a, b))
    return first / second


def traffic_factor(*, collective: str, ranks: int, size: int, algorithm: str | None = None) -> float:
    """Return the most bytes that any rank sends or receives in a collective, divided by the collective's size.

    Bus bandwidth is this factor times size over time.

    Args:
        size: bytes, as `geartrain.perf.comm.collectives` counts them for each collective.
        algorithm: Overrides the size-based choice of algorithm.
    """
    return plan_collective(collective, ranks, size, algorithm=algorithm).busiest_rank_bytes / size


def bus_bandwidth(
    *, collective: str, cluster: str | Mapping[str, Any], ranks: int, size: int, algorithm: str | None = None
) -> float:
    """Return an uncontended collective's bus bandwidth, factor * size / time, as in NCCL's tests.

    The result is in bytes per second. The time comes from the model that all predictions and simulations use.
    """
    placement = Placement(resolve_cluster(cluster), ranks)
    placed = route_collective(placement, collective, range(ranks), size, algorithm=algorithm)
    return bus_bandwidth_factor(collective, ranks) * size / (placed.overhead_seconds + placed.transmission_seconds)


# Parsing


def parse_setup(values: Mapping[str, Any]) -> ExperimentSetup:
    """Build an `ExperimentSetup` from a mapping of its fields.

    Raises `UnknownNameError` for unknown keys and `ConfigurationError` for missing ones.
    """
    known = [field.name for field in fields(ExperimentSetup)]
    for key in values:
        if key not in known:
            raise UnknownNameError("setting key", key, known)
    missing = [name for name in known[:5] if name not in values]
    if missing:
        raise ConfigurationError(f"a setting needs {', '.join(known[:5])}; missing: {', '.join(missing)}")
    return ExperimentSetup(**values)


def resolve_cluster(source: str | Mapping[str, Any] | Cluster) -> Cluster:
    """Load a cluster from a preset name, a file path or a table; see `ExperimentSetup`."""
    if isinstance(source, Cluster):
        return source
    if isinstance(source, str):
        return load_cluster(source)
    if "base" not in source:
        return parse_cluster(tomlkit.dumps(source), "the figure's cluster")
    cluster = load_cluster(source["base"])
    changes = {key: value for key, value in source.items() if key != "base"}
    base_data = cluster.model_dump(mode="json", exclude_none=True)
    return parse_cluster(tomlkit.dumps(_deep_merge(base_data, changes)), f"cluster {cluster.name!r} with changes")


def _deep_merge(base: Any, changes: Any) -> Any:
    """Merge `changes` into `base`: mappings by key, lists by index. Other values are replaced."""
    if isinstance(base, Mapping) and isinstance(changes, Mapping):
        if "kind" in changes and changes["kind"] != base.get("kind"):
            return changes  # another topology has other keys
        return {**base, **{key: _deep_merge(base.get(key), value) for key, value in changes.items()}}
    if isinstance(base, list) and isinstance(changes, list):
        return [_deep_merge(base[i] if i < len(base) else None, item) for i, item in enumerate(changes)]
    return changes


def synthetic_workload(table: Mapping[str, Any]) -> Workload:
    """Build a stand-in model of identical one-tensor layers from a parameter count and FLOPs per sample.

    See `ExperimentSetup` for the keys of `table`.
    """
    for key in table:
        if key not in _WORKLOAD_KEYS:
            raise UnknownNameError("workload key", key, _WORKLOAD_KEYS)
    numel = table.get("parameters")
    tensors = table.get("tensors", 1)
    if not (isinstance(numel, int) and isinstance(tensors, int) and 1 <= tensors <= numel):
        raise ConfigurationError(
            f"a workload's parameters and tensors must be positive integers, got {numel!r} and {tensors!r}"
        )
    forward = parse_flop(table.get("forward", "0 FLOP"))
    backward = parse_flop(table["backward"]) if "backward" in table else 2 * forward
    layers = [
        Layer(
            name=f"layer-{index}",
            parameters=(ParameterSpec(f"layer-{index}.weight", (even_split_size(numel, tensors, index),), index),),
            forward_flop=forward / tensors,
            backward_flop=backward / tensors,
        )
        for index in range(tensors)
    ]
    return Workload(name=str(table.get("name", "figure")), source="the figure's setting", layers=tuple(layers))


# Step estimates


def estimate_step(setup: ExperimentSetup) -> StepEstimate:
    """Estimate one step of `setup`, analytically or by simulation."""
    spec = _run_spec(setup)
    if setup.simulate:
        return _simulate_step(spec, setup.steps)
    cost = estimate_step_cost(spec, spec.placement())
    return StepEstimate(
        time=cost.step_time,
        exposed_communication=cost.exposed_communication,
        communication=cost.exposed_communication + cost.hidden_communication,
        traffic_by_rank=cost.sent,
        num_workers=setup.ranks,
        memory=total_bytes(cost.memory),
    )


def _run_spec(setup: ExperimentSetup) -> RunSpec:
    strategy, cluster, workload = setup.load_strategy_cluster_workload()
    return RunSpec(
        workload=workload,
        cluster=cluster,
        strategy=strategy,
        ranks=setup.ranks,
        batch=setup.batch,
        compute_model=parse_compute(setup.compute),
    )


def _simulate_step(spec: RunSpec, steps: int) -> StepEstimate:
    record = run_on_meta_tensors(spec, steps)
    mean = mean_step_statistics(compute_run_time_breakdown(record))
    assert mean is not None, "a completed run has steps"
    return StepEstimate(
        time=mean.step_time,
        exposed_communication=mean.exposed_communication,
        communication=mean.exposed_communication + mean.hidden_communication,
        traffic_by_rank=_traffic_per_step(record, steps),
        num_workers=spec.ranks,
    )


def _traffic_per_step(record: RunRecord, steps: int) -> list[Traffic]:
    """Return each rank's bytes and messages per step. Server ranks are counted while any worker is training."""
    marked = [log.steps for log in record.logs if log.steps]
    window = min(marks[0].begin for marks in marked), max(marks[-1].end for marks in marked)
    sent = []
    for log in record.logs:
        begin, end = (log.steps[0].begin, log.steps[-1].end) if log.steps else window
        ops = [op for op in log.ops if begin <= op.posted < end]
        nbytes = sum(op.nbytes for op in ops)
        messages = sum(op.messages for op in ops)
        sent.append(Traffic(nbytes=nbytes // steps, messages=messages // steps))
    return sent


def _traffic_metric(setup: Mapping[str, Any], of: str, attribute: str) -> float:
    if of not in get_args(TrafficScope):
        raise UnknownNameError("traffic scope", of, get_args(TrafficScope))
    step = estimate_step(parse_setup(setup))
    values = [float(getattr(traffic, attribute)) for traffic in step.traffic_by_rank]
    if of == "worker":
        return sum(values[: step.num_workers]) / step.num_workers
    return max(values) if of == "busiest" else sum(values)
