"""Tests of strategy and task plugins, using the example package in `add_on` and broken variants."""

import shutil
import tomllib
from pathlib import Path

import pytest

import geartrain
from geartrain.cli import listings
from geartrain.common.errors import UnknownNameError
from geartrain.strategies import STRATEGY_REGISTRY, parse
from geartrain.tasks.registry import TASKS, get_task

EXAMPLE = Path(__file__).parent / "add_on"


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that puts a package's entry-point metadata on the import path, as pip would."""

    def install(groups):
        lines = [
            line
            for group, points in groups.items()
            for line in (f"[{group}]", *(f"{key} = {value}" for key, value in points.items()))
        ]
        about = tmp_path / "geartrain_add_on-1.0.dist-info"
        about.mkdir()
        (about / "METADATA").write_text("Metadata-Version: 2.1\nName: geartrain-add-on\nVersion: 1.0\n")
        (about / "entry_points.txt").write_text("\n".join(lines))
        shutil.copy(EXAMPLE / "geartrain_add_on.py", tmp_path)
        monkeypatch.syspath_prepend(tmp_path)
        for table in (STRATEGY_REGISTRY, TASKS):
            monkeypatch.setattr(table, "_plugins", None)

    return install


@pytest.mark.extended
def test_an_installed_package_adds_a_strategy_and_a_task(install):
    install(tomllib.loads((EXAMPLE / "pyproject.toml").read_text())["project"]["entry-points"])
    assert str(parse("half_sum:bucket_size=1KiB")) == "half_sum:bucket_size=1KiB"
    assert {"name": "line", "summary": "Find the line y = 2 x + 1", "source": "an example"} in listings.task_rows()
    assert next(row for row in listings.strategy_rows() if row["name"] == "half_sum")["summary"].startswith(
        "Sums gradients"
    )
    table = geartrain.compare(
        task="line", strategies="ddp,half_sum", cluster="ethernet-1g", workers=2, batch=8, steps=20
    )
    exact, half = (result.final_loss for result in table.results)
    assert exact != half and max(exact, half) < 0.1
    assert get_task("line").name == "line"


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("half_sum", "no_such_module:HalfSum", "No module named 'no_such_module'"),
        ("half_sum", "geartrain_add_on:Line", "not a subclass of Strategy"),
        ("halves", "geartrain_add_on:HalfSum", "its class is named 'half_sum'"),
        ("diloco", "geartrain.strategies.local.diloco:DiLoCo", "the name is already taken"),
    ],
)
def test_broken_plugin_is_skipped_with_warning(install, name, value, reason):
    install({"geartrain.strategies": {name: value}})
    with pytest.warns(UserWarning, match=f"{name!r} of geartrain-add-on .* was skipped: .*{reason}"):
        assert len(STRATEGY_REGISTRY) == len(STRATEGY_REGISTRY.builtin)
    with pytest.raises(UnknownNameError):
        parse("half_sum")
