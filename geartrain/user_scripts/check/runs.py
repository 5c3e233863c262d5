"""The runs of a script that the checks share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cached_property

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option, Placeholder
from geartrain.user_scripts.check.recorded_run import ScriptRecording
from geartrain.user_scripts.check.recording.data_loader_observer import SHORT_EPOCH_BATCHES
from geartrain.user_scripts.check.recording.recorder import RecordingOptions
from geartrain.user_scripts.sandbox.session import Sandbox

DEFAULT_BOUNDS = RecordingOptions(max_steps=100, max_cpu_seconds=60.0, shorten_epochs=True)
_COMPARISON_STEPS = 10
"""Length of the run on one rank, unless the samples of a whole run can be counted."""
MORE_STEPS = Option("steps", Placeholder("N"))


RecordScript = Callable[[int, RecordingOptions, Sandbox | None, tuple[str, ...]], ScriptRecording]
"""Runs the script on a number of ranks, in a sandbox, and with further arguments."""


class ScriptRuns:
    """Records a script on the requested ranks, and makes further runs when a check asks for them.

    Args:
        steps: Run up to this many steps of the unchanged script, instead of applying `DEFAULT_BOUNDS`.
        resume_args: Further arguments with which the script resumes from its checkpoint.
        sandbox: Confines the runs. With None, their side effects are real.

    Attributes:
        main: The run on the requested ranks.
        may_run_longer: Whether the user left the number of steps open.
        one_rank_error: Why the latest run on one rank did not train.
    """

    def __init__(
        self,
        record: RecordScript,
        num_ranks: int,
        steps: int | None,
        resume_args: tuple[str, ...],
        sandbox: Sandbox | None,
    ) -> None:
        self._sandbox = sandbox
        self._record = record
        self.resume_args = resume_args
        self.num_ranks = num_ranks
        self.may_run_longer = steps is None
        self.one_rank_error = "the script failed"
        self._private_parameters: set[str] = set()
        bounds = DEFAULT_BOUNDS if steps is None else RecordingOptions(max_steps=steps)
        options = replace(bounds, record_values=True, finds_races=True)
        if sandbox is None:  # short epochs would take the script to its saving and publishing code
            options = replace(options, shorten_epochs=False)
        self.main = self.record(num_ranks, options)
        if self.main.has_truncated_epoch and (self.main.error or not self.main.num_steps):
            # The script may rely on whole epochs.
            self.main = self.record(num_ranks, replace(options, shorten_epochs=False))
        self._private_parameters = self.main.private_parameters()
        options = replace(self.main.options, finds_races=False)  # further runs start from these
        self.main = replace(self.main, options=options).without_parameters(self._private_parameters)

    @cached_property
    def one_rank(self) -> ScriptRecording | None:
        """The unchanged script on one rank, or None if it does not train there."""
        if self.main.error or not self.main.num_steps:
            return None
        if self.num_ranks == 1:
            return self.main
        steps = _COMPARISON_STEPS
        if self.main.ran_to_completion:
            # If the ranks shard their data twice, one rank takes more than `num_ranks` times their steps.
            steps = 2 * self.main.num_steps * self.num_ranks + 1
        return self.record_on_one_rank(replace(self.main.options, max_steps=steps))

    def record(self, num_ranks: int, options: RecordingOptions) -> ScriptRecording:
        """Run the script in a fresh view of the files."""
        return self._record(num_ranks, options, self._sandbox, ()).without_parameters(self._private_parameters)

    def record_on_one_rank(self, options: RecordingOptions) -> ScriptRecording | None:
        """Run the script on one rank. Return None, and set `one_rank_error`, if it takes no step."""
        try:
            run = self.record(1, options)
        except ConfigurationError as rejection:
            error: str | None = str(rejection)
        else:
            if run.num_steps:
                return run
            error = run.error
        cause = f" ({error.splitlines()[0]})" if error else ""
        self.one_rank_error = f"the script does not train on one rank{cause}"
        return None

    def record_interrupted(
        self, stop_step: int, resumed_steps: int, seed_offset: int = 0
    ) -> tuple[ScriptRecording, ScriptRecording]:
        """Return a run that is stopped after `stop_step` steps, and a second one that finds the files of the first."""
        options = replace(self.main.options, record_values=False)
        stopped = self._record(self.num_ranks, replace(options, max_steps=stop_step), self._sandbox, ())
        options = replace(options, max_steps=resumed_steps, seed_offset=seed_offset)
        inherited = None if self._sandbox is None else self._sandbox.inherit()
        resumed = self._record(self.num_ranks, options, inherited, self.resume_args)
        return stopped, resumed.without_parameters(self._private_parameters)

    def notes(self) -> list[str]:
        """Return the bounds and changes that were applied to the main run."""
        notes = list(self.main.refusals)
        if self._sandbox is None:
            notes.append("There was no sandbox, so each run of the script found the files of the earlier ones.")
        if names := sorted(self._private_parameters):
            notes.append(f"Only one rank trains {', '.join(names)}; those steps were not checked.")
        if self.main.hid_gpus:
            notes.append("The script uses all GPUs of a node, so it was run with one visible GPU per rank.")
        if self.main.has_truncated_epoch:
            notes.append(f"Long epochs were cut to {SHORT_EPOCH_BATCHES} batches; {MORE_STEPS} keeps them whole.")
        if self.main.stop_reason == "CUDA graph":
            notes.append("The script was stopped at its first CUDA graph; turn graphs off to check more of it.")
        elif self.main.stop_reason in ("step limit", "time limit"):
            notes.append(f"The script was stopped at the {self.main.stop_reason}; {MORE_STEPS} checks more of it.")
        return notes
