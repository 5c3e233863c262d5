"""The `geartrain calibrate` command."""

from __future__ import annotations

import re
import statistics
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from geartrain.cli.flags import DetailsFlag, JsonFlag, OverwriteFlag
from geartrain.cli.output import (
    print_json,
    print_notes,
    print_text,
    stderr_progress,
    stdout_console,
    try_write,
)
from geartrain.common.errors import ConfigurationError, PlacementError, UnitError, UnknownNameError
from geartrain.common.output_files import check_output_files, write_files_atomically
from geartrain.common.units import format_bandwidth, format_flops, format_size, format_time, parse_size
from geartrain.perf.trace.table_format import format_table_time, print_table

if TYPE_CHECKING:
    from rich.table import Table as TextTable

    from geartrain.calibration.benchmark_runners import BenchmarkRunner
    from geartrain.calibration.budget import MeasurementBudget
    from geartrain.calibration.calibrate import Calibration
    from geartrain.perf.cluster import Cluster


HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain calibrate --workers 2 --out lab.toml\n\n"
    "torchrun --nnodes 2 --nproc-per-node 8 ... -m geartrain calibrate --out lab.toml\n\n"
    "geartrain calibrate --profile here.json --task digits --batch 64\n\n"
    "geartrain calibrate --engine emulated --cluster examples/clusters/slow-office.toml --quick"
)


ENGINES = ("real", "emulated", "simulated")
DEFAULT_MESSAGE_SIZES = "4 KiB,64 KiB,1 MiB,16 MiB"
QUICK_MESSAGE_SIZES = "64 KiB,1 MiB"
_DEFAULT_LOCAL_RANKS = 2
_MAX_DEFAULT_RANKS = 8  # for an emulated or simulated cluster
_OP_TIMING_BATCH_SIZE = 32


def calibrate(
    workers: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Number of ranks to measure. (default: 2 on this machine, all that a launcher started, up to 8 of a "
            "cluster's devices)",
        ),
    ] = None,
    engine: Annotated[
        str,
        typer.Option(
            metavar="real|emulated|simulated",
            help="real: processes of this machine, or those that torchrun started; the others need --cluster and check "
            "the measuring itself.",
        ),
    ] = "real",
    cluster: Annotated[
        str | None,
        typer.Option(metavar="NAME|FILE", help="The cluster to emulate or simulate: a preset or a TOML file."),
    ] = None,
    sizes: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help='Message sizes of collectives. (default: "4 KiB,64 KiB,1 MiB,16 MiB"; quick: "64 KiB,1 MiB")',
        ),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="The cluster file to write (.toml); times of operations go to .compute.json beside it."
        ),
    ] = None,
    profile: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Measure the kernels of this machine's device instead, and write them to this profile (.json).",
        ),
    ] = None,
    trace: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="With --profile: read a trace of torch.profiler instead of measuring."),
    ] = None,
    device: Annotated[
        str | None,
        typer.Option(metavar="NAME|FILE", help="With --trace: the device of the trace, a preset or a TOML file."),
    ] = None,
    task: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="With --profile: also measure the operations of this task's step, each alone, so that it is predicted "
            "more closely.",
        ),
    ] = None,
    batch: Annotated[
        int | None,
        typer.Option(metavar="N", help="With --task: batch size per worker. (default: 32)"),
    ] = None,
    overwrite: OverwriteFlag = False,
    quick: Annotated[
        bool, typer.Option("--quick", help="Fewer repeats and sizes: takes seconds, less accurate.")
    ] = False,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Measure your cluster's network and devices, and write a cluster file.

    Each measured collective is shown next to its simulated time, so you can judge the quality of the fit.
    """
    if any(flag is not None for flag in (profile, trace, device, task, batch)):
        network_flags = {"--workers": workers, "--cluster": cluster, "--sizes": sizes, "--out": out}
        conflicting_flags = [name for name, value in network_flags.items() if value is not None] + ["--engine"] * (
            engine != "real"
        )
        if profile is None:
            from geartrain.common.errors import ConfigurationError

            raise ConfigurationError(
                "--trace, --device, --task and --batch make a profile; give --profile FILE.json to write it to"
            )
        from geartrain.cli import profile as profiling

        profile_options = profiling.ProfileOptions(
            out=profile,
            trace=trace,
            device=device,
            task=task,
            batch=batch,
            conflicting_flags=tuple(conflicting_flags),
            overwrite=overwrite,
            quick=quick,
        )
        raise typer.Exit(profiling.make_device_profile(profile_options, as_json, details))

    options = CalibrateOptions(
        ranks=workers, engine=engine, cluster=cluster, sizes=sizes, out=out, overwrite=overwrite, quick=quick
    )
    raise typer.Exit(run_calibration(options, as_json, details))


@dataclass(frozen=True, kw_only=True)
class CalibrateOptions:
    """The command-line options of `geartrain calibrate`."""

    ranks: int | None
    engine: str
    cluster: str | None
    sizes: str | None
    out: Path | None
    overwrite: bool
    quick: bool


def run_calibration(options: CalibrateOptions, as_json: bool, details: bool) -> int:
    """Measure the cluster, write and print the results, and return the exit code."""
    cluster = _validate_options(options)
    sizes = _message_sizes(options)
    from geartrain.calibration.benchmark_runners import BenchmarkInterrupted
    from geartrain.calibration.budget import DEFAULT_BUDGET, QUICK_BUDGET, VIRTUAL_CLOCK_BUDGET
    from geartrain.calibration.calibrate import calibrate as run_calibration

    with _open_benchmark_runner(options, cluster) as (site, remarks):
        budget: MeasurementBudget = (
            VIRTUAL_CLOCK_BUDGET if site.has_virtual_clock else QUICK_BUDGET if options.quick else DEFAULT_BUDGET
        )
        with_table = options.out is not None and not site.has_virtual_clock
        with _calibration_progress(site.is_main_process, 1 + 3 * (site.num_ranks > 1) + with_table) as stage:
            try:
                calibration = run_calibration(
                    site,
                    sizes=sizes,
                    budget=budget,
                    name=_cluster_name(options.out),
                    nominal_cluster=cluster,
                    stage=stage,
                )
                table = _measure_op_timings(options, site, calibration, stage)
            except (BenchmarkInterrupted, KeyboardInterrupt):
                print_notes("interrupted: nothing written")
                return 130
        write_ok = True
        if site.is_main_process:
            # Write the files first, because printing fails if the reader closes the pipe.
            write_ok = try_write(lambda: _write_outputs(options, calibration.cluster, table))
            _print_calibration(calibration, as_json, details)
            print_notes(*calibration.notes, *remarks(), *(_describe_outputs(options, table) if write_ok else ()))
    return 0 if write_ok else 1


# --- options ---


def _validate_options(options: CalibrateOptions) -> Cluster | None:
    """Validate the options and return the cluster named by `--cluster`, if any."""
    from geartrain.perf.cluster import load_cluster

    if options.engine not in ENGINES:
        raise UnknownNameError("engine", options.engine, ENGINES)
    if options.ranks is not None and options.ranks < 1:
        raise ConfigurationError(f"--workers {options.ranks}: give at least 1; at least 2 to measure the network")
    if options.out is not None:
        _check_output_path(options.out, options.overwrite)
    if options.engine == "real":
        if options.cluster is not None:
            raise ConfigurationError(
                f"--cluster {options.cluster}: the real engine measures this machine, or the one that torchrun made of "
                "several; leave --cluster out, or give --engine emulated or simulated"
            )
        return None
    if options.cluster is None:
        raise ConfigurationError(f"--engine {options.engine} needs the cluster to build: give --cluster NAME or FILE")
    return load_cluster(options.cluster)


def _check_output_path(out: Path, overwrite: bool) -> None:
    if out.suffix != ".toml":
        raise ConfigurationError(f"--out {out}: a cluster file's name ends in .toml")
    check_output_files([out, _op_timings_path(out)], overwrite)


def _message_sizes(options: CalibrateOptions) -> list[int]:
    text = (
        options.sizes if options.sizes is not None else QUICK_MESSAGE_SIZES if options.quick else DEFAULT_MESSAGE_SIZES
    )
    sizes = [parse_size(item) for item in text.split(",")]
    if min(sizes) < 1:
        raise UnitError(f"--sizes {text}: a collective of no bytes has no bandwidth; give sizes above zero")
    return sorted(set(sizes))


def _cluster_name(out: Path | None) -> str:
    """Derive a valid cluster name from the output file name."""
    name = re.sub(r"[^A-Za-z0-9_.-]", "-", out.stem if out else "").lstrip("_.-")
    return name or "measured"


def _op_timings_path(out: Path) -> Path:
    return out.with_suffix(".compute.json")


# --- measurement ---


@contextmanager
def _open_benchmark_runner(
    options: CalibrateOptions, cluster: Cluster | None
) -> Iterator[tuple[BenchmarkRunner, Callable[[], list[str]]]]:
    """Yield the runner of the calibration benchmarks, and a function that returns notes for the user about it."""
    from geartrain.calibration.benchmark_runners import EngineBenchmarkRunner, LauncherBenchmarkRunner
    from geartrain.engines.launch.launcher_env import detect_launcher
    from geartrain.engines.real.script_context import script_context
    from geartrain.perf.cluster import Placement

    has_launcher = detect_launcher() is not None
    if has_launcher and options.engine != "real":
        raise ConfigurationError(
            f"--engine {options.engine} starts its ranks by itself; call it once, without a launcher"
        )
    if options.engine == "real":
        if has_launcher:
            yield LauncherBenchmarkRunner(_check_launcher_ranks(options, script_context())), list
            return
        from geartrain.engines.real.engine import RealEngine
        from geartrain.perf.cluster import local_cluster

        yield EngineBenchmarkRunner(RealEngine(), local_cluster(), options.ranks or _DEFAULT_LOCAL_RANKS), list
        return
    assert cluster is not None, "checked before"
    ranks = options.ranks or _default_num_ranks(cluster)
    Placement(cluster, ranks)  # fail early if there are more ranks than devices
    if options.engine == "simulated":
        from geartrain.engines.simulated.engine import SimulatedEngine
        from geartrain.perf.compute.models import Roofline

        yield EngineBenchmarkRunner(SimulatedEngine(Roofline()), cluster, ranks), list
        return
    from geartrain.engines.emulated.engine import EmulatedEngine
    from geartrain.run.engines import describe_emulation_accuracy as told_of

    engine = EmulatedEngine()
    site = EngineBenchmarkRunner(engine, cluster, ranks)
    try:
        yield site, lambda: told_of(site.records[-1].emulation)
    finally:
        engine.close()


def _check_launcher_ranks(options: CalibrateOptions, ctx: Any) -> Any:
    if options.ranks not in (None, ctx.num_workers):
        raise ConfigurationError(
            f"--workers {options.ranks}, but the launcher started {ctx.num_workers} process(es); leave --workers out"
        )
    return ctx


def _default_num_ranks(cluster: Cluster) -> int:
    """Return the number of devices in the cluster, capped at `_MAX_DEFAULT_RANKS`."""
    from geartrain.perf.cluster import Placement

    for ranks in range(_MAX_DEFAULT_RANKS, 1, -1):
        try:
            Placement(cluster, ranks)
        except PlacementError:
            continue
        return ranks
    return 1


def _measure_op_timings(
    options: CalibrateOptions,
    site: BenchmarkRunner,
    calibration: Calibration,
    stage: Callable[[str], AbstractContextManager[object]],
) -> Any:
    """Measure op timings on this host. Returns None unless the device is a CPU and a file will be written."""
    device = calibration.cluster.nodes[0].device
    if site.has_virtual_clock or not site.is_main_process or options.out is None or device.name != "cpu":
        return None
    from geartrain.calibration.op_timing import measure_op_timing_table
    from geartrain.models.tasks.registry import get_task

    with stage("times of operations, on one core"):
        return measure_op_timing_table(get_task("digits"), [_OP_TIMING_BATCH_SIZE], repeats=5 if options.quick else 20)


@contextmanager
def _calibration_progress(is_leader: bool, total: int) -> Iterator[Callable[[str], AbstractContextManager[object]]]:
    """Yield a function that wraps each calibration phase in a progress display, shown only on rank 0."""
    if not is_leader:

        @contextmanager
        def silent(label: str) -> Iterator[None]:
            yield

        yield silent
        return
    with stderr_progress(total) as bar:

        @contextmanager
        def stage(label: str) -> Iterator[None]:
            bar.start(label)
            yield
            bar.done(label)

        yield stage


# --- output ---


def _print_calibration(calibration: Calibration, as_json: bool, details: bool) -> None:
    if as_json:
        print_json(_to_json(calibration))
        return
    cluster = calibration.cluster
    pairs = cluster.measured.pairs if cluster.measured else ()
    if pairs:
        bandwidth = _format_range([pair.bandwidth for pair in pairs], format_bandwidth)
        latency = _format_range([pair.latency for pair in pairs], format_table_time)
        print_text(f"Links: {bandwidth}, latency {latency}\n", "bold")
    print_text("\n".join(_describe_measured_devices(cluster)))
    if calibration.predictions:
        print_text(_summarize_calibration_error(calibration))
    if details and pairs:
        print_text("")
        print_table(stdout_console(), _pairwise_link_table(cluster))
    if details and calibration.predictions:
        print_text("")
        print_table(stdout_console(), _collective_timings_table(calibration))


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
    if measured is not None and measured.tiny_all_reduce is not None:
        yield f"all-reduce of 4 bytes: {format_time(measured.tiny_all_reduce)}"


def _pairwise_link_table(cluster: Cluster) -> TextTable:
    """Return a table of measured and fitted latency and bandwidth for each pair of ranks."""
    from geartrain.perf.cluster import Placement

    assert cluster.measured is not None
    table = _make_table("from", "to", "latency", "fitted", "bandwidth", "fitted")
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


def _collective_timings_table(calibration: Calibration) -> TextTable:
    assert calibration.cluster.measured is not None
    ranks = calibration.cluster.measured.ranks
    table = _make_table(
        "collective", "size", "median", "fastest", "size / time", "bus bandwidth", "simulated", "error", "to fastest"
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
    median_error, median_error_of_min = (
        statistics.median(abs(error) for error in errors)
        for errors in zip(
            *(
                (prediction.relative_error, prediction.error_vs_fastest_repeat)
                for prediction in calibration.predictions
            ),
            strict=True,
        )
    )
    return (
        "simulations with the new cluster file: "
        f"median error {median_error:.0%} ({median_error_of_min:.0%} compared with the fastest "
        f"repeat); largest: {_format_relative_error(worst.relative_error)}, {worst.measured.kind} of "
        f"{format_size(worst.measured.size, binary=True)}"
    )


def _format_relative_error(value: float) -> str:
    return f"{value:+.0%}" if abs(value) >= 0.005 else "0%"


def _make_table(*columns: str) -> TextTable:
    from rich.table import Table as TextTable

    table = TextTable()
    for index, column in enumerate(columns):
        table.add_column(column, justify="left" if index < 2 else "right")
    return table


def _to_json(calibration: Calibration) -> dict[str, Any]:
    """Return the calibration as JSON-serializable data in SI units."""
    cluster = calibration.cluster
    measured = cluster.measured
    ranks = measured.ranks if measured else 1
    return {
        "cluster": cluster.model_dump(exclude_none=True),
        "collectives": [
            {
                **prediction.measured.model_dump(),
                "algorithm_bandwidth": prediction.measured.algorithm_bandwidth(),
                "bus_bandwidth": prediction.measured.bus_bandwidth(ranks),
                "simulated": prediction.simulated_seconds,
                "error": prediction.relative_error,
                "error_of_min": prediction.error_vs_fastest_repeat,
            }
            for prediction in calibration.predictions
        ],
        "notes": list(calibration.notes),
    }


def _write_outputs(options: CalibrateOptions, cluster: Cluster, table: Any) -> None:
    """Write the cluster file and op timing table if `--out` was given."""
    if options.out is None:
        return
    contents = {options.out: _cluster_toml(cluster).encode()}
    if table is not None:
        contents[_op_timings_path(options.out)] = table.to_json().encode()
    write_files_atomically(contents)


def _describe_outputs(options: CalibrateOptions, table: Any) -> list[str]:
    """Return messages that list the files written."""
    if options.out is None:
        return ["no file written; use --out FILE.toml to write one"]
    lines = [f"cluster: {options.out}"]
    path = _op_timings_path(options.out)
    return lines if table is None else [*lines, f"times of operations: {path} (--compute table:{path})"]


def _cluster_toml(cluster: Cluster) -> str:
    from geartrain.perf.cluster import dump_cluster

    return f"# Written by `geartrain calibrate`; `geartrain clusters FILE` shows it.\n{dump_cluster(cluster)}"
