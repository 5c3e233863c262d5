"""Plans agree with recorded simulations of the files that they emit.

Source of the values: this test at commit b3f984b3, which ran each plan's train.sh in its framework under
`geartrain simulate --shapes-only --repeatable`. It used PyTorch 2.16.0, Transformers 5.27.1, Accelerate 1.16.0,
PEFT 0.22.0, DeepSpeed 0.20.3, torchtitan 0.4.0 and Megatron-core 0.21.0. Never replace them with predictions.

They are not GPU measurements: both sides share the model of a kernel's time. The test shows that a plan counts the
kernels, collectives and buffers that the framework uses with these files.
"""

from dataclasses import dataclass
from functools import cache

import pytest

import geartrain as gt
from geartrain.auto.layout_search.space import CandidateLayout

# Traces differ slightly between PyTorch releases, so the plans use the release of the simulations.
pytestmark = [pytest.mark.newest_torch, pytest.mark.filterwarnings("ignore")]

TOLERANCE = 0.07
SEQ_LEN = 2048
LLAMA = f"llama3-8b:seq_len={SEQ_LEN}"
SHORT_LLAMA = f"{LLAMA},num_layers=4"
SMALL_LLAMA = f"{SHORT_LLAMA},hidden_size=2048,intermediate_size=8192,vocab_size=32000"


@dataclass(frozen=True, kw_only=True)
class Simulation:
    """A simulated job, with its step time in seconds and its peak allocated memory in bytes."""

    emit: str
    workload: str
    gpu: str
    layout: CandidateLayout
    step_time: float
    memory: int


SIMULATIONS = {
    "accelerate-lora": Simulation(
        emit="accelerate",
        workload=f"{SHORT_LLAMA},tuning=lora",
        gpu="rtx-4090",
        layout=CandidateLayout(ranks=1, batch=2, num_microbatches=2),
        step_time=0.256117,
        memory=8_874_734_080,
    ),
    "accelerate-lora-8b": Simulation(
        emit="accelerate",
        workload=f"{LLAMA},tuning=lora",
        gpu="rtx-a6000",
        layout=CandidateLayout(ranks=1, batch=2, num_microbatches=2),
        step_time=2.088516,
        memory=34_219_176_448,
    ),
    "accelerate-fsdp": Simulation(
        emit="accelerate",
        workload=SHORT_LLAMA,
        gpu="h100",
        layout=CandidateLayout(ranks=2, batch=8, dp_shard=2, sharding="zero3_no_reshard"),
        step_time=0.202744,
        memory=34_843_881_472,
    ),
    "deepspeed": Simulation(
        emit="deepspeed",
        workload=SHORT_LLAMA,
        gpu="h100",
        layout=CandidateLayout(ranks=2, batch=8, dp_shard=2),
        step_time=0.215638,
        memory=37_884_465_664,
    ),
    "torchtitan": Simulation(
        emit="torchtitan",
        workload=f"llama3.2-1b:seq_len={SEQ_LEN}",
        gpu="h100",
        layout=CandidateLayout(ranks=2, batch=8, dp_shard=2, sharding="zero3_no_reshard"),
        step_time=0.193586,
        memory=23_097_826_816,
    ),
    "geartrain": Simulation(
        emit="geartrain",
        workload=SMALL_LLAMA,
        gpu="a100",
        layout=CandidateLayout(ranks=2, batch=16, dp_shard=2, sharding="zero3_no_reshard"),
        step_time=0.234427,
        memory=16_678_149_120,
    ),
    "megatron": Simulation(
        emit="megatron",
        workload=SHORT_LLAMA,
        gpu="h100",
        layout=CandidateLayout(ranks=1, batch=2, sharding="zero1"),
        step_time=0.197970,
        memory=43_968_853_504,
    ),
}
MEGATRON_MISS = pytest.mark.xfail(
    reason="0.51 of the time and 0.90 of the memory: the plan is for Transformer Engine, which was not simulated",
    raises=AssertionError,
    strict=True,
)
COMPARISONS = [pytest.param(name, marks=[MEGATRON_MISS] if name == "megatron" else []) for name in SIMULATIONS]


@cache
def best_candidate(name):
    job = SIMULATIONS[name]
    result = gt.plan(
        job.workload, emit=job.emit, gpu=job.gpu, workers=job.layout.ranks, batch=job.layout.batch, tokens="1B"
    )
    return result.plan.best


@pytest.mark.parametrize("name", SIMULATIONS)
def test_plan_chooses_the_layout_that_was_simulated(name):
    assert best_candidate(name).layout == SIMULATIONS[name].layout


@pytest.mark.parametrize("name", COMPARISONS)
def test_step_time_agrees_with_the_simulation(name):
    assert best_candidate(name).step_time == pytest.approx(SIMULATIONS[name].step_time, rel=TOLERANCE)


@pytest.mark.parametrize("name", COMPARISONS)
def test_memory_agrees_with_the_simulation(name):
    memory = best_candidate(name).analytical.peak_memory.total
    assert memory == pytest.approx(SIMULATIONS[name].memory, rel=TOLERANCE)
