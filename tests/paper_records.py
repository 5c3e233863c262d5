"""Regenerates the papers' records that are out of date, and their pages: `python -m tests.paper_records [NAME ...]`.

Run it again after an interruption. Training uses all cores, or `OMP_NUM_THREADS`, and several copies can run at once.
"""

import argparse
import sys
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path

from filelock import FileLock, Timeout
from pydantic import TypeAdapter
from rich.console import Console

from geartrain.common.output_files import write_files_atomically
from geartrain.core.trace.run_files import pretty_json
from geartrain.papers.catalog import (
    find_paper,
    record_path,
    recorded_fingerprint,
    recorded_result,
    run_experiment,
)
from geartrain.papers.readme import paper_names, read_readme
from geartrain.papers.result import Reproduction
from geartrain.papers.shared.fingerprint import changed_values
from geartrain.papers.shared.lab import Lab
from geartrain.papers.shared.saved_runs import saved_runs_folder
from geartrain.simulator.progress_display import LineProgress
from geartrain.simulator.simulated.compute_pool import default_num_cores
from tests import paper_docs, strategy_docs
from tests.docs.pages import PAGES
from tests.paper_fingerprints import run_short_form

ROOT = Path(__file__).parents[1]
LOCKS = ROOT / "build" / "papers"


def encode(result: Reproduction, fingerprint: Mapping[str, float]) -> bytes:
    """Return the record, which leaves out the README's text, and the means and intervals."""
    record = TypeAdapter(Reproduction).dump_python(
        result, mode="json", exclude={"name", "paper"}, exclude_defaults=True
    )
    record["fingerprint"] = fingerprint
    return pretty_json(record)


def expected_cost(name: str) -> tuple[bool, int]:
    """Return whether the paper trains, and for how many methods its last record searched the learning rate."""
    num_tuned = len(recorded_result(name).lr_scales) if record_path(name).is_file() else 0
    return read_readme(name).paper.trained is not None, num_tuned


def last_written(name: str) -> int | None:
    return record_path(name).stat().st_mtime_ns if record_path(name).is_file() else None


def regenerate(name: str, runs: Path, *, force: bool, keep_rates: bool) -> None:
    """Run the paper's experiment and save its record, unless that is current and `force` is False."""
    _, fingerprint = run_short_form(name)
    recorded = recorded_fingerprint(name)
    if recorded is not None and not force and not changed_values(recorded, fingerprint):
        print(f"{name} is current", flush=True)
        return
    print(f"regenerating {name}", flush=True)
    progress = LineProgress(0, Console(stderr=True, highlight=False))  # Forks cannot share a progress bar.
    lr_scales = recorded_result(name).lr_scales if keep_rates and recorded is not None else None
    lab = Lab("default", progress, lr_scales=lr_scales, folder=runs, processes=default_num_cores())
    result = run_experiment(name, lab)
    write_files_atomically({record_path(name): encode(result, fingerprint)})
    print(result.details(), flush=True)


def regenerate_all(names: Sequence[str], runs: Path, *, force: bool, keep_rates: bool = False) -> list[str]:
    """Regenerate the records that no other process takes, the cheapest first. Return the papers that failed."""
    written_at_start = {name: last_written(name) for name in names}
    failed = []
    for name in sorted(names, key=expected_cost):
        lock = FileLock(LOCKS / f"{name}.lock")
        try:
            lock.acquire(blocking=False)
        except Timeout:
            print(f"another process has {name}", flush=True)
            continue
        try:
            regenerate(name, runs, force=force and last_written(name) == written_at_start[name], keep_rates=keep_rates)
        except Exception:
            traceback.print_exc()
            failed.append(name)
        finally:
            lock.release()
    return failed


def write_pages() -> None:
    with FileLock(LOCKS / "pages.lock"):  # so that the process that ends last has read all records
        for page, text in (paper_docs.generate_pages() | strategy_docs.regenerate_pages(PAGES)).items():
            (ROOT / "docs" / page).write_text(text, encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="regenerate only these, even if they are current")
    parser.add_argument(
        "--text-only", action="store_true", help="only regenerate the pages, as after a change to a README"
    )
    parser.add_argument(
        "--keep-rates", action="store_true", help="train at the recorded learning rates, instead of searching them"
    )
    parser.add_argument("--runs", type=Path, default=saved_runs_folder(), help="where to keep trained runs")
    args = parser.parse_args()
    names = [find_paper(name) for name in args.names]
    LOCKS.mkdir(parents=True, exist_ok=True)
    failed = []
    if not args.text_only:
        failed = regenerate_all(names or paper_names(), args.runs, force=bool(names), keep_rates=args.keep_rates)
    write_pages()
    if failed:
        sys.exit(f"These failed, and keep their old records: {' '.join(failed)}")


if __name__ == "__main__":
    main()
