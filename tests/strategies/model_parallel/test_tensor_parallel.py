"""Tests of tensor parallelism: sharding, losses, time and memory."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from geartrain.common.errors import NonFiniteLossError, StrategyError
from geartrain.compare.conformance.claims import Claims
from geartrain.core.layout import BlockPlan, ParallelLayout
from geartrain.core.model.analysis.tp_analysis import analyze_tensor_parallelism
from geartrain.core.task.rng import fork_rng
from geartrain.simulator.cluster import Placement
from geartrain.simulator.graph.cost import layout_cost
from geartrain.simulator.memory import total_bytes
from geartrain.simulator.models.tracing.model_preset import classification_loss
from geartrain.simulator.models.tracing.traceable_model import Model, adamw, trace_model
from geartrain.simulator.models.workload_options import WorkloadOptions
from geartrain.simulator.runs.run import Run
from geartrain.simulator.workload.transforms import with_activation_checkpointing
from geartrain.strategies import parse
from geartrain.tasks.models.gpt2 import GPT2Size, gpt2
from geartrain.tasks.registry import get_task
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER, train
from tests.conformance.tasks import InfiniteLossTask
from tests.conformance.test_conformance import assert_passed, checks
from tests.llama import LlamaSize, llama
from tests.strategies.model_parallel.reference import mlp_recipe, residual_mlp

SIZES = {
    "gpt2": lambda: gpt2(GPT2Size(hidden_size=64, num_layers=2, num_heads=4, seq_len=32, vocab_size=100)),
    "llama": lambda: llama(
        LlamaSize(hidden_size=64, num_layers=2, num_heads=4, seq_len=32, vocab_size=100, intermediate_size=160)
    ),
}


def model(name, change=lambda module: None):
    with torch.device("meta"):
        module = SIZES[name]()
        change(module)
    return Model(
        module=module, inputs=[torch.empty(1, 32, dtype=torch.long)], loss=classification_loss, optimizer=adamw
    )


def trace_workload(found):
    return trace_model(found, WorkloadOptions(), name="small", source="made for tests")


@pytest.mark.parametrize("name", SIZES)
def test_attention_is_sharded_by_heads_and_mlp_by_features(name):
    attention, maps = trace_workload(model(name)).tp_pairs[:2]
    assert attention.columns == tuple(f"block0.attention.{part}" for part in ("query", "key", "value"))
    assert (attention.rows, attention.num_slices) == (("block0.attention.out",), 4)
    assert maps.rows[0].endswith("down_proj") and maps.num_slices == {"gpt2": 256, "llama": 160}[name]


class Residual(nn.Module):
    """Model whose linear outputs are needed unsharded, by a residual addition and a layer norm."""

    def __init__(self):
        super().__init__()
        self.first, self.second, self.third, self.fourth = (nn.Linear(8, 8) for _ in range(4))
        self.norm = nn.LayerNorm(8)

    def forward(self, x):
        x = x + self.second(x + self.first(x))
        return self.fourth(self.norm(self.third(x)))


def test_layers_needing_full_outputs_are_not_sharded():
    with torch.device("meta"):
        module = Residual()
        assert analyze_tensor_parallelism(module, lambda: module(torch.empty(3, 8)))[0] == ()


@pytest.mark.extended
@pytest.mark.parametrize("name", SIZES)
def test_sharded_workload_matches_model_with_smaller_layers(name):
    whole = trace_workload(model(name))

    def smaller(module):
        for split in whole.tp_pairs:
            for path in (*split.columns, *split.rows):
                parent, _, last = path.rpartition(".")
                linear = module.get_submodule(path)
                taken, made = linear.in_features, linear.out_features
                taken, made = (taken, made // 2) if path in split.columns else (taken // 2, made)
                setattr(module.get_submodule(parent), last, nn.Linear(taken, made, bias=linear.bias is not None))

    real = trace_workload(model(name, smaller))
    for checkpoint in ("none", "blocks"):
        split, small = (
            layout_cost(
                with_activation_checkpointing(workload, checkpoint),
                ParallelLayout(mesh=(("tp", tp),), default=BlockPlan(tensor=("tp",))),
                Placement(CLUSTER, tp),
                64,
            )
            for workload, tp in ((whole, 2), (real, 1))
        )
        assert split.compute == pytest.approx(small.compute, rel=1e-6)
        assert split.memory["parameters"] == small.memory["parameters"]
        assert total_bytes(split.memory) == pytest.approx(total_bytes(small.memory), rel=0.05)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["digits", "characters"])
def test_losses_match_unsharded_training(name):
    """Two groups of two: sums are made in another order."""
    task = get_task(name)
    split, plain = (
        train(SIMULATED, parse(text), task, workers, steps=2)
        for text, workers in (("tensor_parallel:tp=2", 4), ("ddp", 2))
    )
    for worker in range(4):
        assert split[worker]["losses"] == pytest.approx(plain[worker // 2]["losses"], rel=1e-5)


@pytest.mark.parametrize(("text", "tolerance"), [("tensor_parallel:tp=2", 0.05), ("tensor_parallel:tp=4", 1e-6)])
def test_cost_model_matches_simulation(text, tolerance):
    """With replicas, gradient and activation all-reduces overlap, and only the simulator makes them share links."""
    run = Run(workload=model("llama"), cluster="ethernet-10g", workers=4, strategy=text, batch=8)
    # In a launch-bound step, the step graph counts stalls that the host hides as overlap, and the simulator does not.
    run = replace(run, framework="eager:overlap_slowdown=0")
    closed, simulated = run.predict(), run.predict(simulate=True)
    assert closed.step_time == pytest.approx(simulated.step_time, rel=tolerance)
    assert closed.bytes_per_rank == simulated.bytes_per_rank
    assert closed.messages_per_rank == simulated.messages_per_rank


@pytest.mark.extended
def test_conformance_checks_pass():
    suite, strategy = (
        checks(mlp_recipe(residual_mlp).task(max_grad_norm=None), 2, tolerance=1e-5),
        parse("tensor_parallel"),
    )
    for check in (suite.check_matches_single_process, suite.check_predicted_traffic, suite.check_resume):
        assert_passed(check(strategy))
    for equivalence in Claims.of(strategy).equivalences():
        if equivalence.num_workers is None:
            assert_passed(suite.check_declared_equivalence(equivalence))


class SplittableInfiniteLossTask(InfiniteLossTask):
    def build_model(self, seed):
        with fork_rng(seed):
            return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 2))


def test_nonfinite_loss_stops_all_groups():
    """The loss becomes non-finite in the second group, on both of its workers."""
    training = Trainer(
        strategy=parse("tensor_parallel:tp=2"), task=SplittableInfiniteLossTask(rank=1, step=2), steps=5, batch=6
    )
    ends = {}

    def main(ctx):
        try:
            ends[ctx.rank] = training(ctx).nonfinite_step
        except NonFiniteLossError as error:
            ends[ctx.rank] = error.step

    SIMULATED.run(main, CLUSTER, workers=4)
    assert ends == dict.fromkeys(range(4), 2)


def test_invalid_tp_size_raises():
    with pytest.raises(StrategyError, match=r"tp=1.*ddp"):
        parse("tensor_parallel:tp=1")
    with pytest.raises(StrategyError, match=r"tp=4\b.*\b6"):
        parse("tensor_parallel:tp=4").roles(6)
