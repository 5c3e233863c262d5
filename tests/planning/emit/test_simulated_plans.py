"""The files that `plan` writes run in their frameworks on simulated GPUs, with the planned time and memory.

Both sides share the model of a kernel's time. What is tested is that the plan knows which kernels, collectives and
buffers the framework uses with these files.
"""

import json
import os
import sys
from dataclasses import dataclass
from functools import cache

import pytest
from tests.user_scripts.frameworks.assets import write_assets

import geartrain as gt
from tests.planning.emit.launch import JOBS, capture_launch, simulate, torchrun_launch

pytestmark = [
    pytest.mark.newest_torch,
    pytest.mark.multi,
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.timeout(900),
]

TOLERANCE = 0.07
SEQ_LEN = 2048
LLAMA = f"llama3-8b:seq_len={SEQ_LEN}"
SHORT_LLAMA = f"{LLAMA},num_layers=4"
SMALL_LLAMA = f"{SHORT_LLAMA},hidden_size=2048,intermediate_size=8192,vocab_size=32000"
CONFIG_KEY_BY_OPTION = {
    "num_layers": "num_hidden_layers",
    "hidden_size": "hidden_size",
    "intermediate_size": "intermediate_size",
    "num_heads": "num_attention_heads",
    "num_kv_heads": "num_key_value_heads",
    "vocab_size": "vocab_size",
    "seq_len": "max_position_embeddings",
}
WITHOUT_TRANSFORMER_ENGINE = (
    "--transformer-impl=local",
    "--cross-entropy-fusion-impl=native",
    "--no-rope-fusion",
    "--no-bias-swiglu-fusion",  # a Triton kernel
    "--no-gradient-accumulation-fusion",
    "--no-masked-softmax-fusion",
    "--no-persist-layer-norm",
)


@dataclass(frozen=True)
class Case:
    emit: str
    workload: str = SHORT_LLAMA
    gpu: str = "h100"
    workers: int = 2
    batch: int = 8


CASES = {
    "accelerate-lora": Case("accelerate", f"{SHORT_LLAMA},tuning=lora", "rtx-4090", workers=1, batch=2),
    "accelerate-readme": Case("accelerate", f"{LLAMA},tuning=lora", "rtx-a6000", workers=1, batch=2),
    "accelerate-fsdp": Case("accelerate"),
    "deepspeed": Case("deepspeed"),
    "torchtitan": Case("torchtitan", f"llama3.2-1b:seq_len={SEQ_LEN}"),
    "geartrain": Case("geartrain", SMALL_LLAMA, "a100", batch=16),  # it reads all initial weights, for a checksum
    "megatron": Case("megatron", workers=1, batch=2),  # its local layers have no sequence parallelism
}
SLOW_CASES = ("accelerate-readme", "accelerate-fsdp", "deepspeed", "geartrain", "megatron", "torchtitan")


def simulate_files(folder, case):
    """Run train.sh with what a user has to add to it."""
    if case.emit in ("accelerate", "deepspeed"):  # the command that plan prints
        env = {"PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])}
        return simulate(folder, case.gpu, case.workers, ["--", "sh", "train.sh", "--dry-run"], env)
    if case.emit == "torchtitan":
        write_assets(folder)
        launch = torchrun_launch(folder, "--module", "torchtitan_job", "--config", "with_local_data")
        return simulate(folder, case.gpu, *launch)
    if case.emit == "megatron":
        (folder / "pretrain_gpt.py").symlink_to(JOBS / "pretrain_gpt.py")
        flags = "--mock-data", "--tokenizer-type=NullTokenizer", "--lr=1e-4", *WITHOUT_TRANSFORMER_ENGINE
        return simulate(folder, case.gpu, *torchrun_launch(folder, *flags))
    words, env = capture_launch(folder, "geartrain", "--task", f"{JOBS}/llama_task.py:task", "--out", "out")
    return simulate(folder, case.gpu, case.workers, ["-m", "geartrain", *words], env, "--no-share-ranks")


@pytest.fixture(scope="module")
def planned_over_simulated(tmp_path_factory):
    """A function that returns the ratios of a case's step time and allocated memory. It runs each case once."""

    @cache
    def ratios(name):
        case = CASES[name]
        plan = gt.plan(**vars(case), tokens="1B")
        folder = tmp_path_factory.mktemp(name)
        for file, text in plan.config_files.items():
            (folder / file).write_text(text)
        options = plan.plan.request.workload.recipe.model_options
        config = {key: options[option] for option, key in CONFIG_KEY_BY_OPTION.items()}
        (folder / "config.json").write_text(json.dumps({"model_type": "llama", **config}))
        simulated = simulate_files(folder, case)
        best = plan.plan.best
        return {
            "time": best.step_time / simulated["step_time"],
            "memory": best.analytical.peak_memory.total / simulated["memory"]["allocated"],
        }

    return ratios


# Planning for Megatron's unfused kernels gives 0.72 for time and 1.08 for memory.
MISSES = {
    ("megatron", "time"): "0.56: the plan is for Transformer Engine, the simulation has local layers",
    ("megatron", "memory"): "0.90: the plan is for Transformer Engine, the simulation has local layers",
}


def comparisons():
    for name in CASES:
        for quantity in ("time", "memory"):
            marks = [pytest.mark.slow] if name in SLOW_CASES else []
            if reason := MISSES.get((name, quantity)):
                marks.append(pytest.mark.xfail(reason=reason, raises=AssertionError, strict=True))
            yield pytest.param(name, quantity, marks=marks)


@pytest.mark.parametrize(("name", "quantity"), list(comparisons()))
def test_plan_agrees_with_the_simulation_of_its_files(name, quantity, planned_over_simulated):
    ratio = planned_over_simulated(name)[quantity]
    print(f"{name}: planned / simulated {quantity} = {ratio:.3f}")
    assert abs(ratio - 1) <= TOLERANCE
