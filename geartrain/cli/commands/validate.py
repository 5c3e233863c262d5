"""`geartrain validate`: how far predictions can be believed, section by section."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from geartrain.analysis.validation.cells import CELLS
from geartrain.analysis.validation.grid import FOLDER, GRID_FILE, cases, load_grids
from geartrain.analysis.validation.network import check_network
from geartrain.analysis.validation.published import check_published
from geartrain.analysis.validation.runs import not_possible, run_cases, runs_section
from geartrain.analysis.validation.section import Section
from geartrain.analysis.validation.table import print_section, validation_json
from geartrain.cli.output import kept, print_json, results, tell, told, writing_to
from geartrain.common.errors import ConfigurationError, UnknownName
from geartrain.common.write import write_together
from geartrain.perf.trace.files import readable

NETWORK, PUBLISHED = "network", "published"
ENGINES = ("emulated", "real")
SECTIONS = (NETWORK, PUBLISHED, *ENGINES)
RESULT = "validation.json"


@dataclass(frozen=True, kw_only=True)
class Asked:
    """What stood on the command line."""

    quick: bool
    only: str | None
    files: Path | None
    out: Path | None
    resume: Path | None


def validate(asked: Asked, as_json: bool) -> int:
    """Check what was asked for, print it, keep it.

    0: all reached, 1: something missed, 2: nothing could be checked, 130 after Ctrl-C.
    """
    if asked.out and asked.resume and asked.out.resolve() != asked.resume.resolve():
        raise ConfigurationError(
            f"--out {asked.out} and --resume {asked.resume} are two folders; give --resume alone to continue there"
        )
    if asked.resume and not any((asked.resume / name).exists() for name in (RESULT, CELLS)):
        raise ConfigurationError(f"there is no validation to resume in {str(asked.resume)!r}; begin one with --out")
    out = asked.resume or asked.out
    with writing_to(out):
        return _validate(asked, out, as_json)


def _validate(asked: Asked, out: Path | None, as_json: bool) -> int:
    sections, interrupted = _check(asked, out, _Show(as_json))
    if as_json:
        print_json(validation_json(sections, quick=asked.quick))
    complete = True
    if out is not None:
        content = readable(validation_json(sections, quick=asked.quick))
        complete = kept(lambda: write_together({out / RESULT: content}))
        tell(f"results: {out / RESULT}" if complete else "the results above were not kept")
    if interrupted:
        return 130
    if not any(section.rows for section in sections.values()):
        tell("nothing was checked")
        return 2
    missed = sum(section.missed for section in sections.values())
    known = sum(section.known for section in sections.values())
    tell(f"missed: {missed} new, {known} known" if known else f"missed: {missed}")
    return 1 if missed or not complete else 0


@dataclass(frozen=True)
class _Show:
    """Prints sections as they come, unless JSON shall stand alone on standard output."""

    as_json: bool

    def __call__(self, section: Section) -> Section:
        if not self.as_json:
            print_section(results(), section)
        return section


def _check(asked: Asked, out: Path | None, show: _Show) -> tuple[dict[str, Section], bool]:
    """The sections by name, what takes seconds first; and whether the user stopped it."""
    names, papers = chosen(asked.only)
    files = asked.files or FOLDER
    file = load_grids(files / GRID_FILE) if set(names) & set(ENGINES) else None
    sections: dict[str, Section] = {}
    if PUBLISHED in names:
        sections[PUBLISHED] = _published(files, papers, _whole(asked.only), show)
    if NETWORK in names:
        sections[NETWORK] = show(check_network(asked.quick))
    for engine in ENGINES:
        if file is None or engine not in names:
            continue
        found = cases(file, engine, asked.quick)
        section = not_possible(engine)
        interrupted = False
        if section is None:
            with told(len(found)) as progress:
                runs = run_cases(found, out, asked.resume is not None, progress)
            section, interrupted = runs_section(engine, file, runs.outcomes), runs.interrupted
        sections[engine] = show(section)
        if interrupted:
            return sections, True
    return sections, False


def chosen(only: str | None) -> tuple[Sequence[str], Sequence[str]]:
    """The sections to go through, and the papers of which figures are checked (none: all)."""
    if only is None:
        return SECTIONS, ()
    names = [name.strip() for name in only.split(",")]
    if not all(names):
        raise ConfigurationError(f"--only {only!r} has an empty name; write it like --only network,ps-p2p-ring")
    papers = tuple(name for name in names if name not in SECTIONS)
    sections = tuple(name for name in SECTIONS if name in names or (name == PUBLISHED and papers))
    return sections, papers


def _whole(only: str | None) -> bool:
    """Whether all papers were asked for by the section's name, whatever papers stand beside it."""
    return only is not None and PUBLISHED in (name.strip() for name in only.split(","))


def _published(files: Path, papers: Sequence[str], whole: bool, show: _Show) -> Section:
    try:
        return show(check_published(files, papers, whole))
    except UnknownName as error:
        raise UnknownName("section, or paper with figures,", error.given, [*SECTIONS, *error.known]) from error
