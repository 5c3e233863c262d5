"""Installs the wheel into empty environments, and runs the commands that a new user starts with."""

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder
from packaging.version import Version

pytestmark = [pytest.mark.multi, pytest.mark.timeout(1800)]

ROOT = Path(__file__).parents[1]
CLASSIFIERS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]
PYTHON_VERSIONS = [classifier.split()[-1] for classifier in CLASSIFIERS if "Python :: 3." in classifier]


def install(python, *options):
    """Install the wheel as a tool in the current folder. uv finds or downloads the version of Python."""
    (wheel,) = WheelBuilder(str(ROOT)).build(directory=os.getcwd(), versions=["standard"])
    folders = {"UV_TOOL_DIR": os.path.abspath("tools"), "UV_TOOL_BIN_DIR": os.path.abspath("bin")}
    command = [sys.executable, "-m", "uv", "tool", "install", "--python", python, *options, wheel]
    subprocess.run(command, env=os.environ | folders, check=True)


def run(arguments, exit_code=0):
    """Run the installed command, and return its JSON."""
    name, *options = arguments.split()
    done = subprocess.run(["bin/geartrain", name, "--json", *options], capture_output=True, text=True)
    assert done.returncode == exit_code, done.stderr
    return json.loads(done.stdout)


@pytest.mark.extended
def test_predict_works_without_pytorch(workdir):
    (workdir / "excludes.txt").write_text("torch\n")
    install(sys.executable, "--excludes", "excludes.txt", "--constraints", ROOT / "constraints.txt")
    assert not list(workdir.glob("tools/geartrain/lib/*/site-packages/torch"))
    answer = run("predict llama3-8b --lora --seq-len 2048 --gpu 2xh100 --batch 2")
    assert answer["predictions"][0]["fits"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("platform", "wheel_tag"),
    [
        ("aarch64-apple-darwin", "macosx_14_0_arm64"),
        ("x86_64-pc-windows-msvc", "win_amd64"),
        ("aarch64-manylinux_2_28", "manylinux_2_28_aarch64"),
    ],
)
def test_dependencies_have_wheels_for_other_platforms(platform, wheel_tag, workdir, monkeypatch):
    monkeypatch.setenv("MACOSX_DEPLOYMENT_TARGET", "14.0")
    options = ["--python-version", PYTHON_VERSIONS[0], "--only-binary", ":all:"]
    (workdir / "excludes.txt").write_text("torch\n")
    command = [sys.executable, "-m", "uv", "pip", "compile", ROOT / "pyproject.toml", "--extra", "transformers"]
    subprocess.run([*command, *options, "--python-platform", platform, "--excludes", "excludes.txt"], check=True)

    # Resolving PyTorch would download gigabytes from an index that does not serve metadata separately.
    command = [sys.executable, "-m", "pip", "index", "versions", "torch", "--json", "--platform", wheel_tag]
    newest = json.loads(subprocess.check_output([*command, *options]))["latest"]
    assert Version(newest) >= Version("2.10")


@pytest.mark.slow
@pytest.mark.parametrize("python", [PYTHON_VERSIONS[0], PYTHON_VERSIONS[-1]])
def test_commands_work_with_the_newest_dependencies(python, workdir):
    install(python)

    predicted = run("predict --workload gpt3-1.3b:num_layers=1,seq_len=24 --gpu h100 --workers 2")
    assert predicted["predictions"][0]["fits"]

    training = "train --task digits --strategy fsdp --workers 2 --steps 4"
    real = run(f"{training} --out real")
    simulated = run(f"{training} --out simulated --engine simulated --cluster ethernet-1g")
    assert simulated["quality"]["losses"] == pytest.approx(real["quality"]["losses"], rel=1e-4)
