"""Pins the list of commands and flags, so that adding one is a deliberate decision."""

import os
import subprocess
import sys

import pytest
import typer

from geartrain.cli.app import app

FLAGS = {
    "": ["--install-completion", "--show-completion", "--version"],
    "calibrate": [
        "--details",
        "--batch",
        "--cluster",
        "--device",
        "--engine",
        "--overwrite",
        "--json",
        "--out",
        "--profile",
        "--quick",
        "--ranks",
        "--workers",
        "--sizes",
        "--task",
        "--trace",
    ],
    "check": [
        "--batch",
        "--cluster",
        "--ignore",
        "--json",
        "--module",
        "--ranks",
        "--workers",
        "--seed",
        "--steps",
        "--strategies",
        "--task",
        "-m",
    ],
    "clusters": ["--details", "--json"],
    "compare": [
        "--details",
        "--batch",
        "--batch-split",
        "--charge-evaluation",
        "--checkpoint-every",
        "--cluster",
        "--compute",
        "--engine",
        "--evaluate-every",
        "--jobs",
        "--json",
        "--keep-models",
        "--lr-scales",
        "--max-restarts",
        "--out",
        "--overwrite",
        "--plot",
        "--ranks",
        "--workers",
        "--resume",
        "--seeds",
        "--steps",
        "--strategies",
        "--target-loss",
        "--target-metric",
        "--task",
        "--timeout",
        "--trust",
        "--workload",
    ],
    "doctor": ["--json"],
    "emulate": [
        "--clean",
        "--details",
        "--cluster",
        "--compute",
        "--json",
        "--overwrite",
        "--timeout",
        "--ranks",
        "--workers",
        "--torchrun",
        "--trace",
    ],
    "export": ["--overwrite", "--to"],
    "plan": [
        "--emit",
        "--details",
        "--framework",
        "--gpu",
        "--max-time",
        "--price",
        "--tokens",
        "--completed-steps",
        "--batch",
        "--cluster",
        "--compute",
        "--min-efficiency",
        "--json",
        "--out",
        "--overwrite",
        "--ranks",
        "--workers",
        "--statistics",
        "--task",
        "--workload",
    ],
    "predict": [
        "--details",
        "--gpu",
        "--measured-step-time",
        "--runs",
        "--framework",
        "--batch",
        "--batch-per-worker",
        "--cluster",
        "--compute",
        "--json",
        "--ranks",
        "--workers",
        "--batch-split",
        "--simulate",
        "--strategies",
        "--task",
        "--workload",
    ],
    "report": ["--out", "--overwrite"],
    "run": [
        "--details",
        "--json",
        "--max-restarts",
        "--module",
        "--overwrite",
        "--timeout",
        "--ranks",
        "--workers",
        "--trace",
        "-m",
    ],
    "simulate": [
        "--cluster",
        "--compute",
        "--fake-cuda",
        "--json",
        "--module",
        "--overwrite",
        "--ranks",
        "--workers",
        "--gpu",
        "--shapes-only",
        "--share-ranks",
        "--real-clock",
        "--repeatable",
        "--details",
        "--steps",
        "--seed",
        "--trace",
        "-m",
    ],
    "strategies": ["--details", "--json"],
    "sweep": [
        "--details",
        "--framework",
        "--batch",
        "--batch-per-worker",
        "--cluster",
        "--compute",
        "--json",
        "--out",
        "--overwrite",
        "--ranks",
        "--workers",
        "--batch-split",
        "--simulate",
        "--strategies",
        "--task",
        "--vary",
        "--workload",
    ],
    "tasks": ["--details", "--json"],
    "train": [
        "--batch",
        "--checkpoint-every",
        "--cluster",
        "--engine",
        "--evaluate",
        "--evaluate-every",
        "--json",
        "--layer-groups",
        "--max-restarts",
        "--out",
        "--overwrite",
        "--ranks",
        "--workers",
        "--resume",
        "--seed",
        "--steps",
        "--strategy",
        "--task",
        "--timeout",
    ],
    "validate": [
        "--details",
        "--runs",
        "--files",
        "--json",
        "--only",
        "--out",
        "--overwrite",
        "--quick",
        "--resume",
        "--trust",
    ],
    "workloads": ["--details", "--json"],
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
    assert done.returncode == 0 and "compare" in done.stdout and "calibrate" not in done.stdout, done.stderr
