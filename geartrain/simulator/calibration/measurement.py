"""Build a cluster description from hardware benchmarks, and check how well it predicts collective times.

    devices -> rank pairs -> topology -> collectives -> fitted cluster -> the same collectives, simulated
                                         (on a single node, also contention between ranks)

Source: the interconnect part of Ren, Yoo and Hoisie, "Performance Analysis of Deep Learning Workloads on Leading-edge
Systems" (2019, arXiv 1905.08764): collectives by size, reported as bus bandwidth. Differs from the paper: they measured
all-reduce and broadcast with NCCL's tests from 1 MB to 1 GB, and fitted nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.simulator.calibration.benchmark_runners import BenchmarkRunner, BenchmarkSequence
from geartrain.simulator.calibration.cluster_builder import CalibrationData, build_cluster, round_for_cluster_file
from geartrain.simulator.calibration.collective_benchmark import (
    CollectiveBenchmark,
    collectives_to_benchmark,
    merge_rank_timings,
)
from geartrain.simulator.calibration.device_benchmark import MEASURED_DTYPES, DeviceBenchmark, DeviceThroughput
from geartrain.simulator.calibration.measurement_budget import VIRTUAL_CLOCK_BUDGET, MeasurementBudget
from geartrain.simulator.calibration.node_contention import ContentionBenchmark, fit_contention
from geartrain.simulator.calibration.node_info import RankNodeInfo, collect_node_info
from geartrain.simulator.calibration.p2p_benchmark import (
    PingPongBenchmark,
    RankPair,
    RoundTripTimes,
    SharedLinkBenchmark,
    all_rank_pairs,
    estimate_links,
    initial_rank_pairs_to_benchmark,
)
from geartrain.simulator.calibration.result import Calibration, CollectivePrediction
from geartrain.simulator.calibration.stages import StageReporter
from geartrain.simulator.calibration.topology_fit import (
    INFINITE_TOLERANCE,
    fit_multi_device_nodes,
    fit_single_device_nodes,
    tolerance_from_noise,
)
from geartrain.simulator.cluster.fields import DataType
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.simulated.engine import SimulatedEngine


def measure_cluster(
    site: BenchmarkRunner,
    *,
    sizes: Sequence[int],
    budget: MeasurementBudget,
    name: str,
    nominal_cluster: Cluster | None,
    stage: StageReporter,
) -> Calibration:
    """Benchmark the devices and network links of all ranks, and fit a cluster description to the results.

    Every process that takes part in the benchmarks must call this with the same arguments.

    Args:
        site: Runs the benchmarks on all ranks.
        sizes: Collective sizes in bytes.
        budget: Measurement budget; use `VIRTUAL_CLOCK_BUDGET` with a virtual clock.
        name: Name of the fitted cluster.
        nominal_cluster: Cluster that the engine emulates or simulates, if any.
        stage: Progress callback.
    """
    with stage("devices"):
        results = site.run(
            BenchmarkSequence((collect_node_info, DeviceBenchmark(budget, _dtypes_to_measure(site, nominal_cluster))))
        )
    node_infos: list[RankNodeInfo] = [node_info for node_info, _ in results]
    devices: list[DeviceThroughput] = [rates for _, rates in results]
    data = CalibrationData(site, node_infos, devices, nominal_cluster)
    if site.num_ranks > 1:
        with stage("pairs of ranks, one at a time"):
            _measure_links(data, budget)
        with stage(f"collectives of {len(sizes)} size(s)"):
            specs = collectives_to_benchmark(sizes, site.num_ranks)
            data.collectives = merge_rank_timings(site.run(CollectiveBenchmark(specs, budget)))
            if data.is_loopback:
                _measure_contention(data, budget)
    cluster = build_cluster(data, name)
    predictions: tuple[CollectivePrediction, ...] = ()
    if data.collectives:
        with stage("the same collectives, simulated on the fitted cluster"):
            predictions = simulate_collectives(cluster)
    return Calibration(cluster, predictions, data.measurement_notes())


def simulate_collectives(cluster: Cluster) -> tuple[CollectivePrediction, ...]:
    """Simulate each collective that was benchmarked on `cluster`, and pair the result with its measured time.

    The simulation uses only the link model, not the cluster's measured curves of all-reduce time. Those give the time
    that an all-reduce adds to compute, which is longer than its time right after a barrier, as benchmarked here.
    """
    measured = cluster.measured
    if measured is None or not measured.collectives:
        return ()
    links = cluster.model_copy(update={"measured": None})
    program = CollectiveBenchmark(
        tuple((timing.kind, timing.size) for timing in measured.collectives), VIRTUAL_CLOCK_BUDGET
    )
    record = SimulatedEngine().run(program, links, workers=measured.ranks, meta=True)
    simulated = merge_rank_timings(record.results)
    return tuple(
        CollectivePrediction(timing, other.time) for timing, other in zip(measured.collectives, simulated, strict=True)
    )


def _measure_contention(data: CalibrationData, budget: MeasurementBudget) -> None:
    """Measure how much ranks on one node slow each other down, and fit their all-reduce time against size."""
    sharing, data.collective_time_curves = fit_contention(data.benchmark_runner.run(ContentionBenchmark(budget)))
    data.contention = (sharing,)


def _dtypes_to_measure(site: BenchmarkRunner, nominal_cluster: Cluster | None) -> tuple[DataType, ...]:
    """Return the dtypes to benchmark: all on real hardware, and in simulation those with a known FLOP/s."""
    if not site.has_virtual_clock or nominal_cluster is None:
        return MEASURED_DTYPES
    known = {name for group in nominal_cluster.nodes for name in group.device.flops}
    return tuple(name for name in MEASURED_DTYPES if name in known)


def _measure_links(data: CalibrationData, budget: MeasurementBudget) -> None:
    """Measure latency and bandwidth between ranks, and store them in `data`.

    A sample of rank pairs is timed first. The others are timed only if a single-switch (star) network cannot explain
    the sample.
    """
    site = data.benchmark_runner
    times = _time_rank_pairs(site, initial_rank_pairs_to_benchmark(site.num_ranks), budget)
    _fit_topology(data, times, budget)
    if data.topology_fit is None:
        rest = tuple(pair for pair in all_rank_pairs(site.num_ranks) if pair not in times)
        times.update(_time_rank_pairs(site, rest, budget))
        _fit_topology(data, times, budget)


def _time_rank_pairs(
    site: BenchmarkRunner, pairs: Sequence[RankPair], budget: MeasurementBudget
) -> dict[RankPair, RoundTripTimes]:
    return {pair: timing for times in site.run(PingPongBenchmark(pairs, budget)) for pair, timing in times.items()}


def _fit_topology(data: CalibrationData, times: dict[RankPair, RoundTripTimes], budget: MeasurementBudget) -> None:
    site = data.benchmark_runner
    nodes = data.node_infos[0].nodes
    data.links = estimate_links(times)
    data.link_tolerance = (
        INFINITE_TOLERANCE if data.is_loopback else tolerance_from_noise(data.links, site.has_virtual_clock)
    )

    def rounded(value: float) -> float:
        return round_for_cluster_file(value, site.has_virtual_clock)

    def share_wire() -> bool:
        per_node = nodes.count(nodes[0])
        pair = (0, per_node)
        size = (
            times[pair].large_message_bytes
            if pair in times
            else max(timing.large_message_bytes for timing in times.values())
        )
        results = site.run(SharedLinkBenchmark(pair, (1, per_node + 1), size, budget))
        alone, together = next(timing for timing in results if timing is not None)
        return bool(together > 1.5 * alone)

    machines = fit_multi_device_nodes(data.links, nodes, data.link_tolerance, rounded, share_wire)
    data.topology_fit = machines or fit_single_device_nodes(data.links, site.num_ranks, data.link_tolerance, rounded)
