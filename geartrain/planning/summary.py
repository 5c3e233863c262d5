"""The printed form of a plan: a one-screen summary, and the details that `--details` adds."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence

from rich.table import Table

from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.common.number_format import (
    format_count,
    format_dollars,
    format_duration,
    format_number,
    round_to_digits,
)
from geartrain.common.options import Option
from geartrain.common.result import Paragraph
from geartrain.common.table_format import table_from_rows
from geartrain.common.units import format_memory
from geartrain.planning.auto_parallel_summary import (
    describe_auto_parallel_layout,
    describe_gain_over_uniform_layout,
)
from geartrain.planning.emit.hf_trainer import planned_arguments, zero_stage
from geartrain.planning.model_source import find_model_source
from geartrain.planning.rental_cost import JobEstimate
from geartrain.planning.settings import TRAINER_FRAMEWORKS
from geartrain.planning.types import Plan
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.prediction.assumptions import (
    describe_accuracy,
    describe_assumptions,
    format_prediction_interval,
    list_caveats,
)
from geartrain.simulator.prediction.prediction import (
    describe_memory,
    describe_memory_breakdown,
    describe_time_breakdown,
    format_likely_memory_use,
    memory_warnings,
)


def describe_time_and_cost(job: JobEstimate) -> str:
    """Return a sentence such as "About $17 and 2.9 hours on 2 x l40s (likely $15 to $20)"."""
    where = f"on {job.hardware}" if job.length else f"{job.job_size_text} on {job.hardware}"
    if job.cost is None:
        return f"About {format_prediction_interval(job.seconds, job.time_range, format_duration)} {where}"
    cost, _, likely = format_prediction_interval(job.cost, job.cost_range, format_dollars).partition(" ")
    return f"About {cost} and {format_duration(job.seconds)} {where} {likely}".rstrip()


def describe_settings(job: JobEstimate) -> str:
    """Return the layout and the batch of a plan, in the Trainer's words if it is for the Trainer."""
    best = job.plan.best
    layout = best.layout
    framework = job.plan.request.framework_profile
    if layout is None or framework.name not in TRAINER_FRAMEWORKS:
        return f"{describe_layout(best)}; {describe_batch(job)}"
    parts = []
    if framework.name == "deepspeed":
        parts.append(f"ZeRO stage {zero_stage(layout)}")
    elif layout.dp_shard > 1:
        parts.append(f"FSDP over {layout.dp_shard} GPUs, reshard_after_forward={layout.sharding == 'zero3'}")
    elif layout.ranks > 1:
        parts.append("DDP")
    if layout.cpu_offload:
        parts.append("CPU offload")
    return ", ".join(parts + [f"{name}={value!r}" for name, value in planned_arguments(job).items() if value])


def describe_nodes(cluster: Cluster, used: range) -> str:
    """Return the nodes that a plan uses and the groups that it does not, as in "pc (rtx-4090); not laptop"."""
    parts = []
    unused = []
    for group, span in cluster.node_group_ranges():
        nodes = range(max(span.start, used.start), min(span.stop, used.stop))
        if not nodes:
            unused.append(group.name)
            continue
        name = group.name if group.count == 1 else cluster.node_name(nodes[0])
        if len(nodes) > 1:
            name += f" to {cluster.node_name(nodes[-1])}"
        parts.append(f"{name} ({group.device.name})")
    text = ", ".join(parts)
    if unused:
        text += f"; not {', '.join(unused)}"
    return text


def list_warnings(job: JobEstimate, compared: Sequence[JobEstimate]) -> list[str]:
    """Return what could change this answer, and is not covered by its range."""
    step = job.plan.best.analytical
    lines = [*memory_warnings(step), *list_caveats(step.spec), *(job.length.warnings if job.length else ())]
    if job.length and not job.seq_len:
        throughput = format_number(job.throughput / step.spec.ranks)
        lines.append(f"The data loader must supply {throughput} samples/s per device.")
    source = find_model_source(step.spec.workload)
    if source and source.head == "Seq2SeqLM":
        lines.append("Targets are taken to be as long as inputs; shorter ones need less.")
    if unpriced := sorted({other.plan.request.gpu or "" for other in compared if other.cost is None} - {""}):
        lines.append(f"No list price for {', '.join(unpriced)}; give {Option('price')}.")
    return [line[0].upper() + line[1:] for line in lines]


def summary_paragraphs(job: JobEstimate) -> Iterator[Paragraph]:
    """Yield the layout, batch, memory, speed, time, cost and assumptions of a plan as labeled paragraphs."""
    best = job.plan.best
    step = best.analytical
    mfu = f", {step.mfu / best.simulated_time_ratio:.0%} MFU" if step.mfu else ""
    yield Paragraph(describe_layout(best), label="Layout")
    if best.found_by:
        yield Paragraph(describe_gain_over_uniform_layout(best), label="Gain")
    if job.length:
        for note in job.length.notes:
            yield Paragraph(note, label="Data")
    yield Paragraph(describe_batch(job), label="Batch")
    yield Paragraph(describe_memory(step), "yellow" if step.verdict == "tight" else "", label="Memory")
    speed = f"{format_number(job.throughput)} {job.work_unit}/s, {format_duration(best.step_time)} per step{mfu}"
    yield Paragraph(speed, label="Speed")
    duration = format_prediction_interval(job.seconds, job.time_range, format_duration)
    yield Paragraph(f"{duration} for {job.num_steps:,} step(s){describe_overhead(job)}", label="Time")
    if job.cost is not None and job.hourly_gpu_price:
        cost = format_prediction_interval(job.cost, job.cost_range, format_dollars)
        cost += f" at ${job.hourly_gpu_price.usd_per_hour:.2f} per GPU-hour ({job.hourly_gpu_price.source})"
        yield Paragraph(cost, label="Cost")
    yield Paragraph(describe_assumptions(step.spec), label="Assumes")
    yield Paragraph(describe_accuracy(step.spec, step.error_range), label="Accuracy")
    if job.plan.request.gpu and best.ranks > 1:
        yield Paragraph(job.plan.request.cluster.summary, label="Cluster")


def describe_overhead(job: JobEstimate) -> str:
    """Return a phrase on the parts of a job's time that are no steps, such as ", with 5 min to start"."""
    parts = {"start": job.startup_seconds, "evaluate": job.evaluation_seconds, "save": job.saving_seconds}
    listed = [f"{format_duration(seconds)} to {name}" for name, seconds in parts.items() if seconds]
    return f", with {', '.join(listed)}" if listed else " without pauses"


def describe_layout(best: PlanCandidate) -> str:
    """Return a configuration's parallel degrees and options."""
    if best.found_by:
        return "; ".join([best.label, *describe_auto_parallel_layout(best)])
    parts = [best.label]
    if best.layout:
        parts.extend(best.layout.describe_options())
    if best.num_service_ranks:
        parts.append(f"plus {best.num_service_ranks} server(s)")
    return ", ".join(parts)


def describe_batch(job: JobEstimate) -> str:
    """Return a job's global batch, and its micro-batches if it has any."""
    best = job.plan.best
    text = f"global batch {best.batch:,}"
    if job.seq_len:
        text += f" ({format_count(best.batch * job.seq_len)} tokens)"
    return f"{text}, micro-batch {best.layout.microbatch_size}" if best.layout else text


def alternatives_table(job: JobEstimate) -> Table:
    """Return the relative time of the plan and its runners-up, how much of it they wait, and their memory."""
    rows = []
    for candidate in (job.plan.best, *job.plan.runners_up):
        step = candidate.most_accurate_prediction
        slowdown = candidate.time_per_sample / job.plan.best.time_per_sample - 1
        label = candidate.label + (", recomputing" if candidate.activation_checkpoint else "")
        waiting = (step.exposed_communication + step.wait + step.bubble) / step.step_time
        memory = _format_required_memory(candidate)
        rows.append((label, str(candidate.ranks), f"{slowdown:+z.0%}", f"{waiting:.0%}", memory))
    return table_from_rows(("Alternatives", "workers", "time", "waiting", "memory"), rows)


def time_and_cost_table(jobs: Iterable[JobEstimate], chosen: JobEstimate) -> Table:
    """Return a row for each GPU type and count, cheapest first, and mark `chosen`."""
    rows = []
    for job in sorted(jobs, key=lambda job: (round_to_digits(job.cost or math.inf, 2), job.seconds)):
        hardware = f"{'>' if job is chosen else ' '} {job.hardware}"
        cost = "-" if job.cost is None else format_dollars(job.cost)
        memory = ("tight, " if job.is_memory_tight else "") + format_likely_memory_use(job.plan.best.analytical)
        rows.append((hardware, format_duration(job.seconds), cost, memory))
    return table_from_rows(("  GPUs", "time", "cost", "memory per GPU"), rows)


def _format_required_memory(candidate: PlanCandidate) -> str:
    memory = candidate.analytical.peak_memory
    return ("tight " if memory.verdict == "tight" else "") + format_memory(memory.required)


def explanation_sections(plan: Plan) -> dict[str, Sequence[str]]:
    """Return the reasons for a plan as lines of text, by heading."""
    step = plan.best.analytical
    faster_heading = "Shorter steps, but perhaps more of them (`geartrain compare --search` measures that)"
    sections = {
        "Step time and memory": [describe_time_breakdown(step), describe_memory_breakdown(step)],
        "How it was chosen": plan.notes,
        faster_heading: _describe_faster_strategies(plan),
    }
    return {heading: lines for heading, lines in sections.items() if lines}


def _describe_faster_strategies(plan: Plan) -> list[str]:
    lines = []
    for candidate in plan.faster_inexact_candidates:
        speedup = plan.best.time_per_sample / candidate.time_per_sample
        lines.append(
            f"{candidate.strategy}: {format_duration(candidate.step_time)} a step of {candidate.batch} samples with "
            f"{candidate.ranks} worker(s), so it wins if it needs less than {speedup:.3g} times the steps"
        )
    return lines
