"""`geartrain calibrate --profile`: a profile of a device, measured kernel by kernel or read from a trace."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from geartrain.cli.output import kept, print_json, results, tell, told
from geartrain.common.errors import ConfigurationError
from geartrain.common.units import format_flops, format_rate, format_time
from geartrain.common.write import check_file, write_together
from geartrain.perf.cluster.load import load_device
from geartrain.perf.trace.text import print_whole

if TYPE_CHECKING:
    from rich.table import Table as TextTable

    from geartrain.perf.compute.profile import Profile

_STAGES = 3
SAMPLES = 32


@dataclass(frozen=True, kw_only=True)
class Asked:
    """What was asked for on the command line.

    Attributes:
        out: the file of the profile.
        trace, device: a trace of `torch.profiler` that it is read from, and what ran there; else it is measured here.
        task, batch: whose operations are measured at their shapes, too, and samples that a worker takes at once.
        others: flags that were given and have no meaning here.
        force, quick: overwrite; fewer shapes and repeats.
    """

    out: Path
    trace: Path | None
    device: str | None
    task: str | None
    batch: int | None
    others: tuple[str, ...]
    force: bool
    quick: bool


def make_profile(asked: Asked, as_json: bool) -> int:
    """Measure or read, tell, and write; the exit code."""
    _check(asked)
    profile = _traced(asked) if asked.trace else _measured(asked)
    complete = kept(lambda: write_together({asked.out: profile.text().encode()}))
    if as_json:
        print_json(_plain(profile))
    else:
        console = results()
        for line in _lines(profile):
            console.print(line, markup=False, soft_wrap=True)
        print_whole(console, _errors_table(profile))
    if complete:
        tell(f"profile: {asked.out} (--compute profile:{asked.out})")
    return 0 if complete else 1


def _check(asked: Asked) -> None:
    if asked.others:
        raise ConfigurationError(
            f"--profile measures the kernels of one device, not the network; leave out {', '.join(asked.others)}"
        )
    if asked.out.suffix != ".json":
        raise ConfigurationError(f"--profile {asked.out}: a profile's name ends in .json")
    if (asked.trace is None) != (asked.device is None):
        raise ConfigurationError(
            "--trace and --device need each other: give the device that ran the trace, a preset like h100-sxm5 or a "
            "TOML file; its peak rates are used for kernels that the trace does not have"
        )
    if asked.task is None and asked.batch is not None:
        raise ConfigurationError("--batch says how many samples of a task are taken at once; give --task, too")
    if asked.task is not None and asked.trace is not None:
        raise ConfigurationError("--task measures operations on this machine, --trace reads what ran; give one of them")
    check_file(asked.out)
    if asked.out.exists() and not asked.force:
        raise ConfigurationError(f"{asked.out} exists already; give --overwrite to overwrite it, or another name")


def _traced(asked: Asked) -> Profile:
    from geartrain.analysis.calibration.trace_import import profile_from_trace

    assert asked.trace is not None and asked.device is not None, "checked before"
    return profile_from_trace(asked.trace, device=load_device(asked.device), name=asked.out.stem)


def _measured(asked: Asked) -> Profile:
    import torch

    from geartrain.analysis.calibration.effort import QUICK, USUAL
    from geartrain.analysis.calibration.kernels import measure_profile
    from geartrain.analysis.calibration.operations import task_table
    from geartrain.models.tasks import get_task

    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    task = get_task(asked.task) if asked.task else None
    with told(_STAGES + (task is not None)) as bar:

        @contextmanager
        def stage(what: str) -> Iterator[None]:
            bar.start(what)
            yield
            bar.done(what)

        profile = measure_profile(device, QUICK if asked.quick else USUAL, name=asked.out.stem, stage=stage)
        if task is None:
            return profile
        with stage(f"operations of {task.name}"):
            turns = 1 if asked.quick else 3
            return replace(profile, table=task_table(task, asked.batch or SAMPLES, device, turns))


def _lines(profile: Profile) -> Iterator[str]:
    device, over = profile.device, profile.overheads
    flops = ", ".join(f"{name} {format_flops(rate)}" for name, rate in device.flops.items())
    yield f"{device.name}: {flops}; memory {format_rate(device.memory_bandwidth, 'B')}"
    lanes = "host and device in parallel" if profile.queued else "host and device in sequence"
    host = over.between + over.before.get("default", 0.0) + over.launch
    yield f"{lanes}; of an operation the host takes {format_time(host)} before its kernel"


def _errors_table(profile: Profile) -> TextTable:
    from rich import box
    from rich.table import Table as TextTable

    table = TextTable(box=box.SIMPLE_HEAD, pad_edge=False)
    for index, column in enumerate(("class", "kernels held out", "mean error", "worst")):
        table.add_column(column, justify="left" if index == 0 else "right", no_wrap=True)
    for kind, (count, mean, worst) in profile.errors.items():
        table.add_row(kind, str(count), f"{mean:.1%}", f"{worst:.1%}")
    return table


def _plain(profile: Profile) -> dict[str, Any]:
    """SI units."""
    return {
        "name": profile.name,
        "device": profile.device.model_dump(mode="json"),
        "queued": profile.queued,
        "errors": {
            kind: {"held_out": count, "mean": mean, "worst": worst}
            for kind, (count, mean, worst) in profile.errors.items()
        },
        "origins": dict(profile.origins),
    }
