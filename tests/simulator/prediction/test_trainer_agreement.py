"""A prediction for the Trainer agrees with the recorded simulation of that job.

Source of the values: `benchmarks/accuracy/plan_agreement.py` at commit b3f984b3, which ran the Trainer on one simulated
A100, with PyTorch 2.13.0, Transformers 5.27.1 and PEFT 0.22.0. Never replace them with predictions.
"""

import json

import pytest

import geartrain as gt
from geartrain.simulator.cluster import typical_cluster
from geartrain.simulator.graph.framework_profiles import load_framework
from geartrain.simulator.models.hf_builtin_configs import NAMED_CONFIGS
from geartrain.simulator.models.workloads import get_workload

TOKENS_PER_STEP = 8192
MEMORY_TOLERANCE = 0.05
TIME_TOLERANCE = 0.1


@pytest.mark.extended
@pytest.mark.parametrize(
    ("preset", "changes", "tuning", "seq_len", "step_seconds", "peak_bytes"),
    [
        pytest.param("gpt2", {}, "full", 1024, 0.114329, 13_224_216_576, id="gpt2"),
        pytest.param("gpt-oss-20b", {"num_hidden_layers": 4}, "lora", 2048, 0.536759, 45_742_164_480, id="gpt-oss"),
    ],
)
def test_prediction_agrees_with_simulation(preset, changes, tuning, seq_len, step_seconds, peak_bytes, tmp_path):
    config = {**NAMED_CONFIGS[preset].config, **changes}
    (tmp_path / "config.json").write_text(json.dumps(config))
    run = gt.Run(
        workload=f"hf:{tmp_path}:tuning={tuning},seq_len={seq_len}",
        cluster=typical_cluster("a100-sxm4-80gb", 1),
        workers=1,
        batch=TOKENS_PER_STEP // seq_len,
        framework="transformers",
    )
    predicted = run.predict()
    assert predicted.memory[0].total == pytest.approx(peak_bytes, rel=MEMORY_TOLERANCE)
    assert predicted.step_time == pytest.approx(step_seconds, rel=TIME_TOLERANCE)


@pytest.mark.parametrize("kernel", ["matmul", "attention", "memory"])
def test_eager_code_has_one_set_of_kernel_efficiencies(kernel):
    timings = [load_framework(name).timing for name in ("eager", "transformers", "deepspeed")]
    assert len({getattr(timing, f"{kernel}_efficiency") for timing in timings}) == 1


@pytest.mark.parametrize(
    ("framework", "autocast", "attention"),
    [("transformers", True, "explicit"), ("deepspeed", False, "explicit"), ("megatron", False, "fused")],
)
def test_each_framework_runs_its_own_program(framework, autocast, attention):
    workload = load_framework(framework).adapt_workload(get_workload("gpt-oss-20b"))
    assert (workload.autocast, workload.recipe.attention, workload.element_size) == (autocast, attention, 4)
