"""Implements `geartrain validate`, which measures the accuracy of predictions."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from geartrain.cli.output import (
    print_json,
    print_notes,
    print_text,
    stderr_progress,
    stdout_console,
    try_write,
)
from geartrain.cli.resume_option import resolve_run_folder
from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.output_files import output_folder, write_files_atomically
from geartrain.papers.validation.case_config import (
    STUDIES_DIR,
    VALIDATION_CONFIG_FILE,
    list_cases,
    load_validation_config,
)
from geartrain.papers.validation.case_runner import CASE_RESULTS_DIR, RUNS_DIR
from geartrain.papers.validation.error_tables import build_accuracy_tables
from geartrain.papers.validation.network_checks import check_network
from geartrain.papers.validation.published_results import check_published_results
from geartrain.papers.validation.report_section import ValidationSection, print_section, validation_json
from geartrain.papers.validation.simulator_accuracy import (
    accuracy_report_section,
    engine_unavailable_section,
    run_cases,
)
from geartrain.perf.trace.run_files import pretty_json
from geartrain.planning.run_tables.columns import read_run_table
from geartrain.planning.run_tables.predictions import predict_rows
from geartrain.planning.run_tables.scores import rows_with_reliable_measurements

NETWORK_SECTION = "network"
PUBLISHED_RESULTS_SECTION = "published"
ENGINES = ("emulated", "real")
REPORT_SECTIONS = (NETWORK_SECTION, PUBLISHED_RESULTS_SECTION, *ENGINES)
RESULT_FILE = "validation.json"


@dataclass(frozen=True, kw_only=True)
class ValidateOptions:
    """The command-line options of `geartrain validate`."""

    quick: bool
    only: str | None
    files: Path | None
    out: Path | None
    resume: Path | None
    overwrite: bool = False
    runs: Path | None = None


def validate(options: ValidateOptions, as_json: bool, details: bool) -> int:
    """Run, print and optionally save the selected validations.

    Returns:
        The exit code: 0 if all targets are met, 1 if one is missed, 2 if nothing could be checked, 130 after Ctrl-C.
    """
    if options.runs and (options.quick or options.only or options.files or options.resume):
        raise ConfigurationError("--runs scores only that table; leave out --quick, --only, --files and --resume")
    out = resolve_run_folder(options.out, options.resume)
    if out and not options.out and not any((out / name).exists() for name in (RESULT_FILE, CASE_RESULTS_DIR)):
        raise ConfigurationError(f"there is no validation to resume in {str(options.resume)!r}; begin one with --out")
    names = (RESULT_FILE, CASE_RESULTS_DIR, RUNS_DIR)
    with output_folder(out, names, resume=options.resume is not None, overwrite=options.overwrite):
        return _validate(options, out, as_json, details)


def _validate(options: ValidateOptions, out: Path | None, as_json: bool, details: bool) -> int:
    sections, interrupted = _run_selected_validations(options, out)
    if as_json:
        print_json(validation_json(sections, quick=options.quick))
    else:
        _print_validation(sections.values(), interrupted, details)
    write_ok = True
    if out is not None:
        content = pretty_json(validation_json(sections, quick=options.quick))
        write_ok = try_write(lambda: write_files_atomically({out / RESULT_FILE: content}))
        print_notes(f"results: {out / RESULT_FILE}" if write_ok else "the results above were not kept")
    if interrupted:
        return 130
    if not any(section.rows for section in sections.values()):
        print_notes("nothing was checked")
        return 2
    return 1 if any(section.missed for section in sections.values()) or not write_ok else 0


def _print_validation(sections: Collection[ValidationSection], interrupted: bool, details: bool) -> None:
    missed = sum(section.missed for section in sections)
    known = sum(section.known_misses for section in sections)
    if missed or known:
        answer = f"{missed + known} accuracy target(s) missed" + (f": {missed} new, {known} known" if known else "")
    else:
        answer = "All checked accuracy targets are met" if any(section.rows for section in sections) else "No results"
    print_text(answer + (" (interrupted)." if interrupted else "."), "bold")
    for section in sections:
        print_section(stdout_console(), section, details)


def _run_selected_validations(options: ValidateOptions, out: Path | None) -> tuple[dict[str, ValidationSection], bool]:
    """Run the selected validations, fastest first. Return their results by name, and whether the user interrupted."""
    if options.runs:
        return _score_measured_runs(options.runs), False
    names, papers = parse_only_flag(options.only)
    files = options.files or STUDIES_DIR
    grids = load_validation_config(files / VALIDATION_CONFIG_FILE) if set(names) & set(ENGINES) else None
    sections: dict[str, ValidationSection] = {}
    if PUBLISHED_RESULTS_SECTION in names:
        print_notes("predicting published results...")
        sections[PUBLISHED_RESULTS_SECTION] = _validate_against_published_results(
            files, papers, _selects_all_papers(options.only)
        )
    if NETWORK_SECTION in names:
        sections[NETWORK_SECTION] = check_network(options.quick)
    for engine in ENGINES:
        if grids is None or engine not in names:
            continue
        engine_cases = list_cases(grids, engine, options.quick)
        section = engine_unavailable_section(engine)
        interrupted = False
        if section is None:
            with stderr_progress(len(engine_cases)) as progress:
                runs = run_cases(engine_cases, out, options.resume is not None, progress)
            section = accuracy_report_section(engine, grids, runs.outcomes)
            interrupted = runs.interrupted
        sections[engine] = section
        if interrupted:
            return sections, True
    return sections, False


def _score_measured_runs(path: Path) -> dict[str, ValidationSection]:
    rows = rows_with_reliable_measurements(read_run_table(path))
    with stderr_progress(len(rows)) as progress:
        return build_accuracy_tables(rows, predict_rows(rows, progress))


def parse_only_flag(only: str | None) -> tuple[Sequence[str], Sequence[str]]:
    """Parse `--only` into the validation suites to run and the papers whose results to compare against.

    An empty list of papers stands for all papers.
    """
    if only is None:
        return REPORT_SECTIONS, ()
    names = [name.strip() for name in only.split(",")]
    if not all(names):
        raise ConfigurationError(f"--only {only!r} has an empty name; write it like --only network,ps-p2p-ring")
    papers = tuple(name for name in names if name not in REPORT_SECTIONS)
    sections = tuple(
        name for name in REPORT_SECTIONS if name in names or (name == PUBLISHED_RESULTS_SECTION and papers)
    )
    return sections, papers


def _selects_all_papers(only: str | None) -> bool:
    """Return whether `--only` contains "published", which checks predictions against every paper's results."""
    return only is not None and PUBLISHED_RESULTS_SECTION in (name.strip() for name in only.split(","))


def _validate_against_published_results(files: Path, papers: Sequence[str], all_papers: bool) -> ValidationSection:
    try:
        return check_published_results(files, papers, all_papers)
    except UnknownNameError as error:
        raise UnknownNameError(
            "section, or paper with figures,", error.given, [*REPORT_SECTIONS, *error.known]
        ) from error
