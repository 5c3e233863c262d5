"""Runs the code in the guides to graph, sparse linear and spiking tasks."""

import re
from pathlib import Path

import pytest

from geartrain.models.tasks.graph.networks import import_graph_library


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize("guide", ["how-to/graphs.md", "how-to/sparse-linear.md", "how-to/spiking.md"])
def test_guide_runs(guide, workdir):
    if guide == "how-to/graphs.md":
        import_graph_library()
    page = (Path(__file__).parents[3] / "docs" / guide).read_text(encoding="utf-8")
    namespace = {}
    for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL):
        exec(block, namespace)
    assert namespace["result"].metrics["accuracy"] > 0.6
