"""The benchmark catalog, the regions in which results are published, and references to both."""

import importlib
import inspect
import re
import sys
from collections import Counter

import pytest

from benchmarks.__main__ import select_benchmarks
from benchmarks.catalog import BENCHMARKS, NAMESPACES
from benchmarks.common.results import REGION, ROOT, File, Header, list_pages, publish

PAGES = [path.read_text(encoding="utf-8") for path in (ROOT / "README.md", *list_pages())]


def test_every_benchmark_imports():
    for benchmark in BENCHMARKS:
        if NAMESPACES in benchmark.needs and sys.platform != "linux":
            continue
        module, _, name = benchmark.target.partition(":")
        function = getattr(importlib.import_module(f"benchmarks.{module}"), name)
        inspect.signature(function).bind(*benchmark.arguments, *["input"] * benchmark.takes_input, quick=True)


def test_every_table_has_one_region_that_names_its_command():
    regions = [region for page in PAGES for region in REGION.findall(page)]
    with_tables = [benchmark.name for benchmark in BENCHMARKS if benchmark.group != "figures"]
    assert Counter(name for name, _ in regions) == Counter(with_tables)
    assert not [name for name, text in regions if f"`python -m benchmarks {name}`" not in text]


def test_commands_and_paths_in_the_docs_exist():
    text = "\n".join(PAGES)
    assert select_benchmarks(re.findall(r"python -m benchmarks (\w[\w-]*)", text))
    paths = re.findall(r"`(?:python )?(benchmarks/[\w/]+\.(?:py|md))", text)
    assert not [path for path in paths if not (ROOT / path).exists()]


def test_publish_replaces_only_its_region(tmp_path):
    (tmp_path / "benchmarks").mkdir()
    page = tmp_path / "benchmarks/RESULTS.md"
    other = "<!-- benchmark: b -->\nkept\n<!-- /benchmark -->\n"
    page.write_text(f"intro\n<!-- benchmark: a -->\nold\n<!-- /benchmark -->\n{other}")
    publish("a", [Header("name", "ms"), ("x", 1.5), File("figure.svg", "<svg/>")], tmp_path)
    text = page.read_text()
    assert text.startswith("intro\n<!-- benchmark: a -->\n\n| name | ms |\n|---|---:|\n| x | 1.5 |\n\n<small>Generated")
    assert text.endswith(f"<!-- /benchmark -->\n{other}") and (tmp_path / "figure.svg").read_text() == "<svg/>"
    with pytest.raises(LookupError, match="benchmark: c"):
        publish("c", ["text"], tmp_path)
