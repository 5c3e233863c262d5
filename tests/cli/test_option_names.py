"""An option has the same name in every command, in every strategy and in Python."""

import inspect
import re

import pytest
from typer.main import get_command

import geartrain as gt
from geartrain.cli.app import app
from geartrain.strategies import from_table, parse

COMMANDS = get_command(app).commands

CLI_ONLY = {
    "config",
    "train",
    "details",
    "json",
    "list",
    "model",
    "names",
    "nodes",
    "out",
    "overwrite",
    "plot",
    "pool",
    "search",
    "stop",
    "trust",
    "verbose",
    "web",
}
"""Flags that need no Python parameter: results have methods for output, and callers pass their own code."""


FUNCTIONS = {
    "compare": ["compare", "search"],
    "serve": ["serve"],
    "status": ["status"],
    "doctor": ["doctor", "self_test"],
    "predict": ["predict"],
    "reproduce": ["reproduce", "recorded_papers"],
    "train": ["train", "train_many"],
}
"""The functions that each command calls, one in each of its modes."""

PYTHON_ONLY = {"progress", "callbacks", "executor", "tasks", "name", "folder", "min_nodes"}
"""Parameters that commands derive: from a repeated flag, from the file to write, or from the pool."""


def option_names(command):
    """Return the arguments and long flags of a command, spelled as Python parameters."""
    return {max(param.opts, key=len).lstrip("-").replace("-", "_") for param in COMMANDS[command].params}


@pytest.mark.parametrize("command", FUNCTIONS)
def test_flags_match_python_parameters(command):
    parameters = set()
    for name in FUNCTIONS[command]:
        parameters.update(inspect.signature(getattr(gt, name)).parameters)
    derived = PYTHON_ONLY - {"name"} if command == "reproduce" else PYTHON_ONLY
    assert option_names(command) - CLI_ONLY == parameters - CLI_ONLY - derived


@pytest.mark.parametrize("name", FUNCTIONS["train"])
def test_training_functions_document_their_arguments_and_refuse_others(name):
    function = getattr(gt, name)
    arguments = function.__doc__.partition("Args:")[2].partition("Raises:")[0]
    assert re.findall(r"^    (\w+):", arguments, flags=re.MULTILINE) == list(inspect.signature(function).parameters)
    with pytest.raises(TypeError, match=rf"^{name}\(\).*'step'"):
        function("digits", step=1)


def test_run_uses_the_names_of_compare():
    assert set(inspect.signature(gt.Run).parameters) - option_names("compare") == {"strategy", "framework", "gpu"}


@pytest.mark.parametrize(
    ("option", "strategies"),
    [
        ("tp", ["fsdp", "tensor_parallel", "pipeline", "megatron"]),
        ("pp", ["pipeline", "spp", "megatron"]),
        ("num_microbatches", ["single", "ddp", "adascale", "fsdp", "tensor_parallel", "pipeline", "spp"]),
        ("microbatch_size", ["abs_sgd", "megatron"]),
    ],
)
def test_strategies_share_option_names(option, strategies):
    for name in strategies:
        assert getattr(parse(f"{name}:{option}=2"), option) == 2


def test_ddp_is_synchronous():
    expected = gt.DDP(overlap=False)
    assert parse("ddp:overlap=false") == expected
    assert from_table({"name": "ddp", "overlap": False}) == expected
    assert gt.DDP(overlap=False) == expected
