"""The modules of strategies, of their building blocks and of papers import each other in one direction only.

Unlike the contracts in pyproject.toml, this also counts the imports under `TYPE_CHECKING`.
"""

import grimp

PACKAGES = ("geartrain.strategies", "geartrain.comm", "geartrain.papers")


def imports_in_cycles(graph, package):
    """Return each import by a module of `package` from which a chain of imports leads back to that module."""
    found = []
    for module in sorted(graph.find_descendants(package)):
        dependents = graph.find_downstream_modules(module)
        for imported in sorted(graph.find_modules_directly_imported_by(module) & dependents):
            found.append((module, imported))
    return found


def test_cycle_through_a_third_module_is_found():
    graph = grimp.ImportGraph()
    graph.add_module("paper")
    for importer, imported in [("method", "hooks"), ("hooks", "cost"), ("cost", "method"), ("experiment", "method")]:
        graph.add_import(importer=f"paper.{importer}", imported=f"paper.{imported}")
    assert imports_in_cycles(graph, "paper") == [
        ("paper.cost", "paper.method"),
        ("paper.hooks", "paper.cost"),
        ("paper.method", "paper.hooks"),
    ]


def test_strategies_and_papers_have_no_import_cycles():
    graph = grimp.build_graph("geartrain", cache_dir=None)
    for package in PACKAGES:
        assert imports_in_cycles(graph, package) == []
