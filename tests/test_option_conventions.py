"""Checks that the library names options with `Option`, and that only the command line spells flags or prints."""

import ast
import inspect
import re
from pathlib import Path

import pytest
from typer.main import get_command

import geartrain
from geartrain.cli.app import app
from geartrain.common.options import RESULT_METHODS

PACKAGE = Path(geartrain.__file__).parent
COMMANDS = get_command(app).commands
FLAG = re.compile(r"(?<![\w-])--[a-z][a-z-]*")
WHOLE_COMMAND = re.compile(rf"geartrain (?:{'|'.join(COMMANDS)})\b[^`\n]*")

COMMAND_LINE = ("cli/", "papers/cli.py")


def our_flags():
    flags = set()
    for command in COMMANDS.values():
        for param in command.params:
            flags.update(flag for flag in (*param.opts, *param.secondary_opts) if flag.startswith("--"))
    return flags


FLAGS = our_flags()


@pytest.fixture(scope="module")
def trees():
    """The syntax tree of each file, by its path in the package."""
    return {
        path.relative_to(PACKAGE).as_posix(): ast.parse(path.read_text(encoding="utf-8"))
        for path in PACKAGE.rglob("*.py")
    }


def strings(node):
    """Yield the text of every string but docstrings. The fields of an f-string become `{}`."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
        return
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in children)
        children = [part for part in children if not isinstance(part, ast.Constant)]
    for child in children:
        yield from strings(child)


def calls(tree, names):
    """Yield the calls of the functions or classes with one of `names`."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and getattr(node.func, "id", getattr(node.func, "attr", None)) in names:
            yield node


def spelled_flags(tree):
    found = []
    for text in strings(tree):
        found += [flag for flag in FLAG.findall(WHOLE_COMMAND.sub("", text)) if flag in FLAGS]
    return found


def f_string_templates(tree, error_names):
    """Return the lines of errors with values whose template has an f-string, where braces in a field would break it."""
    lines = []
    for call in calls(tree, error_names):
        if len(call.args) > 1 and any(isinstance(node, ast.JoinedStr) for node in ast.walk(call.args[0])):
            lines.append(call.lineno)
    return lines


def options_formatted_on_import(tree):
    """Return the lines of module-level f-strings with an `Option`, which would be spelled before a command runs."""
    lines = []
    for statement in tree.body:
        if isinstance(statement, ast.Assign | ast.AnnAssign):
            for node in ast.walk(statement):
                if isinstance(node, ast.JoinedStr) and list(calls(node, {"Option"})):
                    lines.append(node.lineno)
    return lines


def violations(trees, find, exempt=()):
    found = {name: find(tree) for name, tree in trees.items() if not name.startswith(exempt)}
    return {name: items for name, items in found.items() if items}


@pytest.mark.extended
def test_only_the_command_line_spells_flags(trees):
    exempt = (*COMMAND_LINE, "papers/readme.py")  # which looks for a heading with a flag
    assert violations(trees, spelled_flags, exempt) == {}


@pytest.mark.extended
def test_templates_of_errors_are_not_f_strings(trees):
    error_names = {"GeartrainError"}
    classes = [node for tree in trees.values() for node in tree.body if isinstance(node, ast.ClassDef)]
    while True:
        subclasses = {node.name for node in classes if error_names & set(map(ast.unparse, node.bases))}
        if subclasses <= error_names:
            break
        error_names |= subclasses
    for node in classes:  # constructors without `*values` take other things than a template
        for member in node.body:
            if isinstance(member, ast.FunctionDef) and member.name == "__init__" and member.args.vararg is None:
                error_names.discard(node.name)
    assert "RankFailed" in error_names
    assert violations(trees, lambda tree: f_string_templates(tree, error_names)) == {}


@pytest.mark.extended
def test_options_are_not_spelled_on_import(trees):
    assert violations(trees, options_formatted_on_import) == {}


@pytest.mark.extended
def test_every_option_is_an_argument_and_a_flag(trees):
    arguments = {*RESULT_METHODS, "trust"}  # only the command line resumes a task that a saved file names
    for name in geartrain.__all__:
        if name.islower():
            arguments.update(inspect.signature(getattr(geartrain, name)).parameters)
    flags = {flag.removeprefix("--").replace("-", "_") for flag in FLAGS}

    def unknown_options(tree):
        names = [call.args[0].value for call in calls(tree, {"Option"}) if isinstance(call.args[0], ast.Constant)]
        return [name for name in names if name not in arguments & flags]

    # The command line has flags without an argument, and Typer has an `Option` of its own.
    assert violations(trees, unknown_options, COMMAND_LINE) == {}


@pytest.mark.extended
def test_only_the_command_line_prints(trees):
    def prints(tree):
        return [call.lineno for call in calls(tree, {"print"}) if isinstance(call.func, ast.Name)]

    # `script_log` passes on the output of the user's script.
    assert violations(trees, prints, COMMAND_LINE) == {}


@pytest.mark.parametrize(
    ("source", "flags"),
    [
        ('x = f"give --steps {n}, or --batch-split"', ["--steps", "--batch-split"]),
        ('x = f"see `geartrain compare --out {folder} --resume`, or --trust"', ["--trust"]),
        ('"""Implements --steps."""\nx = "torchrun --nnodes 2"', []),
    ],
)
def test_flag_detection(source, flags):
    assert spelled_flags(ast.parse(source)) == flags


def test_f_string_detection():
    tree = ast.parse(
        """TaskError(f"{a}")\nTaskError("{}", f"{a}")\nTaskError(f"{a} " "{}", b)\nA = f"{Option('out')}"\n"""
    )
    assert (f_string_templates(tree, {"TaskError"}), options_formatted_on_import(tree)) == ([3], [4])
