"""The loss curve and the events of an elastic job."""

from __future__ import annotations

from typing import Any

from geartrain.common.job_record import Event, JobRecord


class JobHistory:
    """Collects what the job's records say. Only the main node has seen all of them.

    Attributes:
        events: The joins, failures and other changes, oldest first.
        latest_loss: The loss of the newest committed step, or None before the first.
        items_per_sample: The items, such as tokens, that the loss counted per sample in the last round.
    """

    def __init__(self) -> None:
        self._loss_sums: dict[int, float] = {}
        self._denominators: dict[int, float] = {}
        self.events: list[Event] = []
        self.latest_loss: float | None = None
        self.items_per_sample: float | None = None

    @property
    def losses(self) -> dict[int, float]:
        """The mean loss over all nodes, by the number of completed steps."""
        return {step: self._loss_sums[step] / self._denominators[step] for step in sorted(self._loss_sums)}

    def add_commit(self, record: JobRecord) -> None:
        """Add the reports of a round. With a delay, the parts of one step may arrive in two rounds."""
        muted = {member.id for member in record.members if member.strikes}
        reports = [report for node_id, report in record.reports.items() if node_id not in muted]
        newest_step = 0
        for report in reports:
            for step, loss_sum, denominator in report.losses:
                self._loss_sums[step] = self._loss_sums.get(step, 0.0) + loss_sum
                self._denominators[step] = self._denominators.get(step, 0.0) + denominator
                newest_step = max(newest_step, step)
        if newest_step:
            self.latest_loss = self._loss_sums[newest_step] / self._denominators[newest_step]
        samples = sum(report.samples for report in reports)
        if samples:
            self.items_per_sample = sum(report.loss_denominator for report in reports) / samples
        self.add_events(record)

    def add_events(self, record: JobRecord) -> None:
        """Add the events that are new. Their numbers do not tell, because they repeat after a resume."""
        if record.events and self.events and record.events[-1] == self.events[-1]:
            return
        known = set(self.events)
        self.events += [event for event in record.events if event not in known]

    def state_dict(self) -> dict[str, Any]:
        return {
            "steps": list(self._loss_sums),
            "loss_sums": list(self._loss_sums.values()),
            "denominators": list(self._denominators.values()),
            "events": [event.model_dump() for event in self.events],
            "latest_loss": self.latest_loss,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._loss_sums = dict(zip(state["steps"], state["loss_sums"], strict=True))
        self._denominators = dict(zip(state["steps"], state["denominators"], strict=True))
        self.events = [Event.model_validate(event) for event in state["events"]]
        self.latest_loss = state["latest_loss"]
