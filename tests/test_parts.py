"""The training library names no folder above it and works without them. So do the commands without the parts."""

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
import torch

import geartrain
from tests import library_program
from tests.python_path import python_path

PACKAGE = Path(geartrain.__file__).parent
PARTS = ("papers",)
UPPER_HALF = (*PARTS, "cli", "compare", "auto", "reports", "simulator")
TEXT_SUFFIXES = (".py", ".toml", ".json", ".jinja", ".js", ".css")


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
        "if TYPE_CHECKING:\n    from geartrain.reports.figure import Figure",
        "import_module('geartrain.simulator.engine')",
        "read_text('papers/dear/README.md')",
        "gt.reproduce('dear')",
        "from geartrain import compare",
        "from geartrain import papers",
    ],
)
def test_each_kind_of_reference_is_found(source, tmp_path):
    (tmp_path / "module.py").write_text(source)
    assert references_to(UPPER_HALF, tmp_path / "module.py")


@pytest.mark.parametrize(
    "forbidden",
    [
        pytest.param(UPPER_HALF, id="library"),
        pytest.param(PARTS, id="core", marks=pytest.mark.extended),
    ],
)
def test_no_file_names_a_folder_above_it(forbidden):
    found = {}
    for path in PACKAGE.rglob("*"):
        top = path.relative_to(PACKAGE).parts[0]
        if top == "__main__.py":  # it belongs to the command line
            top = "cli"
        if top not in forbidden and path.suffix in TEXT_SUFFIXES:
            found[path] = references_to(forbidden, path)
    assert PACKAGE / "trainer/train.py" in found
    assert {path: names for path, names in found.items() if names} == {}


def python_without(folders, root):
    """Copy the package without `folders` to `root`. Return a function that runs Python there and returns its output."""

    def ignore(folder, names):
        return folders if Path(folder) == PACKAGE else ()

    shutil.copytree(PACKAGE, root / "geartrain", ignore=ignore)

    def run(*args):
        environment = {**os.environ, "PYTHONPATH": python_path(root), "CUDA_VISIBLE_DEVICES": ""}
        done = subprocess.run([sys.executable, *args], cwd=root, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    # An editable installation must not supply what the copy lacks.
    probe = f"from importlib.util import find_spec; print(find_spec('geartrain.{folders[0]}'))"
    assert run("-c", probe).strip() == "None"
    return run


@pytest.fixture(scope="module")
def run_core(tmp_path_factory):
    return python_without(PARTS, tmp_path_factory.mktemp("core"))


@pytest.fixture(scope="module")
def run_library(tmp_path_factory):
    return python_without((*UPPER_HALF, "__main__.py"), tmp_path_factory.mktemp("library"))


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


@pytest.mark.slow  # CI checks that no file of the core names a part
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_every_module_of_the_core_imports(run_core):
    assert "geartrain.trainer.train" in run_core("-c", IMPORT_ALL).split()


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_commands_work_without_the_parts(run_core, tmp_path):
    def command(text, *paths):
        return run_core("-m", "geartrain", *text.split(), *map(str, paths))

    listed = re.findall(r"^  ([a-z]+)  ", command("--help"), re.MULTILINE)
    assert (
        " ".join(sorted(listed)) == "check compare doctor invite join list logs predict report run serve status train"
    )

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

assert not hasattr(gt, "reproduce") and not hasattr(gt, "Gear")
trained = gt.train("digits", strategy="ddp", workers=2, steps=2, engine="simulated", out="trained")
compared = gt.compare(task="digits", strategies=["ddp", "fsdp"], workers=2, steps=2, out="compared")
page = gt.write_report(["trained", "compared"], "page.html").read_text(encoding="utf-8")
checked = gt.check_strategies("digits", strategies="local_sgd", steps=2)
print(json.dumps([len(trained.quality.losses), "fsdp" in page, bool(checked), gt.init().world_size]))
"""


@pytest.mark.slow  # CI runs the commands, which call these functions
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_functions_work_without_the_parts(run_core):
    assert json.loads(run_core("-c", USE_FROM_PYTHON).splitlines()[-1]) == [2, True, True, 1]


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_every_module_of_the_library_imports(run_library):
    assert {"geartrain.trainer.train", "geartrain.attach.attach"} <= set(run_library("-c", IMPORT_ALL).split())


def assert_trained_and_resumed(folder):
    """Check the weights that `library_program` has saved for each strategy."""
    plain = library_program.plain_loop_weights()
    for name in library_program.STRATEGIES:
        whole = torch.load(folder / f"{name}-whole.pt")
        resumed = torch.load(folder / f"{name}-resumed.pt")
        torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
        if name == "diloco":
            initial = library_program.build_model().state_dict()
            assert library_program.loss_with(whole) < library_program.loss_with(initial)
            assert not torch.allclose(whole["0.weight"], plain["0.weight"])
        else:
            torch.testing.assert_close(whole, plain)


@pytest.mark.multi
@pytest.mark.timeout(600)
def test_the_library_alone_trains_saves_and_resumes(run_library, tmp_path):
    output = run_library(library_program.__file__, "train", tmp_path)
    assert_trained_and_resumed(tmp_path)
    for strategy in library_program.STRATEGIES.values():
        assert strategy in output  # from printing the result


@pytest.mark.multi
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("function", "processes"),
    [
        ("attach", 2),
        # `attach` runs between replicas, so it takes four processes for a replica to have two shards.
        pytest.param("attach", 4, marks=pytest.mark.slow),
        pytest.param("train", 2, marks=pytest.mark.slow),
    ],
)
def test_the_library_alone_works_under_torchrun(run_library, function, processes, tmp_path):
    torchrun = f"-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node {processes}".split()
    run_library(*torchrun, library_program.__file__, function, tmp_path)
    assert_trained_and_resumed(tmp_path)


ASK_FOR_THE_UPPER_HALF = """
import geartrain as gt
import pytest

for name, value in [("engine", "simulated"), ("engine", "emulated"), ("cluster", "ethernet-1g"), ("strategy", "auto")]:
    with pytest.raises(gt.ConfigurationError, match=f"{value}.*simulator"):
        gt.train("digits", workers=2, steps=1, **{name: value})
"""


@pytest.mark.multi
def test_the_library_alone_names_what_it_lacks(run_library):
    run_library("-c", ASK_FOR_THE_UPPER_HALF)
