"""The core stands alone: it names none of the parts, and it works without them."""

import ast
import json
import os
import re
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

import geartrain

PACKAGE = Path(geartrain.__file__).parent
PARTS = ("papers", "planning", "user_scripts")
TEXT_SUFFIXES = (".py", ".toml", ".json", ".jinja", ".js", ".css")
DESCRIBES_THE_PARTS = PACKAGE / "common/parts.py"


@cache
def public_names_in(parts):
    stub = ast.parse((PACKAGE / "__init__.pyi").read_bytes())
    imports = [node for node in stub.body if isinstance(node, ast.ImportFrom)]
    return {node.names[0].name for node in imports if node.module.startswith(parts)}


def references_to(parts, path):
    """Return the dotted names, paths and lazy public names by which a file refers to `parts`."""
    text = path.read_text(encoding="utf-8")
    names = "|".join(parts)
    found = set(re.findall(rf"geartrain\.(?:{names})\b|\b(?:{names})/", text))
    if path.suffix != ".py":
        return found
    used = set()
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            if node.value.id in ("geartrain", "gt"):
                used.add(node.attr)
        elif isinstance(node, ast.ImportFrom) and node.module == "geartrain":
            used.update(alias.name for alias in node.names)
    return found | (used & {*parts, *public_names_in(parts)})


@pytest.mark.parametrize(
    "source",
    [
        "if TYPE_CHECKING:\n    from geartrain.planning.result import PlanResult",
        "import_module('geartrain.user_scripts.simulate')",
        "render_template('planning/plan')",
        "gt.reproduce('dear')",
        "from geartrain import simulate",
        "from geartrain import papers",
    ],
)
def test_each_kind_of_reference_is_found(source, tmp_path):
    (tmp_path / "module.py").write_text(source)
    assert references_to(PARTS, tmp_path / "module.py")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("owner", "forbidden"),
    [
        ("core", PARTS),
        ("papers", ("user_scripts",)),
        ("planning", ("papers", "user_scripts")),
        ("user_scripts", ("papers", "planning")),
    ],
)
def test_no_file_refers_to_a_part_that_it_may_not_import(owner, forbidden):
    found = {}
    for path in PACKAGE.rglob("*"):
        folder = path.relative_to(PACKAGE).parts[0]
        is_owned = folder not in PARTS if owner == "core" else folder == owner
        if is_owned and path.suffix in TEXT_SUFFIXES and path != DESCRIBES_THE_PARTS:
            found[path] = references_to(forbidden, path)
    assert found
    assert {path: names for path, names in found.items() if names} == {}


@pytest.fixture(scope="module")
def run_core(tmp_path_factory):
    """Return a function that runs Python on a copy of the package without its parts, and returns the output."""
    root = tmp_path_factory.mktemp("core")
    shutil.copytree(PACKAGE, root / "geartrain")
    for part in PARTS:
        shutil.rmtree(root / "geartrain" / part)

    def run(*args):
        environment = {**os.environ, "PYTHONPATH": str(root)}
        done = subprocess.run([sys.executable, *args], cwd=root, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    assert run("-c", "import geartrain; print(geartrain.__file__)").startswith(str(root))
    return run


IMPORT_ALL = """
import importlib
from pathlib import Path

for path in sorted(Path("geartrain").rglob("*.py")):
    name = ".".join(path.with_suffix("").parts).removesuffix(".__init__")
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name.startswith("geartrain"):  # any other is an extra that is not installed
            raise
    else:
        print(name)
"""


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_every_module_of_the_core_imports(run_core):
    assert "geartrain.train" in run_core("-c", IMPORT_ALL).split()


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_commands_work_without_the_parts(run_core, tmp_path):
    def command(text, *paths):
        return run_core("-m", "geartrain", *text.split(), *map(str, paths))

    listed = re.findall(r"^  ([a-z]+)  ", command("--help"), re.MULTILINE)
    assert sorted(listed) == ["calibrate", "check", "compare", "doctor", "list", "report", "train"]

    strategies = command("list strategies --json")
    assert '"diloco"' in strategies
    assert '"daso"' not in strategies
    for kind in ("tasks", "workloads", "clusters", "gpus"):
        assert json.loads(command(f"list {kind} --json"))

    command("train --task digits --strategy ddp --workers 2 --steps 2 --out", tmp_path / "train")
    assert (tmp_path / "train/run.json").is_file()
    command("compare --task digits --strategies ddp,diloco --workers 2 --steps 2 --out", tmp_path / "compare")
    command("report --out", tmp_path / "report.html", tmp_path / "train", tmp_path / "compare")
    assert "diloco" in (tmp_path / "report.html").read_text(encoding="utf-8")
    assert json.loads(command("check --strategies ddp --steps 2 --json"))["status"] == "passed"


USE_FROM_PYTHON = """
import json
import geartrain as gt
from geartrain import *

assert not hasattr(gt, "plan") and not hasattr(gt, "Gear")
trained = gt.train("digits", strategy="ddp", workers=2, steps=2, engine="simulated", out="trained")
compared = gt.compare(task="digits", strategies=["ddp", "fsdp"], workers=2, steps=2, out="compared")
page = gt.write_report(["trained", "compared"], "page.html").read_text(encoding="utf-8")
checked = gt.check_strategies("digits", strategies="local_sgd", steps=2)
print(json.dumps([len(trained.quality.losses), "fsdp" in page, bool(checked), gt.init().world_size]))
"""


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_functions_work_without_the_parts(run_core):
    assert json.loads(run_core("-c", USE_FROM_PYTHON).splitlines()[-1]) == [2, True, True, 1]
