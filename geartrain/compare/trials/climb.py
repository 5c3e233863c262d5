"""The hill climbing of `tuner.py` over batch sizes and learning rates, which one worker and the strategies share.

There is one trial in each round of the comparison, so that trials are saved, resumed and distributed like all other
runs. A trial uses the first seed, and gets the time in which the best one so far reached the target. The best setting
is then repeated with the other seeds.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace

from geartrain.compare.grid import Grid
from geartrain.compare.trials.costs import TrialCosts
from geartrain.compare.tuner import next_lr_scales, step_limit
from geartrain.reports.entries import Entry, best_entry
from geartrain.reports.loader import TuningTrial
from geartrain.reports.tuning import can_vary_batch, cut_short_trials, on_first_seed

_BATCH_FACTOR = 4
"""The ratio of neighboring batch sizes. The time to a target is flat near its minimum, so finer steps gain little."""

TIME_MARGIN = 1.1
"""A trial gets this multiple of the time to beat, because its step time is only an estimate."""

# Another seed of the best setting, in multiples of the steps of the first: what the budget keeps for it, and its limit.
_SEED_RESERVE = 1.5
SEED_LIMIT = 3


@dataclass(frozen=True)
class TrialSetting:
    """A global batch size, and a multiple of the task's learning rate."""

    batch: int
    lr_scale: float

    @classmethod
    def of(cls, entry: Entry) -> TrialSetting:
        return cls(entry.batch, entry.lr_scale or 1.0)


class Climb:
    """The settings that one strategy, or one worker alone, has tried on a cluster.

    Args:
        template: Any trial of it. The others differ in their setting, seed and steps.
        entries: The runs of each setting.

    Attributes:
        first_runs: The same on the first seed, which is what they are ranked by.
    """

    def __init__(self, grid: Grid, template: TuningTrial, entries: Sequence[Entry], costs: TrialCosts) -> None:
        self._grid = grid
        self._template = template
        self._costs = costs
        self.entries = entries
        self.first_runs = {TrialSetting.of(entry): entry for entry in on_first_seed(entries)}

    @property
    def leader(self) -> Entry:
        """The best of the `first_runs`."""
        return best_entry(list(self.first_runs.values()))

    @property
    def most_steps(self) -> int:
        """Only the budget and the end of a schedule limit a trial, since a small batch needs many more steps."""
        options = self._grid.options
        if options.schedule_steps is None:
            return sys.maxsize
        return max(options.schedule_steps, options.steps)

    def challengers(self) -> list[TrialSetting]:
        """Return the settings that have not lost to the leader, the most promising first."""
        settings = [setting for setting in self._neighbors(self.leader) if setting not in self.first_runs]
        return settings + [TrialSetting.of(entry) for entry in cut_short_trials(self.entries)]

    def trial(self, setting: TrialSetting, steps: float) -> TuningTrial:
        """Return a trial on the first seed, which ends at the first evaluation after `steps`."""
        trial = replace(self._template, batch=setting.batch, lr_scale=setting.lr_scale, seed=self._grid.seeds[0])
        job = self._grid.trial_job(trial)
        return replace(trial, steps=step_limit(steps, self.most_steps, job.options.targets, job.setup.steps_per_period))

    def is_new(self, trial: TuningTrial) -> bool:
        """Return whether a trial on the first seed would get further than any earlier run of its setting."""
        earlier = self.first_runs.get(TrialSetting(trial.batch, trial.lr_scale))
        return earlier is None or (not earlier.runs[0].error and trial.steps > earlier.runs[0].setup.max_steps)

    def steps_in(self, seconds: float, batch: int) -> float:
        """Return the steps that fit into this time."""
        return seconds / max(self._costs.step_time(batch), 1e-12)

    def reserve_for_other_seeds(self) -> float:
        """Return the budget that is needed to repeat the leader."""
        leader = self.leader
        setting = TrialSetting.of(leader)
        num_runs = max(len(entry.runs) for entry in self.entries if TrialSetting.of(entry) == setting)
        cost = self._costs.of_trial(leader.batch, _SEED_RESERVE * leader.runs[0].steps)
        return (len(self._grid.seeds) - num_runs) * cost

    def _neighbors(self, leader: Entry) -> list[TrialSetting]:
        best = TrialSetting.of(leader)
        rates = [TrialSetting(best.batch, lr_scale) for lr_scale in next_lr_scales(best.lr_scale)]
        if not can_vary_batch(leader):
            return rates

        # Another batch size tries the next learning rate in the direction of the batch, and then the same one.
        batches = [setting.batch for setting in self.first_runs]
        next_smaller = max(leader.workers, best.batch // _BATCH_FACTOR)
        smaller = max((batch for batch in batches if batch < best.batch), default=next_smaller)
        larger = min((batch for batch in batches if batch > best.batch), default=best.batch * _BATCH_FACTOR)
        sizes = [TrialSetting(larger, 2 * best.lr_scale), TrialSetting(larger, best.lr_scale)]
        if smaller < best.batch:
            sizes += [TrialSetting(smaller, best.lr_scale / 2), TrialSetting(smaller, best.lr_scale)]
        sizes = [setting for setting in sizes if self._can_run(setting.batch)]
        if batches.count(best.batch) > 1:  # a search for the learning rate that has begun is finished first
            return rates + sorted(sizes, key=self._expected_time)
        return sorted(rates + sizes, key=self._expected_time)

    def _can_run(self, batch: int) -> bool:
        """Return False if a trial has shown that the batch does not fit, or that the task rejects it."""
        for entry in self.first_runs.values():
            run = entry.runs[0]
            if entry.batch == batch and (run.memory.shortage or (run.error and not run.diverged)):
                return False
        return True

    def _expected_time(self, setting: TrialSetting) -> float:
        """Return the time to the target up to a factor, if the steps fall with the square root of the batch size."""
        return self._costs.step_time(setting.batch) / math.sqrt(setting.batch)
