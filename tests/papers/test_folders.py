"""A paper is one folder: it depends on no undeclared paper, and can be added or removed alone."""

import ast
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from geartrain.common.parts import part_entry_points
from geartrain.papers.readme import PAPERS_FOLDER, paper_folder, paper_names, read_readme
from geartrain.strategies import STRATEGY_REGISTRY
from tests.conformance.gathered import STRATEGY_SOURCE
from tests.python_path import python_path
from tests.tiers import slow

ROOT = Path(__file__).parents[2]


def paper_of(module):
    """Return the name of the paper whose folder holds the module, or None."""
    if not module.startswith("geartrain.papers."):
        return None
    name = module.split(".")[2].replace("_", "-")
    return name if paper_folder(name).is_dir() and name != "shared" else None


PAPER_BY_STRATEGY = {name: paper_of(source) for name, source in part_entry_points("geartrain.strategies").items()}


def nodes_in(folder):
    return [node for path in folder.rglob("*.py") for node in ast.walk(ast.parse(path.read_bytes()))]


def imported_papers(nodes):
    modules = []
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            modules += [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Import):
            modules += [alias.name for alias in node.names]
    return {paper_of(module) for module in modules} - {None}


def papers_of_named_strategies(nodes):
    texts = [node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]
    # "streams" is also the name of an option of inter_op.
    return {PAPER_BY_STRATEGY.get(text.partition(":")[0]) for text in texts if text != "streams"} - {None}


@pytest.mark.parametrize("name", paper_names())
def test_paper_uses_exactly_the_papers_that_it_declares(name):
    nodes = nodes_in(paper_folder(name))
    used = imported_papers(nodes) | papers_of_named_strategies(nodes)
    assert used - {name} == set(read_readme(name).baselines)


def test_shared_code_imports_no_paper():
    assert imported_papers(nodes_in(paper_folder("daso"))) == {"daso"}
    assert imported_papers(nodes_in(PAPERS_FOLDER / "shared")) == set()


RUN_COMMANDS = """
import contextlib, io, json, sys
from geartrain.cli.main import main

outputs = []
for command in sys.argv[1:]:
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
        try:
            main([*command.split(), "--json"])
        except SystemExit as leaving:
            assert leaving.code == 0, command
    outputs.append(json.loads(out.getvalue()))
print(json.dumps(outputs))
"""
COMPARE = "compare --task digits --cluster ethernet-1g --workers 2 --steps 2 --jobs 1 --strategies"


@pytest.fixture
def copy(tmp_path):
    """Return the folder `papers` in a copy of the package."""
    shutil.copytree(ROOT / "geartrain", tmp_path / "geartrain")
    return tmp_path / "geartrain" / "papers"


def run_python(copy, *arguments):
    folder = copy.parents[1]
    environment = os.environ | {"PYTHONPATH": python_path(folder)}
    done = subprocess.run([sys.executable, *arguments], cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_commands(copy, *commands):
    return json.loads(run_python(copy, "-c", RUN_COMMANDS, *commands))


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.parametrize("removed", ["cocod-sgd", slow("galvatron")])  # dasgd's baseline; it extends the layout search
def test_the_rest_works_without_a_paper(copy, removed):
    shutil.rmtree(copy / paper_folder(removed).name)
    strategies, papers, _, predicted, comparison = run_commands(
        copy,
        "list strategies",
        "reproduce --list",
        "list strategies dasgd:period=2",
        "predict --strategies auto --workload alexnet --cluster ethernet-10g --workers 2",
        f"{COMPARE} ddp,dasgd",
    )
    remaining = {name for name in STRATEGY_REGISTRY.builtin if PAPER_BY_STRATEGY.get(name) != removed}
    assert {row["name"] for row in strategies} == remaining
    assert {row["name"] for row in papers} == set(paper_names()) - {removed}
    assert predicted["predictions"][0]["step_time"] > 0
    assert [run["final_loss"] > 0 for run in comparison["runs"]] == [True, True]


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.timeout(600)
def test_conformance_suite_collects_without_a_paper(copy):
    shutil.rmtree(copy / "cocod_sgd")
    shutil.copytree(ROOT / "tests", copy.parents[1] / "tests")
    shutil.copy(ROOT / "pyproject.toml", copy.parents[1])
    cases = run_python(copy, "-m", "pytest", "--collect-only", "-q", "tests/conformance")
    assert "dasgd:period=2" in cases
    assert "cocod_sgd" not in cases


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.timeout(600)
def test_one_folder_adds_a_paper(copy):
    folder = copy / "gathered"
    folder.mkdir()
    for name in ("__init__.py", "README.md", "experiment.py", "record.json"):
        shutil.copy(copy / "leading_edge" / name, folder)
    (folder / "method.py").write_text(STRATEGY_SOURCE)
    entry_points = f'["geartrain.strategies"]\ngathered = "geartrain.papers.{folder.name}.method:Gathered"\n'
    (folder / "entry_points.toml").write_text(entry_points)
    strategies, papers, comparison = run_commands(
        copy, "list strategies", "reproduce --list", f"{COMPARE} ddp,gathered"
    )
    assert {row["name"] for row in strategies} == {*STRATEGY_REGISTRY.builtin, "gathered"}
    assert {row["name"] for row in papers} == {*paper_names(), "gathered"}
    plain, gathered = comparison["runs"]
    assert gathered["final_loss"] == plain["final_loss"]
