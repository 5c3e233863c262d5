"""Finds the leaderboard's cells that are missing or out of date, and measures them."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path

from geartrain.common.errors import ConfigurationError
from geartrain.papers.shared.fingerprint import changed_values
from geartrain.papers.shared.leaderboard.jobs import SEEDS, Job, NamedNetwork, PredictedJob, TrainedJob
from geartrain.papers.shared.leaderboard.method import TRAINED_METHODS, RankedMethod
from geartrain.papers.shared.leaderboard.predictions import fastest_variant, full_size_job
from geartrain.papers.shared.leaderboard.record import Measurement, Row, load_row, save_row
from geartrain.papers.shared.leaderboard.runs import job_fingerprint, method_fingerprint
from geartrain.papers.shared.leaderboard.training import CellTrainer
from geartrain.simulator.prediction.estimate import predict_one
from geartrain.simulator.simulated.compute_pool import default_num_cores


def row_fingerprint(method: RankedMethod, job: Job) -> dict[str, float]:
    """Return a digest of a row's definition and, for a trained job, the behavior of its method and its task."""
    networks = [network.definition for network in job.networks]
    digest = hashlib.sha256(repr((method, job, networks, SEEDS)).encode()).hexdigest()[:16]
    definition = {f"definition {digest}": 1.0}
    if isinstance(job, PredictedJob):
        return definition
    return definition | job_fingerprint(job) | method_fingerprint(method, job)


def what_changed(method: RankedMethod, job: Job, network: NamedNetwork) -> list[str]:
    """Return why a cell is missing or out of date, or nothing if it is current. A prediction is simply repeated."""
    row = load_row(method, job)
    recorded = row.cells.get(network.name, Measurement())
    if not recorded.has_run:
        return ["it has not run"]
    changes = changed_values(row.fingerprint, row_fingerprint(method, job))
    if changes or isinstance(job, TrainedJob):
        return changes
    full_size = full_size_job(method, job, network)
    if recorded.failure:
        return [] if fastest_variant(method, full_size).failure else ["it can run now"]
    try:
        prediction = predict_one(full_size.spec(recorded.strategy))
    except ConfigurationError as error:
        return [str(error)]
    if not prediction.fits:
        return ["it no longer fits in memory"]
    return changed_values({"predicted seconds": recorded.mean}, {"predicted seconds": prediction.step_time})


def update_cell(method: RankedMethod, job: Job, network: NamedNetwork, folder: Path, *, repeat: bool = False) -> None:
    """Measure and save a cell, unless it is current and `repeat` is False. `folder` keeps finished trainings."""
    if not repeat and not what_changed(method, job, network):
        return
    row = load_row(method, job)
    cells = dict(row.cells)
    fingerprint = row_fingerprint(method, job)
    if changed_values(row.fingerprint, fingerprint):
        # The other cells are out of date too, and must not be saved under the new fingerprint.
        for name, cell in row.cells.items():
            cells[name] = Measurement(strategy=cell.strategy, batch=cell.batch, lr_scale=cell.lr_scale)

    if isinstance(job, PredictedJob):
        cells[network.name] = fastest_variant(method, full_size_job(method, job, network))
    else:
        trainer = CellTrainer(method, job, network, folder, _recorded_exact_steps(job), default_num_cores())
        # Tuning starts from this cell's earlier setting, from that of the next network, or from the last one tuned.
        later = [cells[each.name] for each in job.networks[job.networks.index(network) :] if each.name in cells]
        similar = next(iter([*later, *reversed(cells.values())]), Measurement())
        cells[network.name] = trainer.measure(similar)
    save_row(method, job, Row(fingerprint=fingerprint, cells=cells))


def _recorded_exact_steps(job: TrainedJob) -> dict[tuple[int, float], Sequence[float]]:
    steps = {}
    for method in TRAINED_METHODS:
        row = load_row(method, job)
        cells = [cell for cell in row.cells.values() if cell.exact_steps]
        if cells and not changed_values(row.fingerprint, row_fingerprint(method, job)):
            steps.update({(cell.batch, cell.lr_scale): cell.exact_steps for cell in cells})
    return steps
