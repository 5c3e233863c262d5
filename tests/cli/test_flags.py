"""Pins the list of commands and flags, so that adding one is a deliberate decision."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import typer

import geartrain.cli.commands
from geartrain.cli.app import app
from geartrain.common.parts import part_entry_points
from tests.cli.calls import run_cli

JOB_SETTINGS = [
    "--dtype",
    "--fused-loss",
    "--gradient-checkpointing",
    "--image-size",
    "--lora",
    "--lora-rank",
    "--micro-batch",
    "--optimizer",
    "--qlora",
    "--seq-len",
]
FLAGS = {
    "": ["--install-completion", "--show-completion", "--version"],
    "check": [
        "--batch",
        "--cluster",
        "--json",
        "--seed",
        "--steps",
        "--strategies",
        "--task",
        "--timeout",
        "--workers",
    ],
    "compare": [
        "--batch",
        "--batch-split",
        "--budget",
        "--count-evaluation",
        "--checkpoint-every",
        "--cluster",
        "--compute",
        "--details",
        "--device",
        "--engine",
        "--evaluate-every",
        "--jobs",
        "--json",
        "--keep-models",
        "--log-every",
        "--log-to",
        "--lr-scales",
        "--nodes",
        "--one-worker-budget",
        "--out",
        "--overwrite",
        "--plot",
        "--pool",
        "--resume",
        "--search",
        "--seeds",
        "--steps",
        "--strategies",
        "--target-loss",
        "--target-metric",
        "--task",
        "--timeout",
        "--trust",
        "--workers",
        "--workload",
    ],
    "invite": ["--address", "--launch", "--revoke"],
    "join": ["--clean", "--remove-service", "--service", "--workers"],
    "logs": [],
    "run": [
        "--dry-run",
        "--env",
        "--exclude",
        "--include",
        "--json",
        "--min-nodes",
        "--nodes",
        "--resume",
        "--strategy",
        "--workers",
    ],
    "serve": ["--address", "--stop"],
    "status": ["--json", "--web"],
    "doctor": [
        "--cluster-out",
        "--device",
        "--join",
        "--json",
        "--out",
        "--overwrite",
        "--train",
        "--workers",
    ],
    "list": ["--details", "--json"],
    "predict": [
        *JOB_SETTINGS,
        "--bandwidth",
        "--batch",
        "--batch-per-worker",
        "--batch-split",
        "--cluster",
        "--compute",
        "--details",
        "--framework",
        "--gpu",
        "--json",
        "--measured-step-time",
        "--overwrite",
        "--plot",
        "--simulate",
        "--steps",
        "--strategies",
        "--task",
        "--workers",
        "--workload",
    ],
    "report": ["--out", "--overwrite", "--to"],
    "reproduce": ["--details", "--device", "--json", "--list", "--out", "--overwrite"],
    "train": [
        "--background-checkpoints",
        "--batch",
        "--batch-split",
        "--checkpoint-every",
        "--cluster",
        "--compile",
        "--config",
        "--device",
        "--engine",
        "--epochs",
        "--evaluate",
        "--evaluate-every",
        "--join",
        "--json",
        "--keep-best",
        "--keep-checkpoints",
        "--layer-groups",
        "--log-every",
        "--log-to",
        "--main",
        "--lr-scale",
        "--micro-batch",
        "--nodes",
        "--out",
        "--overwrite",
        "--pool",
        "--resume",
        "--seed",
        "--steps",
        "--strategy",
        "--task",
        "--timeout",
        "--workers",
    ],
}


def flags(command):
    return sorted(
        flag
        for param in command.params
        for flag in param.opts
        if flag.startswith("-") and flag not in ("-h", "--help", "--verbose")
    )


def test_commands_and_flags():
    group = typer.main.get_command(app)
    actual = {"": flags(group), **{name: flags(command) for name, command in group.commands.items()}}
    assert actual == {name: sorted(expected) for name, expected in FLAGS.items()}


def test_each_command_is_one_file_and_has_the_common_flags():
    commands = typer.main.get_command(app).commands
    files = {path.stem for path in Path(geartrain.cli.commands.__file__).parent.glob("[!_]*.py")}
    assert files | set(part_entry_points("geartrain.commands")) == set(commands)
    for command in commands.values():
        assert any(param.opts == ["--verbose"] for param in command.params), command.name


@pytest.mark.parametrize("command", FLAGS)
def test_short_help_flag(command, capsys):
    words = command.split()
    code, out, _ = run_cli(capsys, *words, "-h")
    assert (code, out) == (0, run_cli(capsys, *words, "--help")[1])


def test_every_flag_and_command_has_help():
    group = typer.main.get_command(app)
    for command in [group, *group.commands.values()]:
        assert command.help
        assert all(param.help for param in command.params if param.name != "help"), command.name


def test_help_needs_no_torch():
    lines = [
        "import sys",
        "from geartrain.cli.main import main",
        "try: main(['compare', '--help'])",
        "except SystemExit: pass",
    ]
    code = "\n".join([*lines, "sys.exit('torch' in sys.modules)"])
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "--strategies" in done.stdout


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_shells_complete_commands(shell):
    environment = {
        **os.environ,
        "_GEARTRAIN_COMPLETE": f"complete_{shell}",
        "COMP_WORDS": "geartrain comp",
        "COMP_CWORD": "1",
        "_TYPER_COMPLETE_ARGS": "geartrain comp",
        "_TYPER_COMPLETE_FISH_ACTION": "get-args",
    }
    done = subprocess.run([sys.executable, "-m", "geartrain"], env=environment, capture_output=True, text=True)
    assert done.returncode == 0 and "compare" in done.stdout and "check" not in done.stdout, done.stderr


@pytest.mark.extended
def test_a_pool_command_imports_neither_the_simulator_nor_a_web_client(tmp_path):
    command = [sys.executable, "-X", "importtime", "-m", "geartrain", "status"]
    done = subprocess.run(command, env={**os.environ, "GEARTRAIN_POOL": str(tmp_path)}, capture_output=True, text=True)
    modules = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "in no pool" in done.stderr and "nats" in " ".join(modules)
    assert not modules & {"aiohttp.client", "geartrain.simulator.cluster"}
