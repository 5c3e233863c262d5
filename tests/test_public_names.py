"""The public names: each exists, is lazy, and is known to type checkers."""

import subprocess
import sys
from pathlib import Path

import cloudpickle
import pytest

import geartrain
from geartrain.strategies import STRATEGY_REGISTRY

STUB = Path(geartrain.__file__).with_suffix(".pyi")


def test_stub_imports_are_sorted_and_match_exports():
    imports = [line for line in STUB.read_text(encoding="utf-8").splitlines() if line.startswith("from ")]
    assert imports == sorted(imports)
    assert len(imports) == len(geartrain.__all__)


@pytest.mark.parametrize("name", geartrain.__all__)
def test_public_name_resolves(name):
    value = getattr(geartrain, name)
    assert name in dir(geartrain)
    assert callable(value)


@pytest.mark.parametrize("entry", STRATEGY_REGISTRY.values(), ids=STRATEGY_REGISTRY)
def test_every_strategy_is_a_public_name(entry):
    """A new one adds its line to `geartrain/__init__.pyi`."""
    assert getattr(geartrain, entry.kind.__name__) is entry.kind


def test_unknown_name_is_an_attribute_error():
    with pytest.raises(AttributeError, match="no_such_name"):
        _ = geartrain.no_such_name


def run(*lines):
    return subprocess.run([sys.executable, "-c", "\n".join(lines)], capture_output=True, text=True)


def test_import_loads_nothing_heavy():
    done = run(
        "import sys, geartrain",
        "dir(geartrain)",
        "heavy = {'torch', 'numpy', 'pydantic', 'rich', 'typer', 'networkx', 'pandas'}",
        "sys.exit(', '.join(heavy & sys.modules.keys()) or 0)",
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.extended
def test_api_function_is_not_shadowed_by_subpackage_import():
    done = run("import geartrain, geartrain.simulator.prediction.analytical", "print(geartrain.predict.__module__)")
    assert done.stdout == "geartrain.simulator.runs.predict\n", done.stderr


def test_function_that_refers_to_the_package_can_be_sent_to_a_worker():
    def get_package():
        return geartrain

    assert cloudpickle.loads(cloudpickle.dumps(get_package))() is geartrain
