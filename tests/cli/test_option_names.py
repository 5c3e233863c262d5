"""An option has the same name in every command, in every strategy and in Python."""

import inspect

import pytest
from typer.main import get_command

import geartrain as gt
from geartrain.cli.app import app
from geartrain.strategies import from_table, parse

COMMANDS = get_command(app).commands

CLI_ONLY = {"details", "json", "out", "overwrite", "plot", "runs", "trace", "trust", "verbose"}
"""Flags that need no Python parameter: results have methods for output, and callers pass their own code."""


def option_names(command):
    """Return the arguments and long flags of a command, spelled as Python parameters."""
    return {max(param.opts, key=len).lstrip("-").replace("-", "_") for param in COMMANDS[command].params}


@pytest.mark.parametrize("command", ["compare", "predict", "plan", "sweep", "train", "simulate"])
def test_flags_match_python_parameters(command):
    parameters = set(inspect.signature(getattr(gt, command)).parameters) - {"progress"}
    if command == "train":  # with several tasks, it calls `train_many`
        parameters |= set(inspect.signature(gt.train_many).parameters) - {"progress", "tasks"}
    if command == "plan":
        parameters |= set(inspect.signature(gt.plan_many).parameters) - {"progress", "workloads"}
    assert option_names(command) - CLI_ONLY == parameters - CLI_ONLY


def test_script_commands_use_the_names_of_compare_and_simulate():
    shared = option_names("compare") | option_names("simulate")
    assert option_names("run") <= shared
    assert option_names("emulate") - shared == {"clean", "torchrun"}


def test_run_uses_the_names_of_compare():
    assert set(inspect.signature(gt.Run).parameters) - option_names("compare") == {"strategy", "framework"}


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
