"""Tests of everything that must work without importing PyTorch or Transformers, in a process that has neither.

That is help, listings, mistakes in arguments, and the strategies that `predict` uses by default.
"""

import contextlib
import io
import json
import subprocess
import sys

import pytest

from geartrain.cli.main import main
from geartrain.strategies import STRATEGY_REGISTRY

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]  # the first test runs all commands

BLOCKED_RUN = """
import contextlib, importlib.machinery, io, json, sys

class Blocker:
    def find_spec(self, name, path=None, target=None):
        if name in ("torch", "transformers"):
            return importlib.machinery.ModuleSpec(name, self, origin=f"/blocked/{name}/__init__.py")

    def create_module(self, spec):
        attempts.append(spec.name)  # the caller might swallow the error
        raise ModuleNotFoundError(f"{spec.name} is blocked", name=spec.name)

    def exec_module(self, module):
        pass

sys.meta_path.insert(0, Blocker())
from geartrain.cli.main import main

results = {}
for command in sys.argv[1:]:
    attempts = []
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        try:
            main(command.split())
        except SystemExit as leaving:
            code = leaving.code
    results[command] = {"code": code, "out": out.getvalue(), "err": err.getvalue(), "imports": attempts}
    results[command]["modules"] = list(sys.modules)
print(json.dumps(results))
"""

LAYOUTS = [name for name, reference in STRATEGY_REGISTRY.builtin.items() if ".model_parallel." in reference]
USED_BY_DEFAULT = ["single", *LAYOUTS, "ddp", "dear", "parameter_server"]
PREDICT = "predict --workload alexnet --cluster dgx-h100 --workers 2 --json --strategies"
PREDICTIONS = [f"{PREDICT} {name}" for name in USED_BY_DEFAULT]
BANDWIDTH_PREDICTION = "predict vgg16 --workers 8 --strategies ring,stanza --bandwidth 1Gbit/s,400Gbit/s"
NOT_SHIPPED = "predict --workload gpt2:num_layers=1,seq_len=24 --gpu h100 --workers 2 --json"
CONFIG = {"model_type": "llama", "hidden_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}

LISTINGS = [
    *(f"list {kind} --details" for kind in ("strategies", "tasks", "workloads", "clusters")),
    "list strategies powersgd --details",
    "list strategies fedavg",
    "list strategies fsdp:dp_shard=4 --json",
    "list tasks digits",
    "list workloads qwen3-8b",
    "list clusters dgx-h100",
    "--help",
    "train --help",
]
MISTAKES = [
    "list strategies dpp",
    "predict --workload gpt2 --strategies diloco,dpp",
    "predict --workload gpt2 --strategies fsdp:dp_shrad=2",
    "predict --workload lama3-8b",
    "predict --workload gpt2:seq_lenn=8",
    "predict --task digits --cluster ethernet-11g",
    "predict --workload gpt2 --gpu h10",
    "train --task digits --strategy dpp --out run",
    "compare --workload resnet51",
    "train --task digts --steps 3 --out run",
    "train --task digits --steps -3 --out run",
    "train --task digits --steps 3 --workers 0 --out run",
    "train --task digits --strategy ddp:bogus=1 --steps 3 --out run",
    "compare --task digits --strategies ddp,top_k:density=2",
    "compare --task digits --batch 0",
    "train --task digits --epochs -1 --out run",
    "compare --task digits --target-loss nan",
    "predict --workload gpt2 --strategies fedavg:period=often",
    "check --task digits --steps 0",
    "check --cluster dgx-h10 --task digits",
]
ANSWERS = [
    BANDWIDTH_PREDICTION,
    "predict --workload llama3-8b --gpu h100 --workers 8 --batch 16 --strategies fsdp",  # needs a remedy
    "predict --workload qwen3-0.6b:tuning=qlora,activation_checkpoint=blocks --gpu a10 --workers 1 --batch 1 --json",
    "predict --workload alexnet --workers 2,4 --json",
]
CACHED = [NOT_SHIPPED, "predict --workload hf:config.json:seq_len=16 --gpu h100 --workers 2 --json"]
NEED_TORCH = [
    NOT_SHIPPED.replace("seq_len=24", "seq_len=25"),
    f"{PREDICT} powersgd",
    f"{PREDICT} auto",
    "train --task digits --steps 3 --out run",
]
FIRST_PREDICTION = "predict --workload gpt2 --gpu h100 --workers 1"


def run_here(command):
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err), pytest.raises(SystemExit) as caught:
        main(command.split())
    return {"code": caught.value.code, "out": out.getvalue(), "err": err.getvalue()}


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """Return the results of all commands by command, with PyTorch and without it."""
    folder = tmp_path_factory.mktemp("without_torch")
    (folder / "config.json").write_text(json.dumps(CONFIG))
    (folder / "train.py").touch()
    commands = [*LISTINGS, *MISTAKES, *ANSWERS, *CACHED, *PREDICTIONS]
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        patch.setattr("geartrain.simulator.models.trace_cache.MIN_TRACE_SECONDS", 0.0)
        with_torch = {command: run_here(command) for command in commands}
        argv = [sys.executable, "-c", BLOCKED_RUN, FIRST_PREDICTION, *commands, *NEED_TORCH]
        done = subprocess.run(argv, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    without_torch = json.loads(done.stdout)
    return {command: (with_torch.get(command), result) for command, result in without_torch.items()}


@pytest.mark.parametrize("command", [*LISTINGS, *ANSWERS, *CACHED])
def test_command_gives_the_same_answer_without_torch(runs, command):
    expected, actual = runs[command]
    assert actual["imports"] == [], actual["code"]
    assert actual["code"] == expected["code"] != 2, actual["err"]
    assert actual["out"] == expected["out"] != ""


@pytest.mark.parametrize("command", PREDICTIONS, ids=lambda command: command.split()[-1])
def test_strategy_is_predicted_or_refused_without_torch(runs, command):
    expected, actual = runs[command]
    assert actual["imports"] == []
    assert {key: actual[key] for key in expected} == expected


@pytest.mark.parametrize("command", MISTAKES)
def test_mistake_is_reported_without_torch(runs, command):
    expected, actual = runs[command]
    assert actual["imports"] == []
    assert actual["code"] == 2
    assert actual["err"] == expected["err"]


@pytest.mark.parametrize("command", NEED_TORCH)
def test_command_that_needs_torch_says_how_to_install_it(runs, command):
    _, actual = runs[command]
    assert actual["imports"] == ["torch"]
    assert actual["code"] == 2
    assert "pip install torch" in actual["err"]


def test_predict_imports_nothing_for_pages_files_and_logs(runs):
    _, actual = runs[FIRST_PREDICTION]
    assert actual["code"] == 0
    assert not {"jinja2", "yaml", "tomlkit", "geartrain.core.trace.rank_log"} & set(actual["modules"])
