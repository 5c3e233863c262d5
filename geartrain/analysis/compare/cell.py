"""One cell of a grid: run it, divide its time, put the closed form beside it, write its files."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from geartrain.analysis.compare.faults import FAULT_KEYS, Faults, faults_of, without_events
from geartrain.analysis.compare.grid import BASELINE_STEPS, Cell, Grid
from geartrain.common.errors import ConfigurationError, GeartrainError, OutputError, RunError, TaskError
from geartrain.common.usercode.stack_frames import users_code
from geartrain.perf.compute.compute import ROOFLINE
from geartrain.perf.compute.contention import contention
from geartrain.perf.step_cost import Cost
from geartrain.perf.trace.files import RUN, RunFolder, read_sealed
from geartrain.perf.trace.log import RunRecord
from geartrain.perf.trace.means import MeanStep, busiest, mean_step
from geartrain.perf.trace.split import Split, split
from geartrain.training.checkpoint.manager import Checkpoints, last_sound, read_info, whole_record
from geartrain.training.trainer import Training

KEYS = (
    "strategy",
    "engine",
    "cluster",
    "ranks",
    "steps",
    "lost",
    "step_time",
    "compute",
    "exposed_communication",
    "wait",
    "codec",
    "communication",
    "hidden_communication",
    "residual_memory",
    "bytes_sent_per_rank",
    "messages_per_rank",
    "final_loss",
    "metric",
    "time_to_target",
    "analytical_step_time",
    "out",
    *FAULT_KEYS,
)
"""Keys of one object of `--json`, in order."""

CHECKPOINTS = "checkpoints"
"""Folder of a run's checkpoints, below its own."""


@dataclass(frozen=True, kw_only=True)
class Result:
    """What came of a cell. SI units; None where it does not apply or was not reached.

    Attributes:
        steps: steps that all workers finished.
        lost: worker -> how it ended, of workers that the others went on without.
        final_loss: of the global batch of the last of them.
        metric: the task's main quality on held-out data; `metrics` has all by name.
        time_to_target: seconds from the begin of training until the targets were reached.
        evaluations: [step, metrics] of each evaluation on the way.
        faults: what the cluster's planned events or the restarts of a real run have cost; None where there are none.
        closed_form: the strategy's own account of a step, its computing by a roofline.
        closed_form_time: seconds of a step by that account; where computing is not priced so, with this run's own.
        busiest: bytes per step sent by the rank, services included, that sends most.
        error: why the cell failed or was cut short.
        interrupted: the user stopped it.
        read: it was complete already, and its files were read.
        notes: what else a reader must know, like a damaged checkpoint that was passed over.
    """

    cell: Cell
    engine: str
    steps: int = 0
    lost: Mapping[int, str] = field(default_factory=dict)
    mean: MeanStep | None = None
    final_loss: float | None = None
    metrics: dict[str, float]
    time_to_target: float | None = None
    evaluations: Sequence[tuple[int, dict[str, float]]] = ()
    faults: Faults | None = None
    closed_form: Cost | None = None
    closed_form_time: float | None = None
    busiest: float = 0.0
    out: str | None = None
    error: str | None = None
    interrupted: bool = False
    read: bool = False
    notes: tuple[str, ...] = ()

    @property
    def metric(self) -> float | None:
        return next(iter(self.metrics.values()), None)

    @property
    def residual_memory(self) -> int | None:
        """Bytes that a worker keeps of what error feedback left out; None without a closed form, which knows them."""
        return self.closed_form.memory.get("residual", 0) if self.closed_form else None

    def as_json(self) -> dict[str, Any]:
        """The object of `--json`: the keys of KEYS."""
        mean = self.mean
        values: dict[str, Any] = dict.fromkeys(KEYS)
        values.update(
            strategy=str(self.cell.strategy),
            engine=self.engine,
            cluster=self.cell.cluster.name,
            ranks=self.cell.ranks,
            steps=self.steps,
            lost={str(worker): how for worker, how in self.lost.items()},
            residual_memory=self.residual_memory,
            final_loss=self.final_loss,
            metric=self.metric,
            time_to_target=self.time_to_target,
            analytical_step_time=self.closed_form_time,
            out=self.out,
            **(self.faults.as_json if self.faults else {}),
        )
        if mean:
            values.update(
                step_time=mean.step_time,
                compute=mean.compute,
                exposed_communication=mean.exposed_communication,
                wait=mean.wait,
                codec=mean.codec,
                communication=mean.wire,
                hidden_communication=mean.hidden_communication,
                bytes_sent_per_rank=mean.bytes_sent,
                messages_per_rank=mean.messages,
            )
        return values

    def summary(self) -> dict[str, Any]:
        """All that `geartrain.analysis.compare.finished` needs to know the result again."""
        mean = self.mean
        return {
            **self.as_json(),
            "metrics": self.metrics,
            "evaluations": self.evaluations,
            "error": self.error,
            "stopped_by_user": self.interrupted,
            "counted_steps": mean.steps if mean else 0,
            "busiest_rank_sends": self.busiest,
            "notes": self.notes,
        }


def run_cell(grid: Grid, cell: Cell) -> Result:
    """Run one cell. What goes wrong while it runs is told in the result, with whatever was measured until then.

    Of a grid that goes on, a run that has a checkpoint goes on from there.
    """
    folder, again, unwritten = _begin(grid, cell)
    try:
        with users_code():
            form = closed_form(grid, cell)
    except GeartrainError as problem:
        return Result(cell=cell, engine=grid.engine_name, metrics={}, error=str(problem))
    try:
        with users_code():
            ran = _run(grid, cell, folder)
    except GeartrainError as problem:
        ran = _Ran(None, str(problem))
    parts = split(ran.record) if ran.record else Split(())
    result = _result(grid, cell, replace(ran, notes=again + ran.notes), parts, form)
    if cell.cluster.events and ran.record is not None and not result.interrupted:
        result = _beside_undisturbed(grid, cell, ran.record, result)
    elif ran.record and ran.record.restarts:
        result = replace(result, faults=faults_of(ran.record, None, _told))
    if folder and ran.record:
        try:
            folder.write(
                ran.record,
                parts,
                config=grid.config(cell),
                summary=replace(result, out=str(folder.path)).summary(),
                cost=asdict(form) if form else None,
            )
            return replace(result, out=str(folder.path))
        except OutputError as problem:
            unwritten = str(problem)
    # What was computed is told, wherever it could not be written.
    return replace(result, error="\n".join(filter(None, (result.error, unwritten))) or None)


def _begin(grid: Grid, cell: Cell) -> tuple[RunFolder | None, tuple[str, ...], str | None]:
    """The cell's folder, why a run that had ended runs again, and what keeps files from being written, if anything."""
    if grid.out is None:
        return None, (), None
    try:
        folder = RunFolder(grid.out / cell.folder)
        again = _why_again(folder) if grid.resume else ()
        folder.begin()
    except (TaskError, OutputError) as problem:
        return None, (), str(problem)
    return folder, again, None


def _beside_undisturbed(grid: Grid, cell: Cell, record: RunRecord, result: Result) -> Result:
    """The result with that of the same run without planned events beside it."""
    calm = without_events(cell.cluster)
    try:
        main = _training(grid, cell, None)
        engine = grid.engine(calm)
        other = engine.run(main, calm, workers=cell.ranks, services=cell.services, seed=grid.seed, meta=grid.meta)
    except GeartrainError:
        return replace(result, faults=faults_of(record, None, _told))
    if other.interrupted:
        return replace(result, error=other.interrupted, interrupted=True)
    return replace(result, faults=faults_of(record, other, _told))


def whole_batch_compute(grid: Grid, cell: Cell) -> float | None:
    """Seconds that one worker of the cluster computes for the whole batch, run on the same engine; None if it fails."""
    if grid.single is None:
        return None
    main = Training(
        strategy=grid.single,
        task=grid.task,
        steps=min(grid.steps, BASELINE_STEPS),
        batch=grid.batch_of(cell.ranks),
        seed=grid.seed,
        evaluate=False,
    )
    try:
        cluster = without_events(cell.cluster)
        with users_code():
            record = grid.engine(cluster).run(main, cluster, workers=1, seed=grid.seed, meta=grid.meta)
    except GeartrainError:
        return None
    if record.interrupted:
        raise KeyboardInterrupt
    mean = mean_step(split(record))
    return mean.compute if mean else None


def _why_again(folder: RunFolder) -> tuple[str, ...]:
    """A note where a run had come to its end, but its record was changed since."""
    if (folder.path / RUN).exists():
        try:
            read_sealed(folder.path / RUN, "record of a run")
        except ConfigurationError as problem:
            return (f"{problem}; it runs again",)
    return ()


@dataclass(frozen=True)
class _Ran:
    """What came of running a cell.

    Attributes:
        record: as much of it as there is.
        error: what went wrong, or who stopped it.
        interrupted: it was the user.
        notes: as in `Result`.
    """

    record: RunRecord | None
    error: str | None = None
    interrupted: bool = False
    notes: tuple[str, ...] = ()


def _run(grid: Grid, cell: Cell, folder: RunFolder | None) -> _Ran:
    checkpoints, notes = _checkpoints(grid, cell, folder)
    saved = read_info(checkpoints.resume) if checkpoints and checkpoints.resume else None
    main = _training(grid, cell, checkpoints)
    record: RunRecord | None
    try:
        engine = grid.engine(cell.cluster)
        record = engine.run(
            main, cell.cluster, workers=cell.ranks, services=cell.services, seed=grid.seed, meta=grid.meta
        )
        error, interrupted = record.interrupted, record.interrupted is not None
    except RunError as problem:
        record = problem.record if isinstance(problem.record, RunRecord) else None
        error, interrupted = str(problem), False
    if record:
        record, missing = whole_record(record, saved)
        notes += missing
        notes += () if cell.cluster.events else tuple(map(str, record.restarts))  # planned ones are in the report
    return _Ran(record, error, interrupted, notes)


def _training(grid: Grid, cell: Cell, checkpoints: Checkpoints | None) -> Training:
    place = grid.place(cell)
    return Training(
        strategy=cell.strategy.planned(grid.workload, place, grid.batch_of(cell.ranks)),
        task=grid.task,
        steps=grid.steps,
        batch=grid.batch_of(cell.ranks),
        seed=grid.seed,
        checkpoints=checkpoints,
        targets=grid.targets,
        speeds=place.speeds,
    )


def _checkpoints(grid: Grid, cell: Cell, folder: RunFolder | None) -> tuple[Checkpoints | None, tuple[str, ...]]:
    """Where the cell saves and goes on from; and what is wrong with checkpoints that it passes over."""
    if folder is None or not grid.checkpoint_every:
        return None, ()
    path = folder.path / CHECKPOINTS
    resume, problems = _last(grid, cell, path) if grid.resume else (None, ())
    instead = f"it resumes from {resume.name}" if resume else "it restarts, as there is none before"
    notes = tuple(f"{problem}; {instead}" for problem in problems)
    return Checkpoints(folder=path, every=grid.checkpoint_every, resume=resume), notes


def _last(grid: Grid, cell: Cell, own: Path) -> tuple[Path | None, tuple[str, ...]]:
    """The checkpoint that a run goes on from, and what is wrong with later ones.

    Its own or, if it has none yet, the last one of fewer or more workers.
    """
    found, problems = last_sound(own)
    if found or problems:
        return found, tuple(problems)
    assert grid.out is not None, "a grid that continues has a folder"
    folders = [grid.out / replace(cell, ranks=ranks).folder / CHECKPOINTS for ranks in grid.resized_from]
    others = [last_sound(folder) for folder in folders]
    best = max((path for path, _ in others if path), key=lambda path: path.name, default=None)
    return best, tuple(problem for _, several in others for problem in several)


def _result(grid: Grid, cell: Cell, ran: _Ran, parts: Split, form: Cost | None) -> Result:
    finished, record, warm_up = list(parts.finished()), ran.record, grid.warm_up(cell.strategy)
    mean = mean_step(parts, warm_up)
    return Result(
        cell=cell,
        engine=grid.engine_name,
        steps=len(finished),
        lost=record.lost if record else {},
        mean=mean,
        final_loss=_loss(parts, finished[-1]) if finished else None,
        metrics=_told(record, "metric") or {},
        time_to_target=_told(record, "time_to_target"),
        evaluations=_told(record, "evaluations") or (),
        closed_form=form,
        closed_form_time=_closed_form_time(form, mean, grid.roofline(cell.cluster)),
        busiest=busiest(record, parts, warm_up) if record else 0.0,
        error=ran.error,
        interrupted=ran.interrupted,
        notes=ran.notes,
    )


def closed_form(grid: Grid, cell: Cell) -> Cost | None:
    """The strategy's own account of a step of a cell; None where it has none, or the shape of a step is not known."""
    if grid.workload is None or not cell.strategy.has_closed_form:
        return None
    place = grid.place(cell)
    given = (grid.workload, place, grid.batch_of(cell.ranks), contention(ROOFLINE, place))
    return cell.strategy.planned(*given).cost(*given)


def _closed_form_time(form: Cost | None, mean: MeanStep | None, roofline: bool) -> float | None:
    """A closed form knows what is sent and when; what computing takes on a host it cannot know."""
    if form is None or roofline:
        return form.step_time if form else None
    return mean.compute + form.step_time - form.compute - form.codec if mean else None


def _loss(parts: Split, step: int) -> float | None:
    """Mean loss of a step's global batch: the workers' means, weighted by their samples."""
    total, samples = 0.0, 0
    for rank in parts.ranks:
        for one in rank.steps:
            if one.step == step and one.values.get("loss") is not None:
                total += one.values["loss"] * one.values.get("samples", 1)
                samples += one.values.get("samples", 1)
    return total / samples if samples and math.isfinite(total) else None


def _told(record: RunRecord | None, key: str) -> Any:
    """What the first worker that is there, which evaluates, has handed back under a key."""
    first = next((result for result in record.results if isinstance(result, dict)), None) if record else None
    return first.get(key) if first is not None else None
