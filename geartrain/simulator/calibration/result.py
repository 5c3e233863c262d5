"""The result of `geartrain.calibrate`."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from rich.table import Table

from geartrain.common.result import DisplayItem, Paragraph, Result, render_result_page
from geartrain.common.table_format import format_table_time, table_from_rows
from geartrain.common.units import format_bandwidth, format_flops, format_size, format_time
from geartrain.simulator.calibration.collective_benchmark import TINY_ALL_REDUCE_BYTES
from geartrain.simulator.cluster import Cluster, Placement, dump_cluster
from geartrain.simulator.cluster.measurements import CollectiveTime

_CLUSTER_FILE_HEADER = "# Written by `geartrain calibrate`; `geartrain list clusters FILE` shows it.\n"


@dataclass(frozen=True)
class CollectivePrediction:
    """The measured time of a collective and its simulated time on the fitted cluster, in seconds."""

    measured: CollectiveTime
    simulated_seconds: float

    @property
    def relative_error(self) -> float:
        """Relative error of the simulated time against the measured median."""
        return self.simulated_seconds / self.measured.time - 1 if self.measured.time else 0.0

    @property
    def error_vs_fastest_repeat(self) -> float:
        """Relative error of the simulated time against the fastest measurement, which node load affects least."""
        return self.simulated_seconds / self.measured.min_time - 1 if self.measured.min_time else 0.0


@dataclass(frozen=True, repr=False)
class Calibration(Result):
    """A cluster description fitted to benchmarks, with its predictions of the measured collective times.

    `save(folder)` writes the cluster file `NAME.toml`.

    Attributes:
        cluster: Fitted cluster, including the measurements and the origin of each constant.
        predictions: One entry per collective and size.
        notes: Caveats about the measurements.
    """

    cluster: Cluster
    predictions: tuple[CollectivePrediction, ...]
    notes: tuple[str, ...]

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the links, the devices and the error of the fit. `details` adds every measurement."""
        cluster = self.cluster
        pairs = cluster.measured.pairs if cluster.measured else ()
        if pairs:
            bandwidth = _format_range([pair.bandwidth for pair in pairs], format_bandwidth)
            latency = _format_range([pair.latency for pair in pairs], format_table_time)
            yield Paragraph(f"Links: {bandwidth}, latency {latency}\n", "bold")
        yield Paragraph("\n".join(_describe_measured_devices(cluster)))
        if self.predictions:
            yield Paragraph(_summarize_calibration_error(self))
        if details and pairs:
            yield Paragraph("")
            yield _pairwise_link_table(cluster)
        if details and self.predictions:
            yield Paragraph("")
            yield _collective_timings_table(self)
        for note in self.notes:
            yield Paragraph(note, "dim")

    def records(self) -> list[dict[str, Any]]:
        """Return one dictionary per collective and size, with its measured and simulated time."""
        ranks = self.cluster.measured.ranks if self.cluster.measured else 1
        records = []
        for prediction in self.predictions:
            measured = prediction.measured
            record = measured.model_dump()
            record["algorithm_bandwidth"] = measured.algorithm_bandwidth()
            record["bus_bandwidth"] = measured.bus_bandwidth(ranks)
            record["simulated"] = prediction.simulated_seconds
            record["error"] = prediction.relative_error
            record["error_of_min"] = prediction.error_vs_fastest_repeat
            records.append(record)
        return records

    def as_json(self) -> dict[str, Any]:
        """Return what `geartrain calibrate --json` prints, in SI units."""
        return {
            "cluster": self.cluster.model_dump(exclude_none=True),
            "collectives": self.records(),
            "notes": list(self.notes),
        }

    def to_toml(self) -> str:
        """Return the contents of the cluster file."""
        return _CLUSTER_FILE_HEADER + dump_cluster(self.cluster)

    def files(self) -> Mapping[str, bytes]:
        return {f"{self.cluster.name}.toml": self.to_toml().encode()}

    def to_html(self) -> str:
        return render_result_page("Calibration", self.display_items(details=True))


def _format_range(values: list[float], format_value: Callable[[float], str]) -> str:
    return " to ".join(dict.fromkeys([format_value(min(values)), format_value(max(values))]))


def _describe_measured_devices(cluster: Cluster) -> Iterator[str]:
    for group in cluster.nodes:
        device = group.device
        flops = ", ".join(f"{name} {format_flops(rate)}" for name, rate in device.flops.items())
        yield (
            f"{group.name} ({group.count}): {device.name}, {flops}; "
            f"memory {format_bandwidth(device.memory_bandwidth, 'B')}; "
            f"launch {format_time(device.launch_overhead)}"
        )
    measured = cluster.measured
    if measured is not None and measured.reduction_bandwidth is not None:
        yield f"reduction: {format_bandwidth(measured.reduction_bandwidth, 'B')} when adding two tensors"
    if measured is not None and (seconds := measured.collective_seconds("all_reduce", TINY_ALL_REDUCE_BYTES)):
        yield f"all-reduce of 4 bytes: {format_time(seconds)}"


def _pairwise_link_table(cluster: Cluster) -> Table:
    """Return a table of measured and fitted latency and bandwidth for each pair of ranks."""
    assert cluster.measured is not None
    table = table_from_rows(("from", "to", "latency", "fitted", "bandwidth", "fitted"), num_labels=2)
    placement = Placement(cluster, cluster.measured.ranks)
    for pair in cluster.measured.pairs:
        route = placement.route(pair.source, pair.target)
        table.add_row(
            str(pair.source),
            str(pair.target),
            format_table_time(pair.latency),
            format_table_time(route.latency),
            format_bandwidth(pair.bandwidth),
            format_bandwidth(placement.bandwidth(pair.source, pair.target)),
        )
    return table


def _collective_timings_table(calibration: Calibration) -> Table:
    assert calibration.cluster.measured is not None
    ranks = calibration.cluster.measured.ranks
    table = table_from_rows(
        ("collective", "size", "median", "fastest", "size / time", "bus bandwidth", "simulated", "error", "to fastest"),
        num_labels=2,
    )
    previous_kind = ""
    for prediction in calibration.predictions:
        measured = prediction.measured
        if previous_kind and measured.kind != previous_kind:
            table.add_section()
        previous_kind = measured.kind
        table.add_row(
            measured.kind,
            format_size(measured.size, binary=True),
            format_table_time(measured.time),
            format_table_time(measured.min_time),
            format_bandwidth(measured.algorithm_bandwidth()),
            format_bandwidth(measured.bus_bandwidth(ranks)),
            format_table_time(prediction.simulated_seconds),
            _format_relative_error(prediction.relative_error),
            _format_relative_error(prediction.error_vs_fastest_repeat),
        )
    return table


def _summarize_calibration_error(calibration: Calibration) -> str:
    """Return a sentence on how far simulated collective times are from measured ones: median and worst error."""
    worst = max(calibration.predictions, key=lambda prediction: abs(prediction.relative_error))
    median_error = statistics.median(abs(item.relative_error) for item in calibration.predictions)
    median_error_of_min = statistics.median(abs(item.error_vs_fastest_repeat) for item in calibration.predictions)
    return (
        "simulations with the new cluster file: "
        f"median error {median_error:.0%} ({median_error_of_min:.0%} compared with the fastest "
        f"repeat); largest: {_format_relative_error(worst.relative_error)}, {worst.measured.kind} of "
        f"{format_size(worst.measured.size, binary=True)}"
    )


def _format_relative_error(value: float) -> str:
    return f"{value:+.0%}" if abs(value) >= 0.005 else "0%"
