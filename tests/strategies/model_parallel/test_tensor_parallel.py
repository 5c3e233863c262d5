"""Tensor parallelism on PyTorch's `parallelize_module`: what is split, and the same numbers, times and memory."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from geartrain.api.run import Run
from geartrain.common.errors import NotFinite, StrategyError
from geartrain.models.settings import Settings
from geartrain.models.tasks import get_task
from geartrain.models.tracing.model import Model, adamw, traced
from geartrain.models.tracing.preset import class_loss
from geartrain.models.zoo.gpt2 import GPT2Size, gpt2
from geartrain.models.zoo.llama import LlamaSize, llama
from geartrain.perf.capture.tp_analysis import splits_and_blocks
from geartrain.perf.memory import highest
from geartrain.perf.workload.choices import checkpointed, with_master_weights
from geartrain.perf.workload.split import split_workload
from geartrain.strategies import parse
from geartrain.training.trainer import Training
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER, train
from tests.conformance.tasks import Exploding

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
    return Model(module=module, inputs=[torch.empty(1, 32, dtype=torch.long)], loss=class_loss, optimizer=adamw)


def step(found):
    return traced(found, Settings(), name="small", source="made for tests")


@pytest.mark.parametrize("name", SIZES)
def test_attention_is_split_by_heads_and_what_follows_by_features(name):
    attention, maps = step(model(name)).splits[:2]
    assert attention.columns == tuple(f"block0.attention.{part}" for part in ("query", "key", "value"))
    assert (attention.rows, attention.pieces) == (("block0.attention.out",), 4)
    assert maps.rows[0].endswith("narrow") and maps.pieces == {"gpt2": 256, "llama": 160}[name]


class Residual(nn.Module):
    """What the first map returns is needed whole; the outputs of the third are normalised."""

    def __init__(self):
        super().__init__()
        self.first, self.second, self.third, self.fourth = (nn.Linear(8, 8) for _ in range(4))
        self.norm = nn.LayerNorm(8)

    def forward(self, x):
        x = x + self.second(x + self.first(x))
        return self.fourth(self.norm(self.third(x)))


def test_what_is_needed_whole_is_not_split():
    with torch.device("meta"):
        module = Residual()
        assert splits_and_blocks(module, lambda: module(torch.empty(3, 8)))[0] == ()


@pytest.mark.parametrize("name", SIZES)
def test_a_workers_part_is_the_step_of_a_model_with_smaller_maps(name):
    whole = step(model(name))

    def smaller(module):
        for split in whole.splits:
            for path in (*split.columns, *split.rows):
                parent, _, last = path.rpartition(".")
                linear = module.get_submodule(path)
                taken, made = linear.in_features, linear.out_features
                taken, made = (taken, made // 2) if path in split.columns else (taken // 2, made)
                setattr(module.get_submodule(parent), last, nn.Linear(taken, made, bias=linear.bias is not None))

    real = step(model(name, smaller))
    assert_alike(split_workload(whole, 2), real)
    # What a block has that is computed again is known as one sum, so memory is too high: by half in a model of two
    # blocks, by a third in one of twelve. docs/memory.md says so.
    assert_alike(split_workload(checkpointed(whole, "blocks"), 2), checkpointed(real, "blocks"), memory=0.5)
    mixed = (with_master_weights(replace(each, element_size=2, dtype="bf16")) for each in (whole, real))
    assert_alike(split_workload(next(mixed), 2), next(mixed))


def assert_alike(mine, real, memory=0.01):
    assert [parameter.shape for parameter in mine.parameters] == [parameter.shape for parameter in real.parameters]
    for field in ("flop", "bytes", "fixed_bytes"):
        for way in ("forward", "backward"):
            mine_sum, real_sum = (sum(getattr(one, f"{way}_{field}") for one in each.layers) for each in (mine, real))
            assert mine_sum == pytest.approx(real_sum, rel=1e-6), (way, field)
    for moment in ("forward", "backward_kept", "backward_fresh"):
        mine_most, real_most = (highest(getattr(each.memory, moment), 64) for each in (mine, real))
        assert mine_most == pytest.approx(real_most, rel=memory), moment
    assert mine.memory.update == pytest.approx(real.memory.update, rel=0.01)


@pytest.mark.parametrize("name", ["digits", "characters"])
def test_the_losses_of_one_process(name):
    """Two groups of two: sums are made in another order."""
    task = get_task(name)
    split, plain = (
        train(SIMULATED, parse(text), task, workers, steps=2)
        for text, workers in (("tensor_parallel:tp=2", 4), ("synchronous", 2))
    )
    for worker in range(4):
        assert split[worker]["losses"] == pytest.approx(plain[worker // 2]["losses"], rel=1e-5)


@pytest.mark.parametrize("text", ["tensor_parallel:tp=2", "tensor_parallel:tp=4"])
def test_the_closed_form_is_the_simulation(text):
    run = Run(workload=model("llama"), cluster="ethernet-10g", workers=4, strategy=text, batch=8)
    closed, simulated = run.predict(), run.predict(simulate=True)
    assert closed.step_time == pytest.approx(simulated.step_time, rel=1e-6)
    assert closed.bytes_per_rank == simulated.bytes_per_rank
    assert closed.messages_per_rank == simulated.messages_per_rank


def test_a_loss_that_is_not_finite_stops_all_groups():
    """That of the second group, whose two workers see it themselves."""
    training = Training(strategy=parse("tensor_parallel:tp=2"), task=Exploding(rank=1, step=2), steps=5, batch=6)
    ends = {}

    def main(ctx):
        try:
            ends[ctx.rank] = training(ctx)["stopped"]
        except NotFinite as error:
            ends[ctx.rank] = error.step

    SIMULATED.run(main, CLUSTER, workers=4)
    assert ends == dict.fromkeys(range(4), 2)


def test_sizes_that_do_not_fit():
    with pytest.raises(StrategyError, match="tp=1 splits nothing"):
        parse("tensor_parallel:tp=1")
    with pytest.raises(StrategyError, match="6 workers make no whole groups of tp=4"):
        parse("tensor_parallel:tp=4").roles(6)
