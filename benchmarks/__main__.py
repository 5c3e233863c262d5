"""Regenerate the tables and figures that the documentation publishes. Without names, list the benchmarks."""

from __future__ import annotations

import argparse
import importlib
import sys
import traceback
from collections.abc import Sequence
from fnmatch import fnmatch
from itertools import groupby
from pathlib import Path

from benchmarks.catalog import BENCHMARKS, Benchmark
from benchmarks.common.results import ROOT, Header, format_markdown, format_row, publish


def print_catalog() -> None:
    print(f"{len(BENCHMARKS)} benchmarks, with approximate CPU minutes. * needs an idle machine.")
    for group, members in groupby(BENCHMARKS, lambda benchmark: benchmark.group):
        print(f"\n{group}")
        for benchmark in members:
            cost = f"{benchmark.minutes:g}{'*' if benchmark.timed else ' '}"
            print(f"  {benchmark.name:<24}{cost:>5} {benchmark.summary}")
            if benchmark.needs:
                print(f"{'':32}needs {benchmark.needs}")
    print("\nRun some by name, pattern ('distgnn-*') or group. `all` runs those that need\nnothing else.")


def select_benchmarks(patterns: Sequence[str]) -> list[Benchmark]:
    """Return the benchmarks that the names, patterns and groups select. Those with needs must be named exactly.

    Raises:
        LookupError: If a pattern matches nothing.
    """
    selected = []
    for pattern in patterns:
        matches = [
            benchmark
            for benchmark in BENCHMARKS
            if pattern == benchmark.name
            or (not benchmark.needs and (pattern in ("all", benchmark.group) or fnmatch(benchmark.name, pattern)))
        ]
        if not matches:
            raise LookupError(f"no benchmark matches {pattern!r}; `python -m benchmarks` lists them")
        selected += matches
    return list(dict.fromkeys(selected))


def run_benchmark(benchmark: Benchmark, quick: bool, input_path: Path | None) -> None:
    """Run a benchmark, print its rows as they arrive, and publish them unless `quick` is set."""
    arguments = (*benchmark.arguments, *([input_path.resolve()] if input_path else []))
    import torch

    torch.set_num_threads(1)
    module, _, function = benchmark.target.partition(":")
    outputs = []
    for output in getattr(importlib.import_module(f"benchmarks.{module}"), function)(*arguments, quick=quick):
        outputs.append(output)
        if isinstance(output, Header | tuple):
            print(format_row(output.titles if isinstance(output, Header) else output), flush=True)
        elif isinstance(output, str):
            print(output, flush=True)
    if quick:
        format_markdown(outputs)  # raises if a row does not match its header
        return
    for path in publish(benchmark.name, outputs):
        print(f"wrote {path.relative_to(ROOT)}")
        if path.suffix == ".md":
            print("check the text around the table, and run `GEARTRAIN_REWRITE_DOCS=1 pytest tests/test_docs.py`")


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a benchmark, a pattern, a group or `all`")
    parser.add_argument("--quick", action="store_true", help="only check that they run: tiny sizes, nothing is written")
    parser.add_argument("--input", type=Path, metavar="PATH", help="the data that the named benchmark needs")
    options = parser.parse_args(argv)
    if not options.names:
        print_catalog()
        return 0
    try:
        benchmarks = select_benchmarks(options.names)
    except LookupError as error:
        parser.error(str(error))
    for benchmark in benchmarks:
        if benchmark.takes_input and not (options.input and options.input.exists()):
            parser.error(f"{benchmark.name} needs {benchmark.needs}")
        if options.input and not benchmark.takes_input:
            parser.error(f"{benchmark.name} takes no --input")
    failed = []
    for benchmark in benchmarks:
        print(f"\n## {benchmark.name}", flush=True)
        try:
            run_benchmark(benchmark, options.quick, options.input)
        except Exception:  # hours of other benchmarks should not be lost
            traceback.print_exc()
            failed.append(benchmark.name)
    if failed:
        print(f"\nfailed: {', '.join(failed)}", file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
