"""Decides which runs of a script are needed, and applies all rules to them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option, Placeholder
from geartrain.perf.trace.script_findings import FINDING_RULES, Finding, FindingRule
from geartrain.scripts.check.recorded_run import RuleOutcome, ScriptRecording, UncheckedRules
from geartrain.scripts.check.recording.data_loader_observer import SHORT_EPOCH_BATCHES
from geartrain.scripts.check.recording.recorder import RecordingOptions
from geartrain.scripts.check.recording.records import LoaderEpochRecord
from geartrain.scripts.check.rules import data_loading, outputs, parameters
from geartrain.scripts.check.rules.one_rank import (
    OneRankComparison,
    OneRankComparisonResult,
    check_loss_scaling,
)
from geartrain.scripts.check.rules.replica_groups import ReplicaGroups

DEFAULT_BOUNDS = RecordingOptions(max_steps=100, max_cpu_seconds=60.0, shorten_epochs=True)
_COMPARISON_STEPS = 10
"""Length of the runs that serve only to compare gradients."""
_MORE_STEPS = Option("steps", Placeholder("N"))
_LOSS_SCALES = (2.0**6, 2.0**10)
"""Two scales at which float16 gradients seldom overflow or vanish."""
_COMPARISON_RULES: tuple[FindingRule, ...] = ("gradient-mismatch", "update-mismatch")
_RULES_WITHOUT_STEPS = ("buffer-in-flight", "out-of-step", "file-race", "wrong-metric")


class ScriptChecker:
    """Finds distributed-training bugs in a script by recording and checking runs on several ranks and on one.

    Args:
        record_run: Runs the script on a number of ranks.
        steps: Run up to this many steps of the unchanged script, instead of applying `DEFAULT_BOUNDS`.

    Attributes:
        run: The distributed run.
        notes: The bounds and changes that were applied to the script, and the extent of the comparison.
    """

    def __init__(
        self, record_run: Callable[[int, RecordingOptions], ScriptRecording], num_ranks: int, steps: int | None
    ) -> None:
        self._record_run = record_run
        self._num_ranks = num_ranks
        self._may_extend = steps is None
        self.notes: list[str] = []
        self._reference_error = "the script failed"
        self.run = record_run(num_ranks, DEFAULT_BOUNDS if steps is None else RecordingOptions(max_steps=steps))
        if self.run.has_truncated_epoch and (
            self.run.error or not self.run.num_steps
        ):  # the script may rely on whole epochs
            self.run = record_run(num_ranks, replace(DEFAULT_BOUNDS, shorten_epochs=False))

    def apply_rules(self) -> Iterator[RuleOutcome]:
        """Yield all findings, and the rules that could not be checked."""
        reference = None
        equal_steps = -1
        if self.run.num_steps:
            if not self.run.error:
                steps = self.run.num_steps * self._num_ranks + 1 if self.run.ran_to_completion else _COMPARISON_STEPS
                reference = self._record_one_rank_run(replace(self.run.options, max_steps=steps))
            yield from self._check_replicas(reference)
            yield from data_loading.check_disjoint_data(self.run)
            yield from data_loading.check_reshuffling(self.run)
            if reference is None:
                yield UncheckedRules(("missing-data", "inputs-differ", *_COMPARISON_RULES), self._reference_error)
            else:
                yield from data_loading.check_data_against_one_rank(self.run, reference)
                verdict = OneRankComparison(self.run, reference).compare_steps()
                equal_steps = verdict.equal_steps
                yield from self._report_one_rank_comparison(*self._rerun_until_comparable(verdict, reference))
                yield from self._check_loss_scaling(reference)
        else:
            rules = tuple(rule for rule in FINDING_RULES if rule not in _RULES_WITHOUT_STEPS)
            yield UncheckedRules(rules, "the script took no optimizer step")
        yield from self.run.findings
        yield from (finding for rank in self.run.ranks for finding in rank.records_of_type(Finding))
        yield from parameters.check_parameter_updates(self.run)
        yield from parameters.check_training_loop(self.run)
        yield from outputs.check_file_races(self.run)
        yield from outputs.check_printed_metrics(self.run, reference, equal_steps)
        if self.run.hid_gpus:
            self.notes.append("The script uses all GPUs of a node, so it was run with one visible GPU per rank.")
        if self.run.has_truncated_epoch:
            self.notes.append(f"Long epochs were cut to {SHORT_EPOCH_BATCHES} batches; {_MORE_STEPS} keeps them whole.")
        if self.run.stop_reason == "CUDA graph":
            self.notes.append("The script was stopped at its first CUDA graph; turn graphs off to check more of it.")
        elif self.run.stop_reason:
            self.notes.append(f"The script was stopped at the {self.run.stop_reason}; {_MORE_STEPS} checks more of it.")

    def _record_one_rank_run(self, options: RecordingOptions) -> ScriptRecording | None:
        try:
            reference = self._record_run(1, options)
        except ConfigurationError as rejection:
            error: str | None = str(rejection)
        else:
            if reference.num_steps:
                return reference
            error = reference.error
        cause = f" ({error.splitlines()[0]})" if error else ""
        self._reference_error = f"the script does not train on one rank{cause}"
        return None

    def _check_loss_scaling(self, reference: ScriptRecording) -> Iterator[RuleOutcome]:
        if reference.ranks[0].steps[0].loss_scaled:
            options = replace(reference.options, max_steps=1)
            low, high = (self._record_one_rank_run(replace(options, loss_scale=scale)) for scale in _LOSS_SCALES)
            if low and high:
                yield from check_loss_scaling(low, high)

    def _check_replicas(self, reference: ScriptRecording | None) -> list[RuleOutcome]:
        """Check the replicas, in a longer run if that is needed to tell local SGD from a missing all-reduce."""
        layout = ReplicaGroups(self.run, reference)
        outcomes = list(parameters.check_replicas_in_sync(self.run, layout))
        may_run_longer = self._may_extend and self.run.stop_reason != "time limit"
        if may_run_longer and parameters.not_synchronized_yet() in outcomes:
            options = replace(DEFAULT_BOUNDS, max_steps=parameters.LONG_RUN_STEPS, shorten_epochs=False)
            long_run = self._record_run(self._num_ranks, options)
            outcomes = list(parameters.check_replicas_in_sync(long_run, ReplicaGroups(long_run, reference)))
        return [*outcomes, *parameters.check_optimizer_settings(self.run, layout)]

    def _rerun_until_comparable(
        self, verdict: OneRankComparisonResult, reference: ScriptRecording
    ) -> tuple[OneRankComparisonResult, str]:
        """Rerun with equal global batches and no dropout if needed to compare with one rank; list those changes."""
        options = replace(self.run.options, max_steps=min(self.run.num_steps, _COMPARISON_STEPS))
        changes = ""
        factor = round(len(self.run.global_batch_hashes(0)) / max(len(reference.global_batch_hashes(0)), 1))
        can_scale = not verdict.equal_steps and factor > 1 and reference.ranks[0].records_of_type(LoaderEpochRecord)
        if can_scale and (scaled := self._record_one_rank_run(replace(options, batch_factor=factor))):
            reference = scaled
            verdict = OneRankComparison(self.run, scaled).compare_steps()
            changes += f", with {factor} times the loader's batch size"
        if verdict.depends_on_split:
            options = replace(options, split_invariant=True)
            run = self._record_run(self._num_ranks, options)
            invariant = self._record_one_rank_run(replace(options, batch_factor=reference.options.batch_factor))
            if invariant and run.num_steps:
                verdict = OneRankComparison(run, invariant).compare_steps()
                changes += ", with dropout and batch norm statistics off"
        return verdict, changes

    def _report_one_rank_comparison(self, verdict: OneRankComparisonResult, changes: str) -> Iterator[RuleOutcome]:
        steps = verdict.equal_steps
        if steps > 0:
            self.notes.append(f"Training matches one rank for {steps} step{'s' * (steps > 1)}{changes}.")
        elif verdict.finding and changes:
            self.notes.append(f"Training was compared with one rank{changes}.")
        if verdict.finding:
            yield verdict.finding
        elif verdict.obstacle:
            yield UncheckedRules(_COMPARISON_RULES, (f"from step {steps}, " if steps > 0 else "") + verdict.obstacle)
