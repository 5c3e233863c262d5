"""Ranks the causes of a slow step by the time that their fixes gain in a replay."""

from __future__ import annotations

import linecache
from operator import itemgetter

from geartrain.common.units import format_time
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.perf.trace.script_events import SourceLine
from geartrain.perf.trace.time_breakdown import RunBreakdown
from geartrain.scripts.diagnosis.candidate_fix import CandidateFix
from geartrain.scripts.diagnosis.communication_fixes import propose_communication_fixes
from geartrain.scripts.diagnosis.host_fixes import propose_host_fixes
from geartrain.scripts.diagnosis.recorded_run import RecordedRun, SteadyStateSteps
from geartrain.scripts.diagnosis.replay import WhatIfChange, replay_step_time
from geartrain.scripts.diagnosis.results import ScriptLine, SlowStepCause, StepDiagnosis, StragglerRank
from geartrain.scripts.diagnosis.stragglers import find_straggler, propose_balanced_compute

MIN_GAIN_FRACTION = 0.02
"""Causes whose fix saves a smaller part of the step are not reported."""

_MIN_HIDDEN_GAIN_FRACTION = 0.05
_MIN_GAIN_VERSUS_FALLBACK = 0.3
_MAX_REPLAY_ERROR = 0.1


def diagnose_script_run(record: RunRecord, breakdown: RunBreakdown) -> StepDiagnosis:
    """Return the steady-state step time of a script's run on any engine, its causes and its straggler."""
    step_ends = [log.step_ends for log in record.logs if log.step_ends]
    num_steps = min(map(len, step_ends), default=0)
    window = SteadyStateSteps.after_warmup(num_steps)
    observed = window.mean_step_time(step_ends, max((rank.total.time for rank in breakdown.ranks), default=0.0))
    run = RecordedRun(record, breakdown)
    replayed = replay_step_time(run, WhatIfChange())
    caveats = []
    if run.window != window:
        caveats.append(f"Causes are taken from the first {run.window.stop} of {num_steps} steps.")
    if abs(replayed - observed) > _MAX_REPLAY_ERROR * observed:
        caveats.append(f"Gains are rough: a replay without any fix takes {format_time(replayed)}.")
    return StepDiagnosis(
        steps=num_steps,
        warmup_steps=window.first,
        step_time=observed if window.stop else None,
        causes=_sort_causes_by_gain(run, replayed, observed) if replayed > 0 and observed > 0 else (),
        straggler=_describe_straggler(run, replayed),
        measured_on_host=_measured_seconds_by_category(run),
        caveats=tuple(caveats),
    )


def _sort_causes_by_gain(run: RecordedRun, replayed: float, observed: float) -> tuple[SlowStepCause, ...]:
    """Return the causes of slow steps by the time that fixing them saves, then those that the largest one hides."""
    proposed = [*propose_host_fixes(run), *propose_communication_fixes(run), propose_balanced_compute(run)]
    visible = []
    without_gain = []
    for candidate in filter(None, proposed):
        fix, gain = _choose_fix(run, candidate, WhatIfChange(), replayed)
        if gain >= MIN_GAIN_FRACTION * replayed:
            visible.append((fix, gain))
        else:
            without_gain.append(candidate)
    if not visible:
        return ()
    best, best_gain = max(visible, key=itemgetter(1))
    retried = (_choose_fix(run, candidate, best.change, replayed - best_gain) for candidate in without_gain)
    hidden = [(fix, gain) for fix, gain in retried if gain >= _MIN_HIDDEN_GAIN_FRACTION * replayed]
    return tuple(
        _describe_cause(run, fix, gain * min(1.0, observed / replayed), after_first_fix=fixes is hidden)
        for fixes in (visible, hidden)
        for fix, gain in sorted(fixes, key=itemgetter(1), reverse=True)
    )


def _choose_fix(
    run: RecordedRun, candidate: CandidateFix, applied: WhatIfChange, baseline: float
) -> tuple[CandidateFix, float]:
    """Return a proposed fix and the seconds per step that it saves, or its fallback if that saves much more.

    Args:
        applied, baseline: An earlier change, and the step time with it.
    """
    gain = baseline - replay_step_time(run, applied.combined_with(candidate.change))
    if candidate.fallback is not None:
        fallback, fallback_gain = _choose_fix(run, candidate.fallback, applied, baseline)
        if gain < max(_MIN_GAIN_VERSUS_FALLBACK * fallback_gain, MIN_GAIN_FRACTION * baseline):
            return fallback, fallback_gain
    return candidate, gain


def _describe_cause(run: RecordedRun, fix: CandidateFix, gain: float, after_first_fix: bool) -> SlowStepCause:
    ranks = fix.spent.most_affected_ranks()
    return SlowStepCause(
        kind=fix.kind,
        title=fix.title,
        detail=fix.detail,
        gain=gain,
        upper_bound=fix.upper_bound,
        after_first_fix=after_first_fix,
        fix=fix.fix,
        ranks=ranks if len(ranks) < len(run.ranks) else (),
        lines=tuple(map(_read_source_line, fix.spent.costliest_source_lines())),
    )


def _describe_straggler(run: RecordedRun, step_time: float) -> StragglerRank | None:
    slow = find_straggler(run, step_time)
    if slow is None:
        return None
    return StragglerRank(slow.rank, slow.extra_seconds, slow.category.value, slow.line and _read_source_line(slow.line))


def _measured_seconds_by_category(run: RecordedRun) -> dict[str, float]:
    measured: dict[str, float] = {}
    for rank in run.ranks:
        for category, seconds in rank.activity.measured.items():
            measured[category.value] = max(measured.get(category.value, 0.0), seconds)
    return measured


def _read_source_line(line: SourceLine) -> ScriptLine:
    linecache.checkcache(line[0])
    return ScriptLine(*line, linecache.getline(*line).strip())
