"""No files import each other in a circle, and no package imports from a layer above it.

Unlike the contracts in pyproject.toml, these tests also count the imports under `TYPE_CHECKING`.

import-linter skips those for all contracts or for none, and the one that keeps PyTorch out of the cost models needs
them skipped.
"""

import tomllib
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import grimp
import pytest

PYPROJECT = Path(__file__).parents[1] / "pyproject.toml"


@pytest.fixture(scope="module")
def graph():
    return grimp.build_graph("geartrain", cache_dir=None)


def modules_in_a_cycle(graph):
    """Return the modules of one import cycle, or an empty set if there is none."""
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        return set(error.args[1])
    return set()


def test_cycle_through_a_third_module_is_found():
    graph = grimp.ImportGraph()
    for importer, imported in [("method", "hooks"), ("hooks", "cost"), ("cost", "method"), ("experiment", "method")]:
        graph.add_import(importer=importer, imported=imported)
    assert modules_in_a_cycle(graph) == {"cost", "hooks", "method"}


def test_imports_for_annotations_are_counted(graph):
    assert graph.direct_import_exists(importer="geartrain.core.strategy", imported="geartrain.core.context")


def test_no_files_import_each_other_in_a_cycle(graph):
    assert modules_in_a_cycle(graph) == set()


def test_no_package_imports_from_a_higher_layer(graph):
    contracts = tomllib.loads(PYPROJECT.read_text(encoding="utf-8"))["tool"]["importlinter"]["contracts"]
    [layers] = [contract["layers"] for contract in contracts if contract["type"] == "layers"]
    assert graph.find_illegal_dependencies_for_layers(layers, containers={"geartrain"}) == set()
