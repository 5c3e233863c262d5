"""The diagnosis of a script's step time, as plain values and as text."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from geartrain.common.terminal_text import wrap_text
from geartrain.common.units import format_time
from geartrain.display.result import Paragraph
from geartrain.prediction.error_range import ErrorRange
from geartrain.user_scripts.diagnosis.compute_profile import ComputeProfile
from geartrain.user_scripts.diagnosis.source_lines import ScriptLine
from geartrain.user_scripts.diagnosis.verdict import SpeedVerdict


@dataclass(frozen=True)
class SlowStepCause:
    """One reason why a step is slow.

    Attributes:
        kind: A stable identifier, such as "data_loader" or "small_collectives".
        title, detail: The problem in words, and counts or sizes that describe it.
        gain: Seconds per step that fixing only this cause would save. Gains of different causes do not add up.
        upper_bound: Whether `gain` assumes an ideal fix, which a real one only approaches.
        after_first_fix: Whether the first cause hides this one. `gain` then applies once that is fixed.
        fix: The usual remedy.
        ranks: The ranks that have the problem. Empty if all do.
        lines: The responsible source lines, most expensive first.
    """

    kind: str
    title: str
    detail: str
    gain: float
    upper_bound: bool
    after_first_fix: bool
    fix: str
    ranks: tuple[int, ...]
    lines: tuple[ScriptLine, ...]

    def __str__(self) -> str:
        if len(self.ranks) > 3:
            return f"{self.title} on {len(self.ranks)} ranks"
        noun = "rank" if len(self.ranks) == 1 else "ranks"
        return f"{self.title} on {noun} {', '.join(map(str, self.ranks))}" if self.ranks else self.title


@dataclass(frozen=True)
class StragglerRank:
    """A rank that works `extra_time` seconds per step longer than the median rank, mostly on `cause` at `line`."""

    rank: int
    extra_time: float
    cause: str
    line: ScriptLine | None


@dataclass(frozen=True)
class StepDiagnosis:
    """The step time of a script and the reasons for it. With fewer than two steps, gains refer to the whole run.

    Attributes:
        steps: Number of training steps that all training ranks completed.
        warmup_steps: Number of initial steps that are left out.
        step_time: Mean seconds of the remaining steps, or None.
        step_time_range: The seconds that four in five such steps take on real GPUs, or None if that is unknown.
        error_range: The same as factors, with what widens them.
        speed: Whether the step could be faster, and what was examined.
        compute: MFU and the time by module and operator, or None if no simulated GPU ran operators.
        causes: Fixable problems, by decreasing gain. Then come those that the first one hides, and last a small
            batch, since a larger one may change the result of training.
        straggler: The rank with more work than the others, if any.
        measured_on_host: For a simulation, the CPU seconds that were measured on this machine, by category, on the rank
            with most of each. If it is empty, all times are modeled.
        caveats: Limits of this diagnosis.
    """

    steps: int
    warmup_steps: int
    step_time: float | None
    step_time_range: tuple[float, float] | None
    error_range: ErrorRange | None
    speed: SpeedVerdict
    compute: ComputeProfile | None
    causes: tuple[SlowStepCause, ...]
    straggler: StragglerRank | None
    measured_on_host: dict[str, float]
    caveats: tuple[str, ...]

    def format_headline(self, run_time: float) -> str:
        """Return the step time and its main cause in one line."""
        time = f"{format_time(run_time)} in total"
        if self.step_time is not None:
            time = f"{format_time(self.step_time)} per step"
        if self.step_time_range is not None:
            time += f" ({' to '.join(map(format_time, self.step_time_range))})"
        if self.speed.outcome == "avoidable delay":
            return f"{time}, slowed most by {self.causes[0]}"
        if self.speed.outcome == "no avoidable delay":
            return f"{time}; no delay was found"
        return time

    def speed_paragraphs(self) -> Iterator[Paragraph]:
        """Yield the error range of the step time, where the GPU's time goes, and the scope of the verdict."""
        if self.step_time_range is not None and self.error_range is not None:
            low, high = map(format_time, self.step_time_range)
            causes = self.error_range.describe_causes()
            text = f"80% of such runs take {low} to {high} per step on real GPUs" + (f": {causes}." if causes else ".")
            yield Paragraph(text, label="Range")
        if self.compute is not None:
            yield self.compute.summary()
        yield self.speed.scope()

    def straggler_paragraphs(self) -> Iterator[Paragraph]:
        if (straggler := self.straggler) is not None:
            extra = format_time(straggler.extra_time) + ("" if self.step_time is None else " per step")
            yield Paragraph(f"rank {straggler.rank} spends an extra {extra} on {straggler.cause}", label="Straggler")
            if straggler.line is not None:
                yield Paragraph(straggler.line.format_indented(10), "code")

    def cause_paragraphs(self, run_time: float, count: int | None) -> Iterator[Paragraph]:
        """Yield the first `count` causes with their main source line, or with None, all causes and lines."""
        for cause in self.causes[:count]:
            share = cause.gain / (self.step_time or run_time)
            gain = f"{'up to ' if cause.upper_bound else ''}{format_time(cause.gain)} ({min(share, 0.99):.0%})"
            verb = "save"
            if cause.after_first_fix:
                verb = "after the first fix, save"
            heading = f"{verb} {gain} on {cause}" + (f", {cause.detail}" if cause.detail else "")
            yield Paragraph(wrap_text(f"{heading}: {cause.fix}", "- "))
            for line in cause.lines if count is None else cause.lines[:1]:
                yield Paragraph(line.format_indented(4), "code")
