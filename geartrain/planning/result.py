"""`PlanResult`, the value that `geartrain.plan` returns."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import Any

from geartrain.common.number_format import format_duration, format_number
from geartrain.common.options import Option, join_options
from geartrain.common.result import DisplayItem, Paragraph, Result
from geartrain.common.terminal_text import expand_plural_markers, wrap_command, wrap_text
from geartrain.core.trace.run_files import pretty_json
from geartrain.planning import export, summary
from geartrain.planning.limits import Limits, LimitVerdict
from geartrain.planning.rental_cost import JobEstimate
from geartrain.planning.types import Plan
from geartrain.simulator.cluster.files import dump_cluster
from geartrain.simulator.prediction.assumptions import assumptions_as_json, describe_assumptions
from geartrain.simulator.prediction.bottleneck_types import MemoryRemedy
from geartrain.simulator.prediction.prediction import describe_fit
from geartrain.simulator.runs.run import Run

PLAN_FILES = ("plan.html", "plan.json")
_NUM_ROWS_IN_SUMMARY = 5
_MIN_REPORTED_SAVING = 0.05


@dataclass(frozen=True, repr=False, kw_only=True)
class PlanResult(Result):
    """The result of `geartrain.plan`: the best configuration, its time and cost, and the reasons for choosing it.

    Attributes:
        job: The chosen plan with its `seconds`, `cost` in USD and `throughput`.
        compared: The same for every GPU type and count that was considered.
        path: The memory after each setting that a plan for the Trainer needs, if it is for given GPUs.
        limits: The deadline and the budget.
        infeasible: Why there is no plan, for each of the other GPU types and counts.
        skipped: The cheaper or unpriced rows of `compared` that were not chosen, grouped by the reason.
        variants: The job on the same devices with one setting changed, by that setting.
        safe_fit: The changes with which it would fit safely, if the plan may not fit.
        config_files: The text of the files for the `emit` target, by file name.
        plan_other_counts: Returns the plans for the further GPU counts that the page shows, which only it waits for.
        names: The model and cluster names as the user gave them.
    """

    job: JobEstimate
    compared: tuple[JobEstimate, ...]
    names: export.ModelAndClusterNames
    path: MemoryRemedy | None = None
    limits: Limits = field(default_factory=Limits)
    infeasible: Mapping[str, str] = field(default_factory=dict)
    skipped: Mapping[str, Sequence[str]] = field(default_factory=dict)
    variants: Mapping[str, JobEstimate] = field(default_factory=dict)
    safe_fit: MemoryRemedy | None = None
    config_files: Mapping[str, str] = field(default_factory=dict)
    plan_other_counts: Callable[[], Sequence[JobEstimate]] = field(default=tuple, compare=False)

    figure_file_names = ("plan.html",)

    @property
    def plan(self) -> Plan:
        """The best candidate on the chosen devices, the runners-up, and notes on the search."""
        return self.job.plan

    @property
    def verdicts(self) -> list[LimitVerdict]:
        """Whether the chosen job stays within the deadline and the budget, for those that were given."""
        return self.limits.judge(self.job)

    @property
    def warnings(self) -> list[str]:
        """What could change this answer, and is not covered by its range."""
        return summary.list_warnings(self.job, self.compared)

    @property
    def run(self) -> Run:
        """The best training configuration found, as a `Run` that can be predicted, modified or trained."""
        request = self.plan.request
        best = self.plan.best
        is_task = self.names.kind == "task"
        return Run(
            task=self.names.model_name if is_task else None,
            workload=None if is_task else request.workload,
            cluster=request.cluster,
            strategy=best.strategy,
            workers=best.ranks,
            batch=best.batch,
            compute=request.compute_model,
            framework=request.framework,
        )

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the answer, its evidence and the settings. `details` adds the alternatives and the reasons."""
        answer, second = self._answers()
        if self.job.length and self.job.length.has_preferences:
            answer = f"For SFT, not DPO: {answer}"
        elif omitted := self.plan.request.workload.recipe.omitted_part:
            answer = f"Without {omitted}: {answer}"
        yield Paragraph(answer, "bold")
        if len(self.compared) == 1:
            yield Paragraph(second)
        if self.job.length_assumption:
            yield Paragraph(f"This assumes that {self.job.length_assumption}.", "yellow")
        for verdict in self.verdicts:
            yield Paragraph(str(verdict), "" if verdict.outcome == "within" else "yellow")
        yield Paragraph("")
        rows = self.compared if details else self._rows_in_summary()
        if len(self.compared) > 1:
            yield from (summary.time_and_cost_table(rows, self.job), Paragraph(""))
        elif self.path:
            yield Paragraph(f"{self.path}\n", "code")
        yield Paragraph(summary.describe_settings(self.job), label="Use")
        yield from self._summary_fields() if details else self._short_fields(rows)
        yield from (Paragraph(text, label="Try") for text in self._variants())
        yield from (Paragraph(text, "yellow") for text in self.warnings)
        if details:
            if self.plan.runners_up:
                yield from (Paragraph(""), summary.alternatives_table(self.job))
            yield from self._explanation_paragraphs()

    def _answers(self) -> tuple[str, str]:
        """Return what the job costs and whether it fits, starting with the one that was asked."""
        cost = summary.describe_time_and_cost(self.job)
        steps = pairwise(self.path.steps if self.path else ())
        num_savings = sum(after.memory_required <= before.memory_required for before, after in steps)
        settings = f" with {num_savings} setting(s)" if num_savings else ""
        speed = f"{format_number(self.job.throughput, 2)} {self.job.work_unit}/s"
        fit = expand_plural_markers(f"{describe_fit(self.plan.best.analytical)}{settings}, at about {speed}")
        if self.limits.outcome(self.job) == "may exceed":
            return f"No plan is safely within the limits. {cost}", fit
        if self.job.length or len(self.compared) > 1 or not self.plan.request.gpu:
            return f"{cost}, but it may not fit" if self.job.is_memory_tight else cost, fit
        return fit, cost

    def _rows_in_summary(self) -> list[JobEstimate]:
        """Return the chosen job, and the best others that meet the limits."""

        def rank(job: JobEstimate) -> tuple[bool, bool, float]:
            value = job.seconds if self.limits.prefers_speed else job.cost or math.inf
            return job is not self.job, self.limits.outcome(job) != "within", value

        return sorted(self.compared, key=rank)[:_NUM_ROWS_IN_SUMMARY]

    def _node_fields(self) -> Iterator[Paragraph]:
        if selection := self.plan.request.selection:
            yield Paragraph(summary.describe_nodes(selection.cluster, self.plan.nodes), label="Nodes")

    def _short_fields(self, rows: Sequence[JobEstimate]) -> Iterator[Paragraph]:
        yield from self._node_fields()
        yield Paragraph(describe_assumptions(self.plan.best.analytical.spec), label="Assumes")
        if self.job.length and self.job.length.notes:
            yield Paragraph(f"{self.job.length}, {self.job.length.notes[0]}", label="Data")
        if price := self.job.hourly_gpu_price:
            start = f", with {format_duration(self.job.startup_seconds)} to start" if self.job.startup_seconds else ""
            yield Paragraph(f"${price.usd_per_hour:.2f} per GPU-hour ({price.source}){start}", label="Price")
        for reason, hardware in self.skipped.items():
            if shown := [job.hardware for job in rows if job.hardware in hardware and job.cost]:
                yield Paragraph(f"{', '.join(shown)}: {reason}", label="Skipped")
        if len(rows) < _NUM_ROWS_IN_SUMMARY:
            yield from self._infeasible_fields()

    def _variants(self) -> Iterator[str]:
        if self.safe_fit and (options := self.safe_fit.format_options(omit=["strategies", "batch"])):
            ratio = self.safe_fit.steps[-1].step_time / self.plan.best.analytical.step_time
            yield f"{options}: fits safely, and a step takes {ratio:.1f}x as long"
        for setting, variant in self.variants.items():
            saving = 1 - variant.seconds / self.job.seconds
            if saving >= _MIN_REPORTED_SAVING and not variant.is_memory_tight:
                yield f"{setting}: {saving:.0%} less time"
        if faster := self.plan.faster_inexact_candidates:
            saving = 1 - faster[0].time_per_sample / self.plan.best.time_per_sample
            yield f"{faster[0].strategy} saves {saving:.0%} per sample, but changes convergence"
        selection = self.plan.request.selection
        if selection and self.plan.best.ranks < selection.max_workers:
            flags = [Option("strategies", "auto"), Option("workers", selection.max_workers)]
            flags.append(Option("batch", self.plan.best.batch))
            yield f"`predict` with {join_options(flags)}: compression and unequal shares may let more workers help"

    def _summary_fields(self) -> Iterator[Paragraph]:
        yield from self._node_fields()
        yield from summary.summary_paragraphs(self.job)
        for reason, hardware in self.skipped.items():
            yield Paragraph(f"{', '.join(hardware)}: {reason}", label="Skipped")
        yield from self._infeasible_fields()

    def _infeasible_fields(self) -> Iterator[Paragraph]:
        for reason in dict.fromkeys(self.infeasible.values()):
            hardware = [name for name in self.infeasible if self.infeasible[name] == reason]
            yield Paragraph(f"{', '.join(hardware)}: {reason}", label="No plan")

    def _explanation_paragraphs(self) -> Iterator[Paragraph]:
        for heading, lines in summary.explanation_sections(self.plan).items():
            yield Paragraph(f"\n{heading}", "bold")
            yield from (Paragraph(wrap_text(line, "- ")) for line in lines)
        yield Paragraph("\nCommand", "bold")
        if self.plan.request.skips_first_node:
            yield Paragraph(f"Run it in the folder of the saved plan, where {export.NODE_FILE} describes the node.")
        yield Paragraph(wrap_command(export.as_command(self.plan, self.names)), "code")

    def records(self) -> list[dict[str, Any]]:
        """Return a dict for each GPU type and count. If there is only one, return the plan and its runners-up."""
        if len(self.compared) > 1:
            return [job.as_json() for job in self.compared]
        candidates = (self.plan.best, *self.plan.runners_up)
        return [candidate.most_accurate_prediction.records()[0] for candidate in candidates]

    def as_json(self) -> dict[str, Any]:
        """Return the object that `geartrain plan --json` prints."""
        step = self.plan.best.analytical
        return {
            **export.as_json(self.plan, self.names),
            **self.job.as_json(),
            "limits": [{**asdict(verdict), "outcome": verdict.outcome} for verdict in self.verdicts],
            "warnings": self.warnings,
            "path": asdict(self.path) if self.path else None,
            "data_notes": self.job.length.notes if self.job.length else (),
            **assumptions_as_json(step.spec, step.error_range),
            "compared": [job.as_json() for job in self.compared],
            "infeasible": dict(self.infeasible),
            "skipped": {name: reason for reason, hardware in self.skipped.items() for name in hardware},
            "length_assumption": self.job.length_assumption,
            "variants": {setting: job.as_json() for setting, job in self.variants.items()},
            "safe_fit": asdict(self.safe_fit) if self.safe_fit else None,
            "config_files": dict(self.config_files),
        }

    def files(self) -> Mapping[str, bytes]:
        files = {name: text.encode() for name, text in self.config_files.items()}
        files["plan.json"] = pretty_json(self.as_json())
        if self.plan.request.skips_first_node:
            files[export.NODE_FILE] = dump_cluster(self.plan.request.cluster).encode()
        return files

    def figure_files(self) -> Mapping[str, bytes]:
        return {"plan.html": self.to_html().encode()}

    def to_html(self) -> str:
        from geartrain.planning.page import render_plan_page

        fields = [Paragraph(str(verdict), label=verdict.name.capitalize()) for verdict in self.verdicts]
        fields += [Paragraph(line, label="Caveat") for line in (self.job.length_assumption, *self.warnings) if line]
        fields += self._summary_fields()
        files = {**self.config_files, "command": export.as_command(self.plan, self.names)}
        jobs = [*self.compared, *self._other_counts]
        return render_plan_page(self._answers()[0], self.job, jobs, fields, files)

    @cached_property
    def _other_counts(self) -> Sequence[JobEstimate]:
        return self.plan_other_counts()
