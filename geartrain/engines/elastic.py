"""Training on machines that come and go: generation after generation of workers, each from a checkpoint.

    a machine dies      what was learned since the last checkpoint is lost; after `detect` + `restart` of the cluster's
                        `recovery`, those who are there go on from it
    it leaves or joins  all workers save after the same step, and go on from there with the others

A method that can reshard its state goes on with any number of workers; another one waits until all machines are back.
The engine runs one generation at a time; what differs between engines is how they notice, and what a second is.
"""

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path

from geartrain.common.errors import RankFailed
from geartrain.common.units import format_time
from geartrain.perf.cluster.fault_schedule import Change, Timetable, incidents
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.trace.generations import Generation, joined_generations
from geartrain.perf.trace.log import Restart, RunRecord
from geartrain.training.checkpoint.manager import Checkpoints, Saved, latest, read_info
from geartrain.training.trainer import Training

SAVED_EVERY = 10
"""Steps between checkpoints where a machine may be lost and nothing else was said; chosen."""
IN_VAIN = 20
"""Restarts in a row from the same checkpoint after which a run is given up; chosen."""
MOST_CHANGES = 10_000
"""Machines that may go or come while enough of them are waited for; chosen."""


@dataclass(frozen=True)
class Ended:
    """How a generation ended: `lost` is the change that ended it at once, if one did."""

    record: RunRecord
    lost: Change | None = None

    @property
    def left(self) -> int | None:
        """The number of steps after which all saved and left, if they did."""
        return next((result["left"] for result in self.record.results if result), None)


Once = Callable[[Training, Placement, float], Ended]
"""Runs one generation, on the machines of a placement, from a moment of the run's clock on."""


@contextmanager
def saving(main: Training, every: int) -> Iterator[Training]:
    """The training with checkpoints, wherever they lie: every so many steps unless it says how often."""
    with tempfile.TemporaryDirectory(prefix="geartrain-") as folder:
        plan = main.checkpoints or Checkpoints(folder=Path(folder))
        yield replace(main, checkpoints=replace(plan, every=plan.every or every))


class ElasticRun:
    """See the module.

    Args:
        main: with or without checkpoints of its own.
        cluster, workers: where, and how many when no machine is missing.
        seed: of the run.
        once: see `Once`.
    """

    def __init__(self, main: Training, cluster: Cluster, workers: int, seed: int, once: Once) -> None:
        self._main, self._cluster, self._workers, self._once = main, cluster, workers, once
        self._full = self._place(frozenset())
        self._nodes = set(self._full.nodes)
        self._timetable = Timetable(cluster, self._full.num_nodes, seed)
        self._generations: list[Generation] = []
        self._restarts: list[Restart] = []

    def run(self) -> RunRecord:
        """The record of the whole run; RankFailed when it cannot go on."""
        # Where the others go on without a lost worker, only those who join need a checkpoint, and then one is made.
        needed = self._main.on_lost_worker != "survives" or self._main.services(self._workers)
        with saving(self._main, SAVED_EVERY if needed else 0) as main:
            assert main.checkpoints is not None, "it saves"
            return self._run(main.checkpoints)

    def _run(self, plan: Checkpoints) -> RunRecord:
        saved = read_info(plan.resume) if plan.resume else None
        begins, away = self._ready(saved.moment if saved else 0.0, saved)
        while True:
            place, before = self._place(away), saved
            going_on = replace(plan, resume=saved.path if saved else None, moment=begins)
            ended = self._once(replace(self._main, checkpoints=going_on), place, begins)
            if ended.lost is None and ended.left is None:
                return self._whole(ended.record, place, begins, saved)
            found = latest(plan.folder)
            saved = read_info(found) if found else before
            time = ended.lost.time if ended.lost else saved.moment if saved else begins
            self._keep(ended, place, begins, before, saved, time)
            resumed, away = self._ready(time + self._pause(ended, saved, place), saved)
            restart = Restart(
                time=time,
                resumed=resumed,
                step=saved.step if saved else 0,
                lost_work=time - self._generations[-1].until,
                workers=self._place(away).num_workers,
                why=self._why(ended, begins, time),
            )
            self._restarts.append(restart)
            self._check_progress()
            begins = resumed

    def _check_progress(self) -> None:
        """RankFailed where machines are lost again and again before anything is saved."""
        last = self._restarts[-IN_VAIN:]
        if len(last) == IN_VAIN and len({restart.step for restart in last}) == 1 and last[0].lost_work > 0:
            raise RankFailed(
                f"training with {self._main.strategy} began {IN_VAIN} times again with step {last[0].step}: "
                "machines fail before the next checkpoint is saved.\n"
                "  save more often (--checkpoint-every), or use rarer events or a strategy that survives them"
            )

    # --- who goes on, and when --------------------------------------------------------------------------------------

    def _place(self, away: frozenset[int]) -> Placement:
        workers = Placement(self._cluster, self._workers, (), away).num_workers
        return Placement(self._cluster, self._workers, self._main.services(workers), away)

    def _ready(self, moment: float, saved: Saved | None) -> tuple[float, frozenset[int]]:
        """When enough machines are there to go on, from `moment` on, and which are not there then."""
        away, changes = set(self._timetable.away_at_start()), self._timetable.changes()
        coming = next(changes, None)
        for _ in range(MOST_CHANGES):
            while coming is not None and coming.time <= moment:
                (away.discard if coming.how == "joins" else away.add)(coming.node)
                coming = next(changes, None)
            if self._can_run(frozenset(away), saved):
                return moment, frozenset(away)
            if coming is None:
                break
            begun = self._scaled(self._cluster.recovery.restart) if coming.how == "joins" else 0.0
            moment = max(moment, coming.time + begun)
        names = ", ".join(self._cluster.node_name(node) for node in sorted(away & self._nodes))
        raise RankFailed(
            f"training with {self._main.strategy} cannot continue at t = {format_time(moment)}: it needs all machines, "
            f"and {names} will not all come back.\n"
            '  let other machines replace them (action = "dies for 5 min"), '
            "or use a strategy that continues with fewer "
            "workers, see `geartrain strategies`"
        )

    def _can_run(self, away: frozenset[int], saved: Saved | None) -> bool:
        """Whether the method can train on the machines that are there, from what was saved."""
        if away >= set(self._full.nodes[: self._workers]) or away & set(self._full.nodes[self._workers :]):
            return False
        place = self._place(away)
        if saved is not None and len(place.services) != saved.num_services:
            return False
        there = saved.num_workers if saved else self._workers
        return self._main.strategy.on_resize != "refused" or place.num_workers == there

    def _pause(self, ended: Ended, saved: Saved | None, before: Placement) -> float:
        """Seconds until those who are there train again, if enough are."""
        recovery = self._cluster.recovery
        if ended.lost is not None:
            return self._scaled(recovery.detect + recovery.restart)
        if self._main.on_lost_worker != "survives" or saved is None:
            return self._scaled(recovery.restart)
        return max((self._transfer(saved, worker) for worker in self._joining(before, saved)), default=0.0)

    def _joining(self, before: Placement, saved: Saved) -> list[int]:
        """Workers that are there when the others have saved, and were not before."""
        _, away = self._ready(saved.moment, saved)
        there = {before.seats[rank] for rank in saved.ranks if rank < before.num_workers}
        return sorted(set(self._place(away).seats) - there)

    def _transfer(self, saved: Saved, worker: int) -> float:
        """Seconds in which a worker that joins gets the state of a peer over the wire."""
        size = sum(path.stat().st_size for path in saved.folder_of(0).iterdir())
        peer = next(other for other in range(self._workers) if other != worker)
        return self._full.route(peer, worker).latency + size / self._full.rate(peer, worker)

    def _scaled(self, seconds: float) -> float:
        return seconds / self._cluster.event_time_scale

    # --- what is written down ---------------------------------------------------------------------------------------

    def _keep(
        self, ended: Ended, place: Placement, begins: float, before: Saved | None, saved: Saved | None, time: float
    ) -> None:
        """What counts of a generation that was interrupted."""
        until = max(begins, saved.moment if saved else 0.0)
        steps = (before.step if before else 0, saved.step if saved else 0)
        one = Generation(record=ended.record, workers=place.seats, since=begins, until=until, ended=time, steps=steps)
        self._generations.append(one)

    def _whole(self, record: RunRecord, place: Placement, begins: float, saved: Saved | None) -> RunRecord:
        if self._generations:
            last = Generation(record=record, workers=place.seats, since=begins, steps=(saved.step if saved else 0, inf))
            record = joined_generations([*self._generations, last], self._workers)
        end = max(log.end for log in record.logs)
        return replace(record, restarts=self._restarts, incidents=incidents(self._timetable, self._full, end))

    def _why(self, ended: Ended, since: float, until: float) -> str:
        """Who went and who came, in words."""
        if ended.lost is not None:
            return _told(self._cluster, ended.lost)
        changes = itertools.takewhile(lambda change: change.time <= until, self._timetable.changes())
        found = [change for change in changes if change.time > since and change.node in self._nodes]
        return ", ".join(_told(self._cluster, change) for change in found if change.how != "dies")


def _told(cluster: Cluster, change: Change) -> str:
    word = {"dies": "died", "leaves": "left", "joins": "joined"}[change.how]
    return f"{cluster.node_name(change.node)} {word}"
