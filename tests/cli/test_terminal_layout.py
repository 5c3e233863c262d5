"""Every command starts with its answer, fits 80 columns and prints few digits, in a pipe and on a wide terminal."""

import os
import re
import shlex
from unittest.mock import patch

import pytest
from rich.text import Text
from typer.main import get_command

from geartrain.cli.app import app
from geartrain.strategies import STRATEGY_REGISTRY
from tests.cli.calls import run_cli
from tests.printed_text import without_table_rows

COMMANDS = get_command(app).commands
DIGITS = "--task digits --cluster ethernet-1g"
STRATEGIES = "--strategies ddp,parameter_server:servers=2,chunk_size=64KiB,overlap=true"

FIRST_LINES = {
    f"compare {DIGITS} {STRATEGIES} --workers 2 --steps 2 --jobs 1": "2 workers are no faster",
    f"compare {DIGITS} --strategies ddp --workers 2 --steps 2 --seeds 0,1 --jobs 1": ".*no faster.*\nddp takes",
    "compare --workload alexnet --cluster ethernet-1g --strategies single --workers 1 --batch 99999 --steps 1": (
        "1 of 1 run would not fit in memory"
    ),
    f"predict {DIGITS} --workers 2": "Fits in .* A step takes",
    f"predict {DIGITS},ethernet-10g {STRATEGIES} --workers 2,4": "Fastest is",
    "predict --workload alexnet --gpu t4 --workers 1 --batch 8192": "(?s)Does not fit.*--micro-batch",
    f"predict {DIGITS} {STRATEGIES} --bandwidth 1Gbit/s,10Gbit/s": "Fastest",
    f"train {DIGITS} --engine simulated --steps 2 --out run --overwrite": "Trained digits for 2 steps: .* accuracy",
    "check --task digits --steps 2": r"\d+ checks passed",
    "reproduce --list": "42 papers",
    "doctor": "Nothing wrong was found",
    "serve --address vm:port": "invalid server address",
    "invite my.laptop": "invalid name",
    "join": "this machine has not joined",
    "logs laptop": "this machine is in no pool",
    "run missing.py": "there is no script",
    "status missing": "cannot read the invite",
    "list strategies": "exact: ",
    "list clusters": r"\d+ clusters",
    "list clusters dgx-h100": "dgx-h100",
    "list tasks": r"\d+ tasks",
    "list workloads": r"\d+ workloads",
    "predict --workload unknown": "unknown workload",
    **{f"{name} {'missing-' * 6}": "(?s)(?!\\w+Error).*missing-" for name in ("report", "report --to csv:a")},
}


def run_within_80_columns(capsys, *args):
    with patch.dict(os.environ):  # `doctor` sets the variables of a launcher
        _, out, err = run_cli(capsys, *args)
    text = Text.from_ansi((out + err).replace("\r", "\n")).plain
    lines = [line for line in text.splitlines() if not re.match("geartrain |torchrun ", line)]
    if "--details" in args:  # its tables may have too many columns
        lines = without_table_rows(lines)
    assert [line for line in lines if len(line) > 80] == []
    return text


@pytest.mark.extended
@pytest.mark.parametrize("command", FIRST_LINES)
def test_output_starts_with_the_answer_and_fits(command, capsys, workdir, monkeypatch):
    name, *args = shlex.split(command)
    text = run_within_80_columns(capsys, name, *args)
    assert re.match(FIRST_LINES[command], text), text
    assert not re.findall(r"[Ll]emma|\w\(e?s\)|\b[1-9]\d*\.\d{3,}", text)
    assert "not fit in" not in text.splitlines()[0] or re.search("To fit|Try ", text)

    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("COLUMNS", "200")
    details = ["--details" for param in COMMANDS[name].params if param.name == "details"]
    assert re.match(FIRST_LINES[command], run_within_80_columns(capsys, name, *details, *args))


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("train --nproc_per_node 2", "--workers N"),
        ("train --worker 2", "--workers"),
        ("train --ranks 2", "No such option"),
        ("compare --task mine.py", "mine.py:NAME"),
        ("compare --task digits --seeds 0", "--seeds 0,"),
        ("compare --task digits --strategies DILOCO", "did you mean 'diloco'"),
        ("predict --workload phi-99", "hf:ID"),
        ("predict --workload llama3-8b:lora", "llama3-8b:tuning=lora"),
        ("predict --workload gpt2:rank=8", "did you mean 'lora_rank'"),
    ],
)
def test_common_mistakes_get_short_advice(command, advice, capsys):
    text = run_within_80_columns(capsys, *command.split())
    assert advice in " ".join(text.split()) and len(text.splitlines()) <= 6


@pytest.mark.extended
def test_help_lists_each_command_and_option_once(capsys):
    assert {command.split()[0] for command in FIRST_LINES} == set(COMMANDS)
    listed = re.findall(r"^  (\w+) ", run_within_80_columns(capsys, "--help"), re.MULTILINE)
    assert sorted(listed) == sorted(COMMANDS)
    for name, command in COMMANDS.items():
        options = run_within_80_columns(capsys, name, "--help").partition("Examples:")[0]
        flags = [flag for param in command.params for flag in param.opts if flag.startswith("--")]
        assert sorted(re.findall(r"^  (?:-\w, )?(--[\w-]+)", options, re.MULTILINE)) == sorted([*flags, "--help"])


@pytest.mark.extended
def test_strategy_descriptions_fit(capsys):
    for name in STRATEGY_REGISTRY:
        run_within_80_columns(capsys, "list", "strategies", name, "--details")
