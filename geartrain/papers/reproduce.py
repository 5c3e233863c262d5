"""Implements `geartrain.reproduce`, which measures the accuracy of predictions."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, OutputError, UnknownNameError
from geartrain.common.options import Option
from geartrain.common.output_files import output_folder, write_files_into_folder
from geartrain.common.usercode.trust_policy import allow_code_from_data_files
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
from geartrain.papers.validation.report_section import ValidationSection, section_items, validation_json
from geartrain.papers.validation.simulator_accuracy import (
    accuracy_report_section,
    engine_unavailable_section,
    run_cases,
)
from geartrain.perf.trace.run_files import pretty_json
from geartrain.planning.run_tables.columns import read_run_table
from geartrain.planning.run_tables.predictions import predict_rows
from geartrain.planning.run_tables.scores import rows_with_reliable_measurements
from geartrain.report.progress import ProgressOption, make_progress
from geartrain.report.result import DisplayItem, Paragraph, Result, render_result_page

NETWORK_SECTION = "network"
PUBLISHED_RESULTS_SECTION = "published"
ENGINES = ("emulated", "real")
REPORT_SECTIONS = (NETWORK_SECTION, PUBLISHED_RESULTS_SECTION, *ENGINES)
RESULT_FILE = "validation.json"


@dataclass(frozen=True, repr=False, kw_only=True)
class Reproduction(Result):
    """How closely predictions and simulations match measured and published results.

    Attributes:
        sections: The table of each part that was checked, by name.
        quick: Whether only a small part of the checks ran.
        interrupted: Whether Ctrl-C ended the checks early.
        write_error: Why the results could not be written to `out`, if they could not.
    """

    sections: Mapping[str, ValidationSection]
    quick: bool
    interrupted: bool = False
    write_error: OutputError | None = None

    @property
    def checked(self) -> bool:
        """Whether any section has results. One has none if, for example, its engine cannot run here."""
        return any(section.rows for section in self.sections.values())

    @property
    def missed(self) -> int:
        """The number of missed accuracy targets, without those that a study's file explains."""
        return sum(section.missed for section in self.sections.values())

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the verdict, then each section. `details` replaces summaries by their tables."""
        ending = " (interrupted)." if self.interrupted else "."
        yield Paragraph(self._verdict() + ending, "bold")
        for section in self.sections.values():
            yield Paragraph("")
            yield from section_items(section, details)
        if self.write_error is not None:
            yield Paragraph("the results above were not kept", "red")

    def _verdict(self) -> str:
        known = sum(section.known_misses for section in self.sections.values())
        if known:
            return f"{self.missed + known} accuracy target(s) missed: {self.missed} new, {known} known"
        if self.missed:
            return f"{self.missed} accuracy target(s) missed"
        if self.checked:
            return "All checked accuracy targets are met"
        return "No results"

    def records(self) -> list[dict[str, Any]]:
        """Return one dictionary per table row, with the name of its section."""
        records = []
        for name, section in self.sections.items():
            for row in section.rows:
                records.append({"section": name, **dict(zip(section.columns, row, strict=True))})
        return records

    def as_json(self) -> dict[str, Any]:
        """Return what `geartrain reproduce --json` prints."""
        return validation_json(self.sections, quick=self.quick)

    def files(self) -> Mapping[str, bytes]:
        return {RESULT_FILE: pretty_json(self.as_json())}

    def to_html(self) -> str:
        return render_result_page("Accuracy of the predictions", self.display_items(details=True))


def reproduce(
    *,
    quick: bool = False,
    only: str | None = None,
    files: str | Path | None = None,
    runs: str | Path | None = None,
    out: str | Path | None = None,
    resume: bool = False,
    overwrite: bool = False,
    trust: bool = False,
    progress: ProgressOption = None,
) -> Reproduction:
    """Measure how accurate predictions are: against emulated runs, real runs and published results.

    Args:
        quick: Run a small part of the checks, in about two minutes.
        only: Sections ("network", "published", "emulated", "real") or papers with figures ("hw-scaling"), separated
            by commas. Default: all sections.
        files: Folder with the grid and the published figures. Default: those that come with geartrain.
        runs: A CSV table of measured GPU runs to score predictions against, instead of the sections.
        out: Folder for `validation.json` and the files of every run.
        resume: Keep the finished runs in `out`.
        overwrite: Replace earlier results in `out`.
        trust: Allow the files in `files` to run the Python code that they name.
        progress: See `geartrain.compare`.

    Raises:
        ConfigurationError: If the options are invalid.

    Example:
        >>> reproduce(only="network", quick=True).missed  # doctest: +SKIP
        0
    """
    if runs and (quick or only or files or resume):
        others = [Option(name) for name in ("quick", "only", "files", "resume")]
        raise ConfigurationError("{} scores only that table; leave out {}, {}, {} and {}", Option("runs"), *others)
    if resume and out is None:
        raise ConfigurationError("{} needs the folder to continue in; give {}", Option("resume", True), Option("out"))
    folder = None if out is None else Path(out)
    names = (RESULT_FILE, CASE_RESULTS_DIR, RUNS_DIR)
    with allow_code_from_data_files(trust), output_folder(folder, names, resume=resume, overwrite=overwrite):
        if runs:
            result = _score_measured_runs(Path(runs), progress)
        else:
            result = _check_sections(only, Path(files or STUDIES_DIR), quick, folder, resume, progress)
        if folder is not None:
            try:
                write_files_into_folder(folder, result.files())
            except OutputError as error:  # the results may have taken hours, so they are still returned
                result = replace(result, write_error=error)
    return result


def has_results(folder: Path) -> bool:
    """Return whether `folder` holds results of `reproduce` that can be resumed."""
    return (folder / RESULT_FILE).exists() or (folder / CASE_RESULTS_DIR).exists()


def _check_sections(
    only: str | None, files: Path, quick: bool, out: Path | None, resume: bool, progress: ProgressOption
) -> Reproduction:
    """Run the selected sections, fastest first."""
    names, papers = parse_selection(only)
    engines = [engine for engine in ENGINES if engine in names]
    # Read first, so that an invalid file is reported before the slow sections run.
    grids = load_validation_config(files / VALIDATION_CONFIG_FILE) if engines else None
    sections: dict[str, ValidationSection] = {}
    if PUBLISHED_RESULTS_SECTION in names:
        with make_progress(progress, 1) as reporter:
            reporter.start("predicting published results")
            sections[PUBLISHED_RESULTS_SECTION] = _check_published_results(files, papers, _selects_all_papers(only))
            reporter.done("")
    if NETWORK_SECTION in names:
        sections[NETWORK_SECTION] = check_network(quick)
    for engine in engines:
        assert grids is not None
        cases = list_cases(grids, engine, quick)
        unavailable = engine_unavailable_section(engine)
        if unavailable is not None:
            sections[engine] = unavailable
            continue
        with make_progress(progress, len(cases)) as reporter:
            completed = run_cases(cases, out, resume, reporter)
        sections[engine] = accuracy_report_section(engine, grids, completed.outcomes)
        if completed.interrupted:
            return Reproduction(sections=sections, quick=quick, interrupted=True)
    return Reproduction(sections=sections, quick=quick)


def _score_measured_runs(path: Path, progress: ProgressOption) -> Reproduction:
    rows = rows_with_reliable_measurements(read_run_table(path))
    with make_progress(progress, len(rows)) as reporter:
        sections = build_accuracy_tables(rows, predict_rows(rows, reporter))
    return Reproduction(sections=sections, quick=False)


def parse_selection(only: str | None) -> tuple[Sequence[str], Sequence[str]]:
    """Parse `only` into the validation suites to run and the papers whose results to compare against.

    An empty list of papers stands for all papers.
    """
    if only is None:
        return REPORT_SECTIONS, ()
    names = [name.strip() for name in only.split(",")]
    if not all(names):
        raise ConfigurationError(
            "{} has an empty name; write it like {}", Option("only", only), Option("only", "network,ps-p2p-ring")
        )
    papers = tuple(name for name in names if name not in REPORT_SECTIONS)
    sections = tuple(
        name for name in REPORT_SECTIONS if name in names or (name == PUBLISHED_RESULTS_SECTION and papers)
    )
    return sections, papers


def _selects_all_papers(only: str | None) -> bool:
    """Return whether `only` contains "published", which checks predictions against every paper's results."""
    return only is not None and PUBLISHED_RESULTS_SECTION in (name.strip() for name in only.split(","))


def _check_published_results(files: Path, papers: Sequence[str], all_papers: bool) -> ValidationSection:
    try:
        return check_published_results(files, papers, all_papers)
    except UnknownNameError as error:
        raise UnknownNameError(
            "section, or paper with figures,", error.given, [*REPORT_SECTIONS, *error.known]
        ) from error
