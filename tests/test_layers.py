"""Imports go downward only, the low layers do without torch, and private torch names stand in two files.

Files are parsed, not run: an import inside a function or under TYPE_CHECKING counts like any other.
"""

import ast
import graphlib
import itertools
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "geartrain"

# Low to high. A part imports lower layers and itself.
LAYERS = (
    {"errors", "inputs", "limits", "outputs", "settings", "units", "wording"},
    {"cluster", "workload"},
    {"cost", "record"},
    {"torch_compiler", "torch_late"},
    {"torch_private"},
    {"runtime"},
    {"method"},
    {"collectives", "emu", "sim"},
    {"codecs", "exchange", "models", "parallel", "schedules", "tasks"},
    {"families"},
    {"engines", "strategies"},
    {"calibration", "compare", "doctor", "planner", "predict", "report", "studies", "sweep", "validation"},
    {"api"},
    {"__main__", "cli", "integrations"},
    {"__init__"},
)
LEVEL = {part: level for level, parts in enumerate(LAYERS) for part in parts}
WITHOUT_TORCH = sorted(set().union(*LAYERS[:3]))

# (importer, imported) within one layer -> why. All other pairs of one layer know nothing of each other.
SIDEWAYS = {
    ("units", "errors"): "a text that is no quantity is one of the package's errors",
    ("inputs", "errors"): "a file that cannot be read is one of the package's errors",
    ("limits", "errors"): "more than a machine has is one of the package's errors",
    ("limits", "units"): "what is asked for and what there is are told with their units",
    ("outputs", "errors"): "a file that cannot be written is one of the package's errors",
    ("outputs", "units"): "the room on a disk is told with its unit",
    ("wording", "errors"): "what it puts into the reader's words are errors",
    ("settings", "errors"): "a text that is no setting is one of the package's errors",
    ("exchange", "codecs"): "an exchange moves the payload that a codec makes",
    ("schedules", "codecs"): "schedules stand above codecs",
    ("schedules", "exchange"): "a schedule says when an exchange starts and how late it is applied",
    ("tasks", "models"): "a task trains a model, and a workload's task is made from one",
    ("parallel", "tasks"): "a model that is split computes on shapes what is left of its workload",
    ("sweep", "predict"): "a sweep is many predictions",
    ("sweep", "report"): "its page is drawn with the report's figures",
    ("predict", "report"): "a prediction is one of the report's answers",
    ("compare", "report"): "so is a comparison",
    ("planner", "predict"): "a plan is the best of many predictions",
    ("planner", "compare"): "steps to a target are read off grids that compare has run",
    ("validation", "predict"): "a published step time is predicted as any other",
    ("validation", "compare"): "what is validated are cells of a grid, run as compare runs them",
    ("studies", "planner"): "lemmas and programmes of a paper are those that plans are made with",
    (
        "studies",
        "validation",
    ): "a figure of one paper is made of quantities that figures of all papers are predicted by",
    ("cli", "integrations"): "a command sends finished runs to trackers",
    ("__main__", "cli"): "python -m geartrain is the command line",
}


def sources(*folders: Path) -> list[Path]:
    return sorted(path for folder in folders for path in folder.rglob("*.py"))


def module_name(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def part_of(module: str) -> str:
    """`geartrain.engines.simulated.core.scheduler` -> `sim`; the package itself is `__init__`."""
    return [*module.split("."), "__init__"][1]


def imported(tree: ast.AST, package: str) -> Iterator[tuple[int, str, str]]:
    """(line, module, name) of every import; name is empty for `import module`. `package` is what a dot stands for."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name, "") for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = package.split(".")[: len(package.split(".")) - node.level + 1] if node.level else []
            module = ".".join([*above, *([node.module] if node.module else [])])
            yield from ((node.lineno, module, alias.name) for alias in node.names)


def misplaced_imports(text: str, module: str, package: str) -> list[str]:
    """The imports of a module that go up or sideways, as messages."""
    importer, found = part_of(module), []
    if importer not in LEVEL:
        return [f"{importer} stands in no layer: give it one in LAYERS"]
    for line, target, name in imported(ast.parse(text), package):
        if target.split(".")[0] != "geartrain" or (target == "geartrain" and name == "__version__"):
            continue
        part = part_of(target)
        if target == "geartrain" and name in LEVEL:  # `from geartrain import units` means the module
            part = name
        allowed = part == importer or LEVEL.get(part, len(LAYERS)) < LEVEL[importer] or (importer, part) in SIDEWAYS
        if not allowed:
            found.append(f"{module}:{line} {importer} must not import {part}")
    return found


def torch_imports(text: str, package: str) -> list[int]:
    return [line for line, module, _ in imported(ast.parse(text), package) if module.split(".")[0] == "torch"]


def is_private(dotted: str) -> bool:
    return any(name.startswith("_") and not name.endswith("__") for name in dotted.split("."))


def private_torch_names(text: str) -> list[str]:
    """`line name` of each private torch name: imported, reached as an attribute, or by getattr with a constant."""
    tree = ast.parse(text)
    names = {"torch": "torch"}  # what a name of this file stands for
    found = []
    for node in ast.walk(tree):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        for alias in node.names:
            dotted = alias.name if isinstance(node, ast.Import) else f"{node.module}.{alias.name}"
            if dotted.split(".")[0] != "torch" or getattr(node, "level", 0):
                continue
            if is_private(dotted):
                found.append(f"{node.lineno} {dotted}")
            elif alias.asname or isinstance(node, ast.ImportFrom):
                names[alias.asname or alias.name] = dotted
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            dotted = ast.unparse(node)
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in {"getattr", "hasattr", "setattr", "delattr"}:
            dotted = ".".join([ast.unparse(node.args[0]), *(str(a.value) for a in node.args[1:2] if is_text(a))])
        else:
            continue
        head, _, rest = dotted.partition(".")
        # Only the attribute itself is looked at: what it stands on is visited as a node of its own.
        if head in names and rest.replace(".", "").isidentifier() and is_private(rest.rpartition(".")[2]):
            found.append(f"{node.lineno} {names[head]}.{rest}")
    return found


def is_text(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def text_of(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def dots_of(path: Path) -> str:
    """What a single dot means in an import of this file."""
    return ".".join(path.relative_to(ROOT).parts[:-1])


def test_imports_go_downward():
    found = [misplaced_imports(text_of(path), module_name(path), dots_of(path)) for path in sources(PACKAGE)]
    assert list(itertools.chain(*found)) == []


def test_sideways_pairs_share_a_layer_and_make_no_circle():
    graph: dict[str, set[str]] = {}
    for importer, part in SIDEWAYS:
        assert LEVEL[importer] == LEVEL[part]
        graph.setdefault(importer, set()).add(part)
    graphlib.TopologicalSorter(graph).prepare()


@pytest.mark.parametrize(
    ("text", "module", "fault"),
    [
        ("from geartrain.training import context", "geartrain.strategies.local.dasgd", None),
        ("from geartrain.common.units import seconds", "geartrain.perf.cluster.spec", None),
        ("from geartrain import __version__", "geartrain.perf.trace.folder", None),
        ("from geartrain import units", "geartrain.perf.cluster.spec", None),
        ("from . import kernel", "geartrain.engines.simulated.core.network", None),
        ("from geartrain.distributed.compression import topk", "geartrain.distributed.exchange.gather", None),
        ("import geartrain.engines.simulated", "geartrain.engines.emulated.relay", "emu must not import sim"),
        (
            "from geartrain.distributed.exchange import gather",
            "geartrain.distributed.compression.topk",
            "codecs must not import exchange",
        ),
        ("from geartrain import engines", "geartrain.strategies.local.dasgd", "strategies must not import engines"),
        ("from geartrain import Strategy", "geartrain.perf.step_cost", "cost must not import __init__"),
        ("from ..runtime import context", "geartrain.perf.step_cost", "cost must not import runtime"),
        (
            "def f():\n    from geartrain.engines.simulated import kernel",
            "geartrain.training.core.worker",
            "runtime must not import sim",
        ),
        ("if TYPE_CHECKING:\n    import geartrain.cli", "geartrain.analysis.report.page", "report must not import cli"),
        ("import math", "geartrain.utils", "utils stands in no layer"),
    ],
)
def test_layer_check_sees(text, module, fault):
    found = misplaced_imports(text, module, module.rpartition(".")[0])
    assert (fault in found[0]) if fault else (found == [])


def test_low_layers_name_no_torch():
    paths = sources(*(PACKAGE / part for part in WITHOUT_TORCH))
    found = {module_name(path): torch_imports(text_of(path), dots_of(path)) for path in paths}
    assert paths and {name: lines for name, lines in found.items() if lines} == {}


def low_modules() -> list[str]:
    paths = [path for path in sources(PACKAGE) if part_of(module_name(path)) in {*WITHOUT_TORCH, "__init__"}]
    return [module_name(path) for path in paths]


def test_low_layers_load_no_torch():
    lines = [*(f"import {module}" for module in low_modules()), "import sys", "sys.exit('torch' in sys.modules)"]
    done = subprocess.run([sys.executable, "-c", "\n".join(lines)], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr or f"torch is loaded by one of {low_modules()}"


def users_of_torch() -> list[Path]:
    folders = [PACKAGE, *(ROOT / name for name in ("benchmarks", "examples", "tests"))]
    private = {"torch_compiler.py", "torch_late.py", "test_lazy_dynamo.py", "test_private_api.py"}
    # sim/cuda takes the place of what PyTorch's private names stand for
    apart = {PACKAGE / "torch_private", PACKAGE / "sim" / "cuda"}
    return [path for path in sources(*folders) if path.name not in private and not apart & {*path.parents}]


def test_private_torch_names_stand_in_two_files():
    found = {module_name(path): private_torch_names(text_of(path)) for path in users_of_torch()}
    assert found and {name: names for name, names in found.items() if names} == {}


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("import torch\ntorch.nn.Linear, torch.__version__, self._hook", []),
        ("from torch import nn\nnn.Linear(1, 1)._modules", []),  # an object's attribute has no module to be known by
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
def test_private_name_check_sees(text, found):
    assert sorted(private_torch_names(text)) == found


PROGRAM = "import time\nimport os\nfrom threading import Thread\nimport random\nfrom os.path import join"


@pytest.mark.parametrize(
    "folder", ["codecs", "collectives", "exchange", "families", "schedules", "strategies", "engines"]
)
def test_linter_bans_the_world_in_rank_code(folder):
    command = [sys.executable, "-m", "ruff", "check", "--no-cache", "--select", "TID251", "--output-format", "concise"]
    name = f"geartrain/{folder}/new_method.py"
    done = subprocess.run(
        [*command, "--stdin-filename", name, "-"], cwd=ROOT, input=PROGRAM, capture_output=True, text=True
    )
    banned = len(PROGRAM.splitlines()) if folder != "engines" else 0
    assert done.stdout.count("TID251") == banned, done.stdout + done.stderr
