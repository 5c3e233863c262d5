"""Checks the source for private PyTorch names, banned imports and duplicate class names."""

import ast
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
from torch.distributed import ProcessGroup
from torch.distributed.tensor import DTensor

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "geartrain"


def sources(*folders: Path) -> list[Path]:
    return sorted(path for folder in folders for path in folder.rglob("*.py"))


def is_private(dotted: str) -> bool:
    return any(name.startswith("_") and not name.endswith("__") for name in dotted.split("."))


def private_torch_names(text: str) -> list[str]:
    """Return `line name` for each private torch name in an import, an attribute access or a `getattr` call."""
    tree = ast.parse(text)
    names = {"torch": "torch"}  # local alias -> qualified name
    violations = []
    for node in ast.walk(tree):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        for alias in node.names:
            dotted = alias.name if isinstance(node, ast.Import) else f"{node.module}.{alias.name}"
            if dotted.split(".")[0] != "torch" or getattr(node, "level", 0):
                continue
            if is_private(dotted):
                violations.append(f"{node.lineno} {dotted}")
            elif alias.asname or isinstance(node, ast.ImportFrom):
                names[alias.asname or alias.name] = dotted
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and is_private(node.attr):
            dotted = ast.unparse(node)
        elif is_call_of(node, {"getattr", "hasattr", "setattr", "delattr"}):
            dotted = ".".join(
                [ast.unparse(node.args[0]), *(str(a.value) for a in node.args[1:2] if is_string_literal(a))]
            )
        else:
            continue
        head, _, rest = dotted.partition(".")
        # Check only the last attribute, because its parent is a separate AST node.
        if head in names and rest.replace(".", "").isidentifier() and is_private(rest.rpartition(".")[2]):
            violations.append(f"{node.lineno} {names[head]}.{rest}")
    return violations


def is_call_of(node: ast.AST, names: set[str]) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in names


def is_string_literal(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def read_source(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def checked_files() -> list[Path]:
    folders = [PACKAGE, *(ROOT / name for name in ("benchmarks", "examples", "tests"))]
    compat_tests = ROOT / "tests/common/torch_compat"
    # The fake CUDA device has to patch PyTorch's internals.
    exempt = {
        PACKAGE / "common/torch_compat",
        ROOT / "tests/fake_cuda",
        ROOT / "tests/strategies/model_parallel/execution/test_evaluation.py",  # looks at storages without loading them
        compat_tests / "test_compiler.py",
        compat_tests / "test_private_api.py",
    }
    return [path for path in sources(*folders) if exempt.isdisjoint({path, *path.parents})]


def test_private_torch_names_are_confined_to_compatibility_code():
    violations = {path: private_torch_names(read_source(path)) for path in checked_files()}
    assert violations and {name: names for name, names in violations.items() if names} == {}


def private_torch_attributes() -> set[str]:
    """Return the private attributes of the PyTorch objects that the package handles."""
    parameter = torch.nn.Parameter(torch.zeros(1))
    objects = (
        parameter,
        parameter.untyped_storage(),
        torch.nn.Module(),
        torch.ops.aten.add.Tensor,
        sys.modules["torch._C"],
    )
    objects += (torch.optim.SGD([parameter]), torch.utils.data.DataLoader([]), DTensor, ProcessGroup)
    return {name for value in objects for name in dir(value) if is_private(name)}


def foreign_attributes(text: str) -> list[tuple[int, str]]:
    """Return the line and name of each attribute that is private, except on `self` and on operators."""
    uses = []
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Attribute):
            owner = node.value
            name = node.attr
        elif is_call_of(node, {"getattr", "hasattr", "setattr"}):
            if not is_string_literal(node.args[1]):
                continue
            owner = node.args[0]
            name = node.args[1].value
        else:
            continue
        if is_private(name) and ast.unparse(owner) not in {"self", "cls", "super()", "aten"}:
            uses.append((node.lineno, name))
    return uses


def test_private_attributes_of_torch_objects_are_confined_to_compatibility_code():
    private = private_torch_attributes()
    example = "op._schema, getattr(tensor, '_version'), self.weight._backward_hooks, self._modules"
    assert {name for _, name in foreign_attributes(example)} & private == {"_schema", "_version", "_backward_hooks"}
    violations = []
    for path in checked_files():
        if PACKAGE in path.parents:
            uses = foreign_attributes(read_source(path))
            violations += [f"{path}:{line} {name}" for line, name in uses if name in private]
    assert violations == []


@pytest.mark.parametrize(
    ("text", "violations"),
    [
        ("import torch\ntorch.nn.Linear, torch.__version__, self._hook", []),
        ("from torch import nn\nnn.Linear(1, 1)._modules", []),  # instance attributes have their own test
        ("import torch._dynamo", ["1 torch._dynamo"]),
        ("from torch._C import Future", ["1 torch._C.Future"]),
        ("from torch.testing._internal.common_utils import run", ["1 torch.testing._internal.common_utils.run"]),
        ("import torch\ntorch._C._distributed_c10d.Work", ["2 torch._C", "2 torch._C._distributed_c10d"]),
        ("import torch.distributed as dist\ndist._functional", ["2 torch.distributed._functional"]),
        ("from torch import distributed as d\ngetattr(d, '_world')", ["2 torch.distributed._world"]),
        (
            "def f():\n from torch.distributed import ProcessGroup as P\n P._x",
            ["3 torch.distributed.ProcessGroup._x"],
        ),
    ],
)
def test_private_name_detection(text, violations):
    assert sorted(private_torch_names(text)) == violations


BANNED_IMPORTS = "import time\nimport os\nfrom threading import Thread\nimport random\nfrom os.path import join"


@pytest.mark.parametrize("folder", ["comm", "papers", "runtime", "strategies"])
def test_ruff_bans_system_modules_in_strategy_code(folder):
    command = [sys.executable, "-m", "ruff", "check", "--no-cache", "--select", "TID251", "--output-format", "concise"]
    name = f"geartrain/{folder}/example.py"
    done = subprocess.run(
        [*command, "--stdin-filename", name, "-"], cwd=ROOT, input=BANNED_IMPORTS, capture_output=True, text=True
    )
    banned = len(BANNED_IMPORTS.splitlines()) if folder != "runtime" else 0
    assert done.stdout.count("TID251") == banned, done.stdout + done.stderr


def test_class_names_are_unique():
    statements = (node for path in sources(PACKAGE) for node in ast.parse(read_source(path)).body)
    counts = Counter(node.name for node in statements if isinstance(node, ast.ClassDef))
    assert [name for name, count in counts.items() if count > 1] == []


def strategy_probes(text: str) -> list[int]:
    """Return the lines that ask a strategy, a worker or hooks for an attribute that it may lack."""
    lines = []
    for node in ast.walk(ast.parse(text)):
        if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Name):
            continue
        may_be_missing = node.func.id == "hasattr" or (node.func.id == "getattr" and len(node.args) == 3)
        if may_be_missing and ast.unparse(node.args[0]).endswith(("strategy", "worker", "hooks")):
            lines.append(node.lineno)
    return lines


def test_probe_detection():
    text = "hasattr(worker, name)\ngetattr(run.strategy, 'pp', 1)\ngetattr(strategy, option)\nhasattr(module, 'bias')"
    assert strategy_probes(text) == [1, 2]


def test_strategies_are_not_probed():
    """Declare the member on `Strategy`, in an option group or in a protocol instead; see docs/decisions.md."""
    assert [f"{path}:{line}" for path in sources(PACKAGE) for line in strategy_probes(read_source(path))] == []


def test_imported_modules_are_listed_from_a_copy():
    """Even `list(sys.modules.items())` fails if a garbage collection within it lets another thread import."""
    assert [path.name for path in sources(PACKAGE) if "sys.modules.items()" in path.read_text(encoding="utf-8")] == []
