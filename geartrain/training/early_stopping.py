"""When a run has learned enough: a loss or a quality that it shall reach, and the step after which all workers stop.

    global loss of step k  = sum_i samples_i * loss_i / sum_i samples_i           over the workers
    loss target            : the mean of the last 10 global losses (of all, while there are fewer) is at most the target
    metric target          : the main metric, of worker 0's model after every n-th step, is at least the target, or at
                             most where less is better
    reached                = when all workers had ended the step whose loss, or worker 0 the one whose metric, did it
    time to target         = reached - begin of the first step; of two targets the later one counts

Workers tell their losses in a ledger beside the run and never wait for one another there. All find the target reached
at the same entry of the ledger, and all stop after the step that follows the furthest one told until then: a run takes
one step more than it needed, or some more where workers are steps apart. In the same way they stop together when
machines go or come, to go on with another number of workers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.training.core.control_plane import CHANGE, LOST, Entry

SMOOTHED = 10
"""Steps whose mean loss is held against a target; chosen."""

EVERY = 10
"""Steps between two evaluations where a metric is the target and nothing else was said; chosen."""


@dataclass(frozen=True, kw_only=True)
class Targets:
    """What ends a run early, and what is evaluated on the way.

    Args:
        loss: stop when the smoothed loss is at most this.
        metric: stop when the task's main metric is at least this (at most, where `Task.falling` names it).
        evaluate_every: steps between evaluations on worker 0; 0: only after the last step, or every 10 where a metric
            is the target.
        charge_evaluation: let evaluations take time on the clock; otherwise they are free in virtual time, and on the
            real clock, where all workers pause for them, their time is left out of the time to target.
    """

    loss: float | None = None
    metric: float | None = None
    evaluate_every: int = 0
    charge_evaluation: bool = False

    def __post_init__(self) -> None:
        if self.evaluate_every < 0:
            raise ConfigurationError(f"evaluations every {self.evaluate_every} steps cannot be; give 1 or more")

    @property
    def every(self) -> int:
        """Steps between evaluations; 0: none on the way."""
        return self.evaluate_every or (EVERY if self.metric is not None else 0)


class Watch:
    """What a worker knows, from the entries it has read, of how far the run has come.

    Attributes:
        stop: the last step that all workers take, once the targets are reached or workers go or come.
        changes: it is because workers go or come that they stop.
        present: the workers that are there.
        evaluations: step -> metrics.
        time_to_target: seconds, once the targets are reached.
    """

    def __init__(self, targets: Targets, num_workers: int) -> None:
        self._targets, self.present = targets, set(range(num_workers))
        self._losses: deque[float] = deque(maxlen=SMOOTHED)
        self._open: dict[int, dict[int, Entry]] = {}
        self._begin: float | None = None
        self._furthest = -1
        self._reached: dict[str, float] = {}
        self.evaluations: dict[int, dict[str, float]] = {}
        self.stop: int | None = None
        self.changes = False

    @property
    def evaluated(self) -> int:
        """The last step after which the model was evaluated; -1: there is none."""
        return max(self.evaluations, default=-1)

    @property
    def time_to_target(self) -> float | None:
        if self.stop is None or self._begin is None or not self._all_reached():
            return None
        return max(self._reached.values()) - self._begin

    def _all_reached(self) -> bool:
        asked = {"loss": self._targets.loss, "metric": self._targets.metric}
        wanted = {name for name, value in asked.items() if value is not None}
        return bool(wanted) and wanted <= set(self._reached)

    def feed(self, entries: Iterable[Entry]) -> None:
        """Take in entries: `step_entry`s, `metric_entry`s, and those of the engine."""
        for entry in entries:
            match entry[0]:
                case "step":
                    self._feed_step(entry)
                case "metric":
                    self._feed_metric(entry)
                case word if word == LOST:
                    self.present.discard(entry[1])
                    self._close_steps()
                case word if word == CHANGE and self.stop is None:
                    self.changes, self.stop = True, self._furthest + 1
            if self.stop is None and self._all_reached():
                self.stop = self._furthest + 1

    def _feed_step(self, entry: Entry) -> None:
        _, step, rank, _, _, begin, _ = entry
        self._begin = begin if self._begin is None else min(self._begin, begin)
        self._furthest = max(self._furthest, step)
        self._open.setdefault(step, {})[rank] = entry
        self._close_steps()

    def _close_steps(self) -> None:
        """Take in the losses of the steps that all who are there have told; they are complete in order."""
        for step in sorted(self._open):
            if not self.present <= self._open[step].keys():
                return
            self._close(list(self._open.pop(step).values()))

    def _close(self, told: list[Entry]) -> None:
        counted = [(loss, samples) for _, _, _, loss, samples, _, _ in told if loss is not None]
        total = sum(samples for _, samples in counted)
        if total:
            self._losses.append(sum(loss * samples for loss, samples in counted) / total)
        target = self._targets.loss
        if target is not None and self._losses and sum(self._losses) / len(self._losses) <= target:
            self._reached.setdefault("loss", max(one[-1] for one in told))

    def _feed_metric(self, entry: Entry) -> None:
        _, step, good, moment, metrics = entry
        self.evaluations[step] = metrics
        if good:
            self._reached.setdefault("metric", moment)

    def state_dict(self) -> dict[str, Any]:
        """Taken between steps, when all that has been told is read."""
        return {
            "losses": list(self._losses),
            "begin": self._begin,
            "furthest": self._furthest,
            "reached": dict(self._reached),
            "evaluations": dict(self.evaluations),
            "stop": None if self.changes else self.stop,  # who goes on does so with the workers that are there then
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._losses.extend(state["losses"])
        self._begin, self._furthest = state["begin"], state["furthest"]
        self._reached.update(state["reached"])
        self.evaluations.update(state["evaluations"])
        self.stop = state["stop"]


def step_entry(step: int, rank: int, loss: float | None, samples: int, begin: float, end: float) -> Entry:
    """A worker has ended a step: its mean loss over its samples, and when."""
    return ["step", step, rank, loss, samples, begin, end]


def metric_entry(step: int, good: bool, moment: float, metrics: Mapping[str, float] = {}) -> Entry:
    """A worker has evaluated its model after a step: whether that is good enough, when, and what came out."""
    return ["metric", step, good, moment, dict(metrics)]
