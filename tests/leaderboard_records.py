"""Runs what the leaderboard lacks, and regenerates the pages: `python -m tests.leaderboard_records [METHOD ...]`.

All of it takes many CPU hours. Run it again after an interruption, or several times at once to use more cores.
"""

import argparse
import sys
import traceback
from contextlib import suppress
from pathlib import Path

from filelock import FileLock, Timeout

from geartrain.papers.shared.leaderboard.jobs import JOBS, Job, PredictedJob
from geartrain.papers.shared.leaderboard.method import RankedMethod
from geartrain.papers.shared.leaderboard.update import empty_record, run_job, save_job, what_changed
from geartrain.papers.shared.saved_runs import saved_runs_folder
from geartrain.papers.standings import leaderboard_methods
from geartrain.simulator.progress_display import make_progress
from tests.paper_records import LOCKS, write_pages


def work_list(method_names: list[str], job_names: list[str]) -> list[tuple[RankedMethod, Job]]:
    """Return the pairs to run, the cheapest first: predictions, then exact methods, then the others."""
    pairs = []
    for job in JOBS:
        for method in leaderboard_methods():
            is_chosen = job.name in job_names and (not method_names or method.name in method_names)
            if is_chosen and (empty_record(method).is_exact or not isinstance(job, PredictedJob)):
                pairs.append((method, job))
    return sorted(pairs, key=lambda pair: (not isinstance(pair[1], PredictedJob), not empty_record(pair[0]).is_exact))


def update(method: RankedMethod, job: Job, runs: Path) -> None:
    changes = what_changed(method, job)
    if not changes:
        return
    print(f"{method.name} on {job.name}: {changes[0]}", flush=True)
    with make_progress(True, 0) as progress:
        save_job(method, job, run_job(method, job, runs, progress))


def main() -> None:
    names = [job.name for job in JOBS]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("methods", nargs="*", metavar="METHOD", help="default: all")
    parser.add_argument("--jobs", nargs="+", choices=names, default=names)
    parser.add_argument("--runs", type=Path, default=saved_runs_folder(), help="where to keep trained runs")
    args = parser.parse_args()
    if unknown := set(args.methods) - {method.name for method in leaderboard_methods()}:
        parser.error(f"no such method: {', '.join(sorted(unknown))}")

    LOCKS.mkdir(parents=True, exist_ok=True)
    failed = []
    for method, job in work_list(args.methods, args.jobs):
        # One process at a time has a method, since its jobs share a file.
        with suppress(Timeout), FileLock(LOCKS / f"leaderboard-{method.name}.lock", blocking=False):
            try:
                update(method, job, args.runs)
            except Exception:
                traceback.print_exc()
                failed.append(f"{method.name} on {job.name}")
    write_pages()
    if failed:
        sys.exit(f"These failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
