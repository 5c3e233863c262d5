"""A prediction for the Trainer agrees with the simulation of that job."""

import pytest

from benchmarks.accuracy.plan_agreement import MEMORY_TOLERANCE, TIME_TOLERANCE, predicted_over_simulated
from geartrain.simulator.graph.framework_profiles import load_framework
from geartrain.simulator.models.workloads import get_workload


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize(("preset", "tuning"), [("gpt2", "full"), ("gpt-oss-20b", "lora")])
def test_prediction_agrees_with_simulation(preset, tuning):
    memory, time = predicted_over_simulated(preset, tuning)
    assert memory == pytest.approx(1, abs=MEMORY_TOLERANCE)
    assert time == pytest.approx(1, abs=TIME_TOLERANCE)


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
