"""`Prediction`, a step-time breakdown with throughput, MFU, memory and energy, and its table."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cached_property
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Literal

from geartrain.common.number_format import format_duration, format_number, format_workers
from geartrain.common.options import on_command_line
from geartrain.common.result import DisplayItem, Paragraph, Result, as_csv, render_result_page
from geartrain.common.table_format import build_table, choose_time_unit
from geartrain.common.terminal_text import wrap_text
from geartrain.common.units import format_bandwidth, format_memory, format_size
from geartrain.core.splits import even_split_size
from geartrain.core.trace.run_files import pretty_json
from geartrain.simulator.cluster.device import find_device_preset
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.prediction import assumptions
from geartrain.simulator.prediction.bottleneck_types import BottleneckExplanation, MemoryRemedy
from geartrain.simulator.prediction.error_range import (
    CauseWeights,
    ErrorRange,
    error_range,
    load_error_widths,
    weigh_error_causes,
)
from geartrain.simulator.prediction.run_spec import ChosenRun, RunSpec, SearchesLayout
from geartrain.simulator.rank_memory import MemoryVerdict, RankMemory, most_memory_constrained_rank
from geartrain.strategies import parse

if TYPE_CHECKING:
    from rich.table import Table

Estimator = Literal["analytical model", "simulated"]

_EXPORTED_PREDICTION_FIELDS = (
    "step_time",
    "compute",
    "exposed_communication",
    "wait",
    "bubble",
    "codec",
    "hidden_communication",
    "bytes_per_rank",
    "messages_per_rank",
    "throughput",
    "efficiency",
    "mfu",
    "fits",
    "verdict",
    "energy",
)
"""Attributes of `Prediction` that become columns of its CSV file and data frame without conversion."""


_STEP_TIME_PARTS = ("compute", "exposed_communication", "wait", "bubble", "codec")
_TABLE_CELL_BY_VERDICT = {"fits": "yes", "tight": "tight", "does not fit": "no"}
_HEADLINE_BY_VERDICT = {
    "fits": "Fits in",
    "tight": "May not fit: needs",
    "does not fit": "Does not fit: needs",
}
_ASSUMED_HOST_TO_DEVICE_MEMORY_RATIO = 2  # limits offloading on clusters that do not state their host memory
_UNSEEN_MEMORY_ERROR = 0.2
"""Memory was off by 12 and 23 % on two samples of unseen sources, and usually too low; see the page on accuracy."""


@dataclass(frozen=True, kw_only=True, repr=False)
class Prediction(Result):
    """The predicted cost of one training step on the slowest worker, in SI units.

    Attributes:
        spec: The run that was predicted.
        estimator: Whether the analytical model or a simulation was used.
        step_time: Seconds per step; the sum of the next five attributes.
        compute: Time the device computes.
        exposed_communication: Time blocked while data is in flight.
        wait: Time blocked waiting for other ranks.
        bubble: Idle time caused by the pipeline schedule.
        codec: Time spent encoding and decoding messages.
        hidden_communication: Communication time overlapped with compute.
        launch: Time in which the host launches kernels. The device waits for it if this approaches `compute`.
        bytes_per_rank, messages_per_rank: Mean traffic sent per worker.
        max_bytes_sent: Bytes sent by the busiest rank, including service ranks.
        memory: Peak memory of each rank.
        fits: Whether all ranks fit in memory.
        throughput: Total samples per second.
        mfu: Model FLOPs utilization; None if the cluster gives no peak for the workload's dtype.
        memory_pressure: The part of `compute` that a nearly full device adds.
        energy: Joules per step; None if the cluster gives no power draw.
        notes: Caveats.
        choice: What `auto` has chosen. The times, traffic and memory are those of its run.
        explanation: Bottleneck and possible improvements. A search's own predictions have none.
        find_remedies: The search behind `remedies`, which runs only if they are read.
    """

    spec: RunSpec
    estimator: Estimator
    step_time: float
    compute: float
    exposed_communication: float
    wait: float
    bubble: float
    codec: float
    hidden_communication: float
    launch: float
    bytes_per_rank: float
    messages_per_rank: float
    max_bytes_sent: float
    memory: Sequence[RankMemory]
    fits: bool
    throughput: float
    mfu: float | None
    memory_pressure: float
    energy: float | None
    notes: tuple[str, ...] = ()
    choice: ChosenRun | None = None
    explanation: BottleneckExplanation | None = None
    find_remedies: Callable[[], Sequence[MemoryRemedy]] = field(default=tuple, compare=False)

    @property
    def resolved_spec(self) -> RunSpec:
        """The run that `auto` has chosen, or else `spec`."""
        return self.spec if self.choice is None else self.choice.spec

    @property
    def caveats(self) -> list[str]:
        """What may change the answer, and is not covered by its ranges."""
        caveats = assumptions.list_caveats(self.resolved_spec)
        memory = self.peak_memory
        state = memory.kinds.get("optimizer", 0) + memory.kinds.get("gradients", 0)
        if memory.limit and memory.required - state <= memory.limit < memory.required:
            caveats.append("not modeled: paged optimizers and updates during backward, with which it may fit")
        return caveats

    @cached_property
    def remedies(self) -> Sequence[MemoryRemedy]:
        """The shortest ways to fit with room to spare, if memory is short."""
        return () if self.verdict == "fits" else self.find_remedies()

    @cached_property
    def efficiency(self) -> float:
        """Per-worker throughput relative to a single worker with the same local batch size, at most 1.

        A sharded optimizer or fused kernels can make a worker's `compute` shorter than that single worker's step.
        It is then the reference, so that the saving does not hide the time lost to communication.
        """
        spec = self.resolved_spec
        samples = even_split_size(spec.batch, spec.ranks, 0)
        single = CostModel.of(parse("single")).step_cost(
            spec.workload_in_compute_dtype, Placement(spec.cluster, 1), samples, spec.framework_compute_model
        )
        single_time = single.step_time * spec.framework_profile.time_scale
        reference = min(single_time * spec.batch / (spec.ranks * samples), self.compute - self.memory_pressure)
        return reference / (self.step_time - self.memory_pressure)

    @cached_property
    def peak_memory(self) -> RankMemory:
        """The memory use of the rank that is closest to its capacity."""
        return most_memory_constrained_rank(self.memory)

    @property
    def verdict(self) -> MemoryVerdict:
        """Whether the run "fits" in memory, is "tight" or "does not fit"."""
        return self.peak_memory.verdict if self.fits else "does not fit"

    @property
    def memory_range(self) -> tuple[int, int]:
        """The bytes that the fullest device is predicted to need, and the most that it is likely to need."""
        memory = self.peak_memory
        return memory.required, max(memory.required_high, round(memory.required * (1 + _UNSEEN_MEMORY_ERROR)))

    @property
    def surely_fits(self) -> bool:
        """Whether there is room for all of `memory_range`."""
        limit = self.peak_memory.limit
        return self.verdict == "fits" and (not limit or self.memory_range[1] <= limit)

    @property
    def is_exact(self) -> bool:
        """Whether the run gives the weights of `ddp`. If not, it may need more steps."""
        return self.resolved_spec.strategy.effect == "exact"

    @cached_property
    def error_causes(self) -> CauseWeights | None:
        """How much each cause of error applies to this run, or None if the prediction error is unknown."""
        return weigh_error_causes(
            self.resolved_spec,
            launch=self.launch / self.step_time,
            exposed=self.exposed_communication / self.step_time,
            hidden=self.hidden_communication / self.step_time,
            offloads=any(self.peak_memory.host.values()),
        )

    @property
    def error_range(self) -> ErrorRange | None:
        """The factors on the step time that bound its 80 % prediction interval, or None if they are unknown."""
        if self.error_causes is None:
            return None
        return error_range(self.error_causes, load_error_widths(), self.hardware_floor)

    @property
    def hardware_floor(self) -> float:
        """The fraction of the step time that remains if the devices reach their peak and the links their bandwidth."""
        communication = self.exposed_communication + self.hidden_communication
        at_full_speed = communication * self.resolved_spec.framework_profile.timing.collective_efficiency
        return min(1.0, max(self.mfu or 0.0, at_full_speed / self.step_time))

    @property
    def step_time_range(self) -> tuple[float, float] | None:
        """The 80 % prediction interval of the step time in seconds, or None if the prediction error is unknown."""
        errors = self.error_range
        return errors.around(self.step_time) if errors else None

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the predicted step time, whether the run fits in memory, its bottleneck and the assumptions."""
        return prediction_display_items([self], details=details)

    def records(self) -> list[dict[str, Any]]:
        """Return the prediction as one table row. `memory` and `memory_limit` are of the rank closest to its limit."""
        spec = self.spec
        worst = self.peak_memory
        return [
            {
                "workload": spec.workload.name,
                "strategy": str(spec.strategy),
                "cluster": spec.cluster.name,
                "bandwidth": spec.bandwidth,
                "workers": spec.ranks,
                "batch": spec.batch,
                "estimator": self.estimator,
                **{name: getattr(self, name) for name in _EXPORTED_PREDICTION_FIELDS},
                "memory": worst.total,
                "memory_required": worst.required,
                "memory_required_high": worst.required_high,
                "memory_limit": worst.limit,
                "bound": self.explanation.bound if self.explanation else None,
            }
        ]

    def files(self) -> Mapping[str, bytes]:
        return {"prediction.json": pretty_json(self.as_json()), "prediction.csv": as_csv(self.records())}

    def to_html(self) -> str:
        return render_result_page(f"Prediction: {self.spec}", self.display_items(details=True))

    def as_json(self) -> dict[str, Any]:
        """Return the entry that `geartrain predict --json` prints, without the explanation."""
        spec = self.spec
        return {
            "workload": spec.workload.name,
            "strategy": str(spec.strategy),
            "cluster": spec.cluster.name,
            "bandwidth": spec.bandwidth,
            "ranks": spec.ranks,
            "batch": spec.batch,
            "compute_model": str(spec.compute_model),
            "estimator": self.estimator,
            "step_time": self.step_time,
            "step_time_range": self.step_time_range,
            "compute": self.compute,
            "exposed_communication": self.exposed_communication,
            "wait": self.wait,
            "bubble": self.bubble,
            "codec": self.codec,
            "hidden_communication": self.hidden_communication,
            "launch": self.launch,
            "bytes_sent_per_rank": self.bytes_per_rank,
            "messages_per_rank": self.messages_per_rank,
            "busiest_rank_sends": self.max_bytes_sent,
            "throughput": self.throughput,
            "efficiency": self.efficiency,
            "mfu": self.mfu,
            "memory": _group_identical_ranks(self.memory),
            "memory_required": self.peak_memory.required,
            "memory_required_high": self.peak_memory.required_high,
            "memory_range": self.memory_range,
            "fits": self.fits,
            "verdict": self.verdict,
            "remedies": [asdict(remedy) for remedy in self.remedies],
            **assumptions.assumptions_as_json(self.resolved_spec, self.error_range),
            "caveats": self.caveats,
            "energy": self.energy,
            "chosen": str(self.choice.strategy) if self.choice else None,
            "forecast": asdict(self.choice.forecast) if self.choice else None,
            "notes": list(self.notes),
        }


def fits_host_memory(prediction: Prediction, is_rented: bool = False) -> bool:
    """Return whether CPU-offloaded state fits in host memory. A rented GPU gets only its share of the host's."""
    spec = prediction.spec
    memory = prediction.peak_memory
    if memory.host_limit is None:
        return sum(memory.host.values()) <= _ASSUMED_HOST_TO_DEVICE_MEMORY_RATIO * (memory.limit or 0)
    fraction = min(1, spec.ranks / spec.cluster.nodes[0].devices_per_node) if is_rented else 1
    return sum(memory.host.values()) <= memory.host_limit * fraction


def _group_identical_ranks(memory: Iterable[RankMemory]) -> list[dict[str, Any]]:
    """Merge consecutive ranks with identical memory use and limits into one entry with a count."""
    entries = []
    for _, group in groupby(memory, key=attrgetter("role", "kinds", "limit", "host", "host_limit")):
        ranks = list(group)
        first = ranks[0]
        entry = asdict(first)
        entry["required"] = first.required
        entry["required_high"] = first.required_high
        entry["reserved"] = first.reserved
        entry["fits"] = first.fits
        entry["verdict"] = first.verdict
        entry["unchecked_host_bytes"] = first.unchecked_host_bytes
        entry["count"] = len(ranks)
        entries.append(entry)
    return entries


def prediction_display_items(
    predictions: Sequence[Prediction], failed: Sequence[str] = (), *, details: bool = False
) -> Iterator[DisplayItem]:
    """Yield a summary of one prediction or a table of several, then the assumptions, failures and notes."""
    if len(predictions) == 1:
        yield from _summarize_prediction(predictions[0], details)
    elif predictions:
        yield from _compare_predictions(predictions, details)
    else:
        yield Paragraph("No run could be predicted.", "bold")
    yield from _describe_choice(predictions)
    fields = list(_describe_assumptions(predictions))
    for run in predictions:
        fields += [Paragraph(text, "yellow", label="Caveat") for text in run.caveats]
        if details:
            fields.append(Paragraph(assumptions.describe_accuracy(run.spec, run.error_range), label="Accuracy"))
            prefix = f"{run.spec}: " if len(predictions) > 1 else ""
            fields += [Paragraph(prefix + note, "dim", label="Note") for note in run.notes]
        elif (
            len(predictions) == 1
            and run.choice is None
            and (isinstance(run.spec.strategy, SearchesLayout) or run.spec.strategy.effect != "exact")
        ):
            fields += [Paragraph(note, label="Note") for note in run.notes[:2]]  # what it chose, or what it drops
    yield from sorted(dict.fromkeys(fields), key=attrgetter("label"))
    for problem in failed:
        yield Paragraph(problem, "red", label="Failed")


def _describe_assumptions(predictions: Sequence[Prediction]) -> Iterator[Paragraph]:
    """Yield each distinct set of assumptions. If there are several, say which strategies each is for."""
    names_by_text: dict[str, list[str]] = {}
    for run in predictions:
        spec = run.resolved_spec
        text = assumptions.describe_assumptions(spec)
        if find_device_preset(spec.cluster.name) is None:  # otherwise its name says it
            text += f", on {assumptions.describe_devices(spec)}"
        names_by_text.setdefault(text, []).append(spec.strategy.name)
    has_several_strategies = len({run.resolved_spec.strategy.name for run in predictions}) > 1
    for text, names in names_by_text.items():
        if has_several_strategies and len(names_by_text) > 1:
            text = f"{', '.join(dict.fromkeys(names))}: {text}"
        yield Paragraph(text, label="Assumes")


def _useful_throughput(prediction: Prediction) -> float:
    """Return the samples per second, less the extra steps that `auto` expects its choice to need."""
    if prediction.choice is None:
        return prediction.throughput
    return prediction.throughput / prediction.choice.forecast.step_factor


def _has_inexact_choice(predictions: Sequence[Prediction]) -> bool:
    return any(run.choice is not None and not run.is_exact for run in predictions)


def _describe_choice(predictions: Sequence[Prediction]) -> Iterator[Paragraph]:
    """Yield what `auto` has chosen in the fastest of its runs."""
    automatic = [run for run in predictions if run.choice is not None]
    fastest = max(automatic, key=_useful_throughput, default=None)
    if fastest is None or fastest.choice is None:
        return
    lines = dict(fastest.choice.lines)
    if len(predictions) > 1:
        yield Paragraph(str(fastest.spec), label="Run")
    if len(automatic) > 1 and _has_inexact_choice(automatic):  # the table gives the quality of each
        lines.pop("Quality", None)
    for label, text in lines.items():
        yield Paragraph(text, label=label)


def _compare_predictions(predictions: Sequence[Prediction], details: bool) -> Iterator[DisplayItem]:
    """Yield a report on several predicted runs: the fastest with its bottleneck, or else how the first would fit."""
    fastest = max((run for run in predictions if run.fits), key=_useful_throughput, default=None)
    if fastest is None:
        yield from _summarize_prediction(predictions[0], details)
        yield from (predictions_table(predictions, details), Paragraph(""))
        return
    headline = f"Fastest is {fastest.spec}: {format_number(fastest.throughput)} samples/s"
    yield Paragraph(f"{_describe_fastest_by_bandwidth(predictions) or headline}\n", "bold")
    yield from (predictions_table(predictions, details), Paragraph(""))
    yield from (Paragraph(text, "yellow") for text in memory_warnings(fastest))
    if _has_inexact_choice(predictions):
        text = (
            "Rows with extra steps compress or skip exchanges, and are expected to need that many more steps for the "
            "same loss. `auto:exact=true` allows only exact training."
        )
        yield Paragraph(text, label="Inexact")
    elif len({str(run.spec.strategy) for run in predictions}) > 1:
        yield from (Paragraph(text, label="Inexact") for text in convergence_warnings([fastest]))
    for run in predictions:
        if run.explanation and (details or run is fastest):
            yield Paragraph(f"{run.spec}: {run.explanation.sentence}", label="Limit")


def _describe_fastest_by_bandwidth(predictions: Sequence[Prediction]) -> str | None:
    """Name the fastest run that fits at each bandwidth, or return None unless several runs have several bandwidths."""
    runs_by_bandwidth: dict[float, list[Prediction]] = {}
    for run in predictions:
        if run.fits and run.spec.bandwidth is not None:
            runs_by_bandwidth.setdefault(run.spec.bandwidth, []).append(run)
    if len(runs_by_bandwidth) < 2 or all(len(runs) == 1 for runs in runs_by_bandwidth.values()):
        return None

    winners = {}
    for bandwidth, runs in sorted(runs_by_bandwidth.items()):
        winners[bandwidth] = describe_variant(max(runs, key=_useful_throughput), predictions)
    clauses = []
    for winner, bandwidths in groupby(winners, key=winners.get):
        lowest, *higher = map(format_bandwidth, bandwidths)
        clauses.append(f"{winner} from {lowest} to {higher[-1]}" if higher else f"{winner} at {lowest}")
    return f"Fastest is {'; '.join(clauses)}"


def describe_variant(prediction: Prediction, others: Sequence[Prediction], *, with_workers: bool = True) -> str:
    """Return the strategy of a run, with its cluster and its workers where those of `others` differ."""
    spec = prediction.spec
    text = str(spec.strategy)
    if any(other.spec.cluster.name != spec.cluster.name for other in others):
        text += f" on {spec.cluster.name}"
    if with_workers and any(other.spec.ranks != spec.ranks for other in others):
        text += f" with {format_workers(spec.ranks)}"
    return text


def convergence_warnings(winners: Iterable[Prediction]) -> list[str]:
    """Warn about each of the fastest strategies that may need more steps to converge than synchronous training."""
    strategies = [run.choice.strategy if run.choice else run.spec.strategy for run in winners]
    names = dict.fromkeys(strategy.name for strategy in strategies if strategy.effect != "exact")
    return [
        f"Learning changes with {name}, so it may need more steps; `geartrain compare` measures that." for name in names
    ]


def describe_fit(prediction: Prediction) -> str:
    """Return the verdict on memory as the start of an answer, such as "Fits in 12.1 to 14.5 of 24 GiB"."""
    usage = prediction.peak_memory.limiting_usage
    if usage.on_host:
        return f"Does not fit: needs {format_memory_use(prediction)} of host memory"
    if prediction.verdict == "fits" and not prediction.surely_fits:
        highest = format_memory(prediction.memory_range[1])
        return f"Probably fits: needs {format_memory_use(prediction)}, but at worst {highest}"
    return f"{_HEADLINE_BY_VERDICT[prediction.verdict]} {format_likely_memory_use(prediction)}"


def format_likely_memory_use(prediction: Prediction) -> str:
    """Return the range of the fullest device's need, and its capacity, such as "12.1 to 14.5 of 24 GiB"."""
    capacity = format_memory(prediction.peak_memory.limiting_usage.capacity)
    needed = _format_memory_range(prediction).removesuffix(f" {capacity.split()[1]}")
    return f"{needed} of {capacity}"


def _format_memory_range(prediction: Prediction) -> str:
    low, high = map(format_memory, prediction.memory_range)
    low = low.removesuffix(f" {high.split()[1]}")  # a unit that both ends share is written once
    return f"{low} to {high}"


def format_memory_use(prediction: Prediction) -> str:
    """Return the need and the capacity of the fullest device, such as "12.1 of 24 GiB"."""
    usage = prediction.peak_memory.limiting_usage
    capacity = format_memory(usage.capacity)
    return f"{format_memory(usage.required).removesuffix(' ' + capacity.split()[1])} of {capacity}"


def _summarize_prediction(prediction: Prediction, details: bool) -> Iterator[Paragraph]:
    spec = prediction.spec
    step_time = assumptions.format_prediction_interval(
        prediction.step_time, prediction.step_time_range, format_duration
    )
    if prediction.fits:
        yield Paragraph(f"{describe_fit(prediction)}. A step takes {step_time}.\n", "bold")
    else:
        yield Paragraph(f"{describe_fit(prediction)} on {spec.cluster.name} with {spec.ranks} worker(s)\n", "bold")
    yield from _describe_remedies(prediction)
    if prediction.remedies and not (prediction.fits or details):
        return
    yield from (Paragraph(text, "yellow") for text in memory_warnings(prediction))
    yield Paragraph(_describe_run(prediction), label="Run")
    yield Paragraph(describe_time_breakdown(prediction), label="Step")
    yield Paragraph(_describe_speed(prediction), label="Speed")
    yield Paragraph(describe_memory_breakdown(prediction), label="Memory")
    if details:
        yield Paragraph(", ".join(_describe_resource_use(prediction)), label="Uses")
    if prediction.explanation:
        yield Paragraph(prediction.explanation.sentence, label="Limit")


def _describe_run(prediction: Prediction) -> str:
    spec = prediction.spec
    text = str(spec)
    if prediction.choice and prediction.choice.spec.ranks < spec.ranks:
        text = f"{spec.strategy} on {spec.cluster.name} with {prediction.choice.spec.ranks} of {spec.ranks} workers"
    return f"{text}, global batch {spec.batch}"


def format_speed(prediction: Prediction) -> str:
    """Return the tokens per second, or the samples for a model that reads no text."""
    seq_len = prediction.spec.workload.recipe.seq_len
    return f"{format_number(prediction.throughput * (seq_len or 1))} {'tokens' if seq_len else 'samples'}/s"


def _describe_speed(prediction: Prediction) -> str:
    parts = [format_speed(prediction)]
    if prediction.mfu is not None:
        parts.append(f"{prediction.mfu:.0%} MFU")
    if prediction.spec.ranks > 1 and prediction.choice is None:  # `auto` compares with the best machine instead
        parts.append(f"{prediction.efficiency:.0%} scaling efficiency")
    if steps := prediction.spec.steps:
        parts.append(f"{format_duration(steps * prediction.step_time)} for {steps:,} step(s)")
    return ", ".join(parts)


def _describe_resource_use(prediction: Prediction) -> Iterator[str]:
    yield f"{format_size(prediction.bytes_per_rank)} of traffic per worker and step"
    if prediction.energy is not None:
        yield f"{format_number(prediction.energy)} J per step"


def _describe_remedies(prediction: Prediction) -> Iterator[Paragraph]:
    for index, remedy in enumerate(prediction.remedies):
        step_time = format_duration(remedy.steps[-1].step_time)
        if index == 0:
            yield Paragraph(f"{remedy}\n", "code")
        yield Paragraph(f"{'Or' if index else 'It fits'}, at {step_time} per step, with:")
        options = f"  {remedy.format_options()}"
        yield Paragraph(f"{options if on_command_line() else wrap_text(options)}\n", "code")


def describe_time_breakdown(prediction: Prediction) -> str:
    """Return the nonzero parts of the step time, such as "compute 1.2 s, exposed communication 80 ms"."""
    parts = []
    for name in _STEP_TIME_PARTS:
        seconds = getattr(prediction, name)
        if seconds > 1e-9:
            parts.append(f"{name.replace('_', ' ')} {format_duration(seconds)}")
    return ", ".join(parts)


def memory_warnings(prediction: Prediction) -> Iterator[str]:
    """Yield the conditions under which a run that is said to fit would not."""
    memory = prediction.peak_memory
    if prediction.verdict == "tight":
        yield f"It may need {format_memory(memory.required_high)} {memory.uncertainty.reason}."
    if on_host := sum(memory.host.values()):
        offloads_model = prediction.resolved_spec.offloads_state
        user = "The state of the exchange" if prediction.choice and not offloads_model else "Offloading"
        yield f"{user} needs {format_memory(on_host)} of host memory per device."


def memory_by_category(memory: RankMemory) -> dict[str, int]:
    """Return the nonzero bytes of each kind of tensor and overhead, largest first."""
    sizes = {**memory.kinds, **memory.overhead}
    return {name: size for name, size in sorted(sizes.items(), key=lambda item: -item[1]) if size}


def describe_memory_breakdown(prediction: Prediction) -> str:
    """Return the memory breakdown of the most loaded device, such as "activations 40.1 GiB, optimizer 8 GiB"."""
    sizes = memory_by_category(prediction.peak_memory)
    return ", ".join(f"{name} {format_memory(size)}" for name, size in sizes.items())


def predictions_table(predictions: Sequence[Prediction], details: bool) -> Table:
    """Build a table with one row per prediction, omitting columns that are all zero or unknown."""
    specs = [run.spec for run in predictions]
    clusters = [spec.cluster.name for spec in specs]
    labels = {
        "strategy": [_strategy_cell(run, predictions) for run in predictions],
        "cluster": clusters if len(set(clusters)) > 1 else [],
        "bandwidth": ["-" if spec.bandwidth is None else format_bandwidth(spec.bandwidth) for spec in specs],
        "workers": [str(spec.ranks) for spec in specs],
    }
    verdicts = [_TABLE_CELL_BY_VERDICT[run.verdict] for run in predictions]
    factor, unit = choose_time_unit(run.step_time for run in predictions)
    values = {
        "batch": [str(spec.batch) for spec in specs],
        f"step\n{unit}": [format_number(run.step_time / factor) for run in predictions],
        "samples\nper s": [format_number(run.throughput) for run in predictions],
    }
    has_inexact_choice = _has_inexact_choice(predictions)
    if has_inexact_choice:
        values["extra\nsteps"] = [_extra_steps_cell(run) for run in predictions]
    # Inexact choices have long names, which leave no room for columns that hold no warning.
    if details or not has_inexact_choice or not all(run.surely_fits for run in predictions):
        values["memory"] = [format_memory(run.peak_memory.required) for run in predictions]
        values["fits"] = verdicts
    if details:
        for name in _STEP_TIME_PARTS:
            times = [getattr(run, name) / factor for run in predictions]
            if any(times):
                header = name.replace("exposed_communication", "comm.")
                values[f"{header}\n{unit}"] = [format_number(time) for time in times]
        values |= _resource_columns(predictions)
    return build_table(labels, values, None, [(spec.cluster.name, spec.bandwidth, spec.ranks) for spec in specs])


def _extra_steps_cell(prediction: Prediction) -> str:
    if prediction.is_exact:
        return "exact"
    if prediction.choice is None:
        return "?"
    return f"+{prediction.choice.forecast.step_factor - 1:.0%}"


def _strategy_cell(prediction: Prediction, others: Sequence[Prediction]) -> str:
    if prediction.choice is None:
        return str(prediction.spec.strategy)
    if all(other.spec.strategy == prediction.spec.strategy for other in others):
        return str(prediction.choice.strategy)
    return f"{prediction.spec.strategy.name}: {prediction.choice.strategy}"


def _resource_columns(predictions: Sequence[Prediction]) -> dict[str, list[str]]:
    columns = dict[str, list[str]]()
    for run in predictions:
        cells = {
            "efficiency": f"{run.efficiency:.0%}",
            "MFU": "-" if run.mfu is None else f"{run.mfu:.0%}",
            "sent": format_size(run.bytes_per_rank),
            "energy\nJ": "-" if run.energy is None else format_number(run.energy),
        }
        for header, cell in cells.items():
            columns.setdefault(header, []).append(cell)
    return columns
