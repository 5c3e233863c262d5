"""Implements `geartrain validate`, which measures the accuracy of predictions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from geartrain.analysis.validation.case_runner import CELLS_DIR, RUNS_DIR
from geartrain.analysis.validation.grid import GRID_FILE, STUDIES_DIR, list_cases, load_grids
from geartrain.analysis.validation.network import check_network
from geartrain.analysis.validation.published import check_published
from geartrain.analysis.validation.runs import run_cases, runs_section, unavailable_section
from geartrain.analysis.validation.section import ValidationSection, print_section, validation_json
from geartrain.cli.output import (
    print_json,
    print_notes,
    stderr_progress,
    stdout_console,
    try_write,
)
from geartrain.cli.resume import resolve_run_folder
from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.write import output_folder, write_files_atomically
from geartrain.perf.trace.files import pretty_json

NETWORK, PUBLISHED = "network", "published"
ENGINES = ("emulated", "real")
SECTIONS = (NETWORK, PUBLISHED, *ENGINES)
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


def validate(options: ValidateOptions, as_json: bool) -> int:
    """Run, print and optionally save the selected validations.

    Returns:
        The exit code: 0 if all targets are met, 1 if one is missed, 2 if nothing could be checked, 130 after Ctrl-C.
    """
    out = resolve_run_folder(options.out, options.resume)
    if out and not options.out and not any((out / name).exists() for name in (RESULT_FILE, CELLS_DIR)):
        raise ConfigurationError(f"there is no validation to resume in {str(options.resume)!r}; begin one with --out")
    names = (RESULT_FILE, CELLS_DIR, RUNS_DIR)
    with output_folder(out, names, resume=options.resume is not None, overwrite=options.overwrite):
        return _validate(options, out, as_json)


def _validate(options: ValidateOptions, out: Path | None, as_json: bool) -> int:
    sections, interrupted = _run_sections(options, out, _SectionPrinter(as_json))
    if as_json:
        print_json(validation_json(sections, quick=options.quick))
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
    missed = sum(section.missed for section in sections.values())
    known_misses = sum(section.known_misses for section in sections.values())
    print_notes(f"missed: {missed} new, {known_misses} known" if known_misses else f"missed: {missed}")
    return 1 if missed or not write_ok else 0


@dataclass(frozen=True)
class _SectionPrinter:
    """Prints each section as it finishes, unless stdout is reserved for JSON."""

    as_json: bool

    def __call__(self, section: ValidationSection) -> ValidationSection:
        if not self.as_json:
            print_section(stdout_console(), section)
        return section


def _run_sections(
    options: ValidateOptions, out: Path | None, show: _SectionPrinter
) -> tuple[dict[str, ValidationSection], bool]:
    """Run the selected sections, fastest first. Return them by name, and whether the user interrupted."""
    names, papers = parse_only_flag(options.only)
    files = options.files or STUDIES_DIR
    grids = load_grids(files / GRID_FILE) if set(names) & set(ENGINES) else None
    sections: dict[str, ValidationSection] = {}
    if PUBLISHED in names:
        sections[PUBLISHED] = _run_published_section(files, papers, _selects_all_papers(options.only), show)
    if NETWORK in names:
        sections[NETWORK] = show(check_network(options.quick))
    for engine in ENGINES:
        if grids is None or engine not in names:
            continue
        engine_cases = list_cases(grids, engine, options.quick)
        section = unavailable_section(engine)
        interrupted = False
        if section is None:
            with stderr_progress(len(engine_cases)) as progress:
                runs = run_cases(engine_cases, out, options.resume is not None, progress)
            section, interrupted = runs_section(engine, grids, runs.outcomes), runs.interrupted
        sections[engine] = show(section)
        if interrupted:
            return sections, True
    return sections, False


def parse_only_flag(only: str | None) -> tuple[Sequence[str], Sequence[str]]:
    """Return the sections and papers that `--only` selects. No papers means all of them."""
    if only is None:
        return SECTIONS, ()
    names = [name.strip() for name in only.split(",")]
    if not all(names):
        raise ConfigurationError(f"--only {only!r} has an empty name; write it like --only network,ps-p2p-ring")
    papers = tuple(name for name in names if name not in SECTIONS)
    sections = tuple(name for name in SECTIONS if name in names or (name == PUBLISHED and papers))
    return sections, papers


def _selects_all_papers(only: str | None) -> bool:
    """Return whether `--only` names the "published" section, which selects every paper."""
    return only is not None and PUBLISHED in (name.strip() for name in only.split(","))


def _run_published_section(
    files: Path, papers: Sequence[str], all_papers: bool, show: _SectionPrinter
) -> ValidationSection:
    try:
        return show(check_published(files, papers, all_papers))
    except UnknownNameError as error:
        raise UnknownNameError("section, or paper with figures,", error.given, [*SECTIONS, *error.known]) from error
