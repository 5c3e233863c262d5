"""Runs what the leaderboard lacks, and regenerates the pages: `python -m tests.leaderboard_records [METHOD ...]`.

For one cell, add `--jobs CNN --networks straggler`, and `--repeat` if it is already there.

It saves each training and each cell, so it can be stopped at any time. `python -m tests.paper_records --text-only` then
rebuilds the pages. It uses all cores, or `OMP_NUM_THREADS`. Several copies with one core each waste the least CPU time.
"""

import argparse
import itertools
import logging
import sys
import time
import traceback
from contextlib import suppress
from pathlib import Path

from filelock import FileLock, Timeout

from geartrain.papers.shared.leaderboard.board import Leaderboard
from geartrain.papers.shared.leaderboard.jobs import JOBS, TRAINED_JOBS, Job, NamedNetwork
from geartrain.papers.shared.leaderboard.method import RankedMethod
from geartrain.papers.shared.leaderboard.record import record_location
from geartrain.papers.shared.leaderboard.speedups import cell_text
from geartrain.papers.shared.leaderboard.update import update_cell
from geartrain.papers.shared.saved_runs import saved_runs_folder
from geartrain.papers.standings import recorded_leaderboard
from geartrain.strategies import parse
from tests.paper_records import LOCKS, write_pages


def priority(board: Leaderboard, method: RankedMethod, job: Job, network: NamedNetwork) -> tuple[int, int, bool]:
    """Return the key that sorts the cheapest and most valuable cells first."""
    cell = board.measurement(method, job, network)
    effect = parse(method.variants()[0]).effect if job in TRAINED_JOBS else None
    if not method.is_tuned:
        stage = 0
    elif effect == "exact":  # the baselines, whose trainings also guide the tuning of all others
        stage = 1
    elif not cell.has_run:
        stage = 2
    else:  # Checking a prediction means repeating it.
        stage = 3
    return stage, JOBS.index(job), effect == "asynchronous"  # Those cannot share trainings among networks.


def main() -> None:
    board = recorded_leaderboard()
    jobs = {job.name: job for job in JOBS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("methods", nargs="*", metavar="METHOD", help="default: all")
    parser.add_argument("--jobs", nargs="+", choices=jobs, default=list(jobs))
    networks = list(dict.fromkeys(network.name for job in JOBS for network in job.networks))
    parser.add_argument("--networks", nargs="+", choices=networks, default=networks)
    parser.add_argument("--repeat", action="store_true", help="also measure the cells that are current")
    parser.add_argument("--runs", type=Path, default=saved_runs_folder(), help="where to keep trained runs")
    args = parser.parse_args()
    names = {method.name for method in (*board.trained, *board.predicted)}
    if unknown := set(args.methods) - names:
        parser.error(f"no such method: {', '.join(sorted(unknown))}; choose from {', '.join(sorted(names))}")

    logging.basicConfig(format="%(message)s")
    logging.getLogger("geartrain.papers").setLevel(logging.INFO)
    LOCKS.mkdir(parents=True, exist_ok=True)
    cells = []
    for name in args.jobs:
        job = jobs[name]
        methods = [method for method in board.methods(job) if method.name in (args.methods or names)]
        cells += itertools.product(methods, [job], [each for each in job.networks if each.name in args.networks])
    if not cells:
        parser.error("the leaderboard has no such cell; check the method's kinds of model and the job's networks")
    cells.sort(key=lambda cell: priority(board, *cell))

    failed = []
    for method, job, network in cells:
        path, _ = record_location(method, job)
        label = f"{method.name} on {job.name}, {network.name}"
        with suppress(Timeout), FileLock(LOCKS / f"leaderboard-{path.stem}.lock", blocking=False):
            print(time.strftime("%H:%M:%S"), label, flush=True)
            try:
                update_cell(method, job, network, args.runs, repeat=args.repeat)
                recorded_leaderboard.cache_clear()
                print("speedup:", cell_text(recorded_leaderboard().cell(method, job, network)), flush=True)
            except Exception:
                traceback.print_exc()
                failed.append(label)
    write_pages()
    if failed:
        sys.exit(f"These failed: {'; '.join(failed)}")


if __name__ == "__main__":
    main()
