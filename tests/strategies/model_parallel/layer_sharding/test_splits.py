"""Tests of split planning and verification, against unsplit models in one process."""

from functools import wraps

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from geartrain.common.errors import StrategyError
from geartrain.core.layout import BlockPlan, ParallelLayout
from geartrain.core.task.definition import Task
from geartrain.strategies.model_parallel.layer_sharding.activation_splits import BatchGatherSplit
from geartrain.strategies.model_parallel.layer_sharding.base import apply_splits
from geartrain.strategies.model_parallel.layer_sharding.experts import EmbeddingTableSplit, ExpertSplit
from geartrain.strategies.model_parallel.layer_sharding.planner import plan_splits
from geartrain.strategies.model_parallel.layer_sharding.thread_ranks import run_ranks_as_threads
from geartrain.strategies.model_parallel.layer_sharding.verification_model import (
    copy_sharing_weights,
    copy_with_random_weights,
)
from geartrain.strategies.model_parallel.layer_sharding.vocab_parallel import VocabHeadSplit
from tests.architectures import ARCHITECTURES
from tests.plain_loop import grouped_adamw

CPU, AXES = torch.device("cpu"), ("x",)
TP, SP, CP = BlockPlan(tensor=AXES), BlockPlan(tensor=AXES, sequence_parallel=True), BlockPlan(context=AXES)
INPUTS = torch.randn(4, 8, 16, generator=torch.Generator().manual_seed(0))


def plan(model, block_plan, size=2, data=INPUTS, loss=lambda model, batch: model(batch).square().mean()):
    task = Task(model=lambda: model, train_data=list(data), loss=loss, optimizer=grouped_adamw)
    return plan_splits(task, model, ParallelLayout(mesh=(("x", size),), default=block_plan), CPU)


def plan_architecture(name, block_plan, size=2, **options):
    architecture = ARCHITECTURES[name]
    with torch.device("meta"):
        model = architecture.build(**options)
    return plan(model, block_plan, size, architecture.samples(4), architecture.loss)


def on_two_ranks(model, splits, run):
    def run_rank(group):
        local = copy_sharing_weights(model)
        apply_splits(local, splits, lambda axes: group)
        return run(local, group)

    return run_ranks_as_threads(2, CPU, run_rank)


class Residual(nn.Module):
    def __init__(self, inside=torch.tanh, after=torch.tanh, width=32, row=nn.Linear):
        super().__init__()
        self.up, self.down, self.inside, self.after = nn.Linear(16, width), row(32, 16), inside, after

    def forward(self, x):
        return x + self.after(self.down(self.inside(self.up(x))))


class DoubledGradient(nn.Linear):
    @wraps(nn.Linear.forward)  # passes for PyTorch's own, so that only the verification can tell
    def forward(self, input):
        output = super().forward(input)
        return 2 * output - output.detach()


@pytest.mark.parametrize(
    ("inside", "width", "gathered"),
    [
        (lambda x: F.silu(x.chunk(2, -1)[0]) * x.chunk(2, -1)[1], 64, True),
        (lambda x: F.silu(x[..., ::2]) * x[..., 1::2], 64, False),
        (lambda x: x.softmax(-1), 32, True),
    ],
    ids=["fused-gate", "interleaved-gate", "softmax"],
)
def test_code_that_mixes_features_gets_all_of_them(inside, width, gathered):
    model = nn.Sequential(Residual(inside, width=width))
    nn.init.zeros_(model[0].down.weight)  # With these weights, any split would look right.
    planned = plan(model, TP)
    assert any("0.up: split with an all-gather" in note for note in planned.notes) == gathered
    model[0].down.reset_parameters()
    outputs, shards = zip(*on_two_ranks(model, planned.splits, lambda m, _: (m(INPUTS), m[0].up.weight)), strict=True)
    torch.testing.assert_close(outputs, (model(INPUTS),) * 2)
    assert torch.equal(torch.cat(shards), model[0].up.weight)


def test_pair_with_right_output_but_wrong_gradient_is_left_unsplit():
    planned = plan(nn.Sequential(Residual(), Residual(row=DoubledGradient)), TP)
    assert [split.module for split in planned.splits] == ["0"]
    assert "1.up: left unsplit, because the gradient" in planned.notes[0]


def test_blocks_that_differ_only_in_a_function_are_verified_separately():
    planned = plan(nn.Sequential(Residual(), Residual(lambda x: x.softmax(-1))), TP)
    assert [split.pairs[0].gather_colwise_output for split in planned.splits] == [False, True]


@pytest.mark.parametrize("block_plan", [TP, SP], ids=["tp", "sp"])
def test_dropout_masks_differ_exactly_where_activations_are_sharded(block_plan):
    def run(model, group):
        masks = []
        for dropout in (model[0].inside, model[0].after, model[1]):
            dropout.register_forward_hook(lambda module, args, output: masks.append(output == 0))
        model(model(INPUTS))
        return masks

    model = nn.Sequential(Residual(nn.Dropout(), nn.Dropout()), nn.Dropout())
    first, second = on_two_ranks(model, plan(model, block_plan).splits, run)
    assert list(map(torch.equal, first, second)) == [False, block_plan is TP, True] * 2
    assert not any(map(torch.equal, first[:3], first[3:]))


def test_data_parallel_ranks_agree_on_dropout_over_a_gathered_batch():
    def run(model, group):
        outputs = []
        model[0].register_forward_hook(lambda module, args, output: outputs.append(output))
        torch.manual_seed(group.rank)
        model(INPUTS[group.rank])
        return outputs[0]

    assert torch.equal(*on_two_ranks(nn.Sequential(nn.Dropout()), [BatchGatherSplit(module="", axes=AXES)], run))


class StochasticDepth(nn.Module):
    def forward(self, x):
        return x * F.dropout(x.new_ones(len(x), 1, 1), training=self.training)


@pytest.mark.parametrize(
    ("after", "reason"), [(lambda x: x.cumsum(1), "output changes"), (StochasticDepth(), "per sample")]
)
def test_block_that_couples_positions_keeps_the_full_sequence(after, reason):
    model = nn.Sequential(Residual(), Residual(after=after), Residual()).eval()
    planned = plan(model, SP)
    assert planned.notes[0].startswith("1: no sequence parallelism")
    assert reason in planned.notes[0]
    torch.testing.assert_close(on_two_ranks(model, planned.splits, lambda m, _: m(INPUTS)), [model(INPUTS)] * 2)


def test_transformers_plan_splits_attention_with_per_head_norms():
    planned = plan_architecture("qwen3", TP)
    assert not planned.notes
    assert planned.splits[0].partial_parameters == ("self_attn.q_norm.weight", "self_attn.k_norm.weight")


def test_indivisible_heads_and_vocabulary_are_left_unsplit_with_notes():
    heads, vocabulary = plan_architecture("llama", BlockPlan(tensor=AXES, vocab_parallel=True), 4, vocab_size=41).notes
    assert "q_proj, k_proj, v_proj: left unsplit, because 2 head(s) or feature(s) cannot be split" in heads
    assert "pad the vocabulary of 41" in vocabulary


@pytest.mark.parametrize(
    ("name", "block_plan", "size", "options", "reason"),
    [
        ("mixtral", SP, 2, {"output_router_logits": True}, "sequence parallelism does not work"),
        ("mixtral", CP, 2, {"output_router_logits": True}, "context parallelism does not work"),
        ("mixtral", BlockPlan(expert=AXES), 3, {}, "ep that divides 4"),
        ("llama", CP, 3, {}, "8 positions evenly across 3"),
        ("bloom", CP, 2, {}, "scaled_dot_product_attention"),
        ("llama", TP, 7, {}, "no linear layers to split"),
    ],
)
def test_impossible_splits_are_rejected(name, block_plan, size, options, reason):
    with pytest.raises(StrategyError, match=reason):
        plan_architecture(name, block_plan, size, **options)


def test_verification_memory_does_not_grow_with_depth():
    def storage_bytes(depth):
        copy = copy_with_random_weights(nn.Sequential(*(Residual() for _ in range(depth))).to("meta"), CPU)
        return sum({p.untyped_storage().data_ptr(): p.untyped_storage().nbytes() for p in copy.parameters()}.values())

    assert storage_bytes(16) == storage_bytes(1)


LABELS = torch.tensor([0, 9, -100, 5, 4, 1, 7, -100]).repeat(4, 1)


@pytest.mark.parametrize(
    ("loss", "gathers_logits"),
    [
        (lambda x: F.cross_entropy(x.float().view(-1, x.size(-1)), LABELS.flatten()), False),
        (lambda x: F.cross_entropy((x[:, 1:] / 3).flatten(0, 1), LABELS[:, 1:].flatten(), reduction="sum"), False),
        (lambda x: F.cross_entropy(x.flatten(0, 1), LABELS.flatten(), label_smoothing=0.1), True),
        (lambda x: F.cross_entropy(x.transpose(1, 2), LABELS), True),
        (lambda x: x[..., :7].logsumexp(-1).mean() + x.view(-1, 5)[1].sum(), True),
    ],
)
def test_any_loss_works_on_sharded_logits(loss, gathers_logits):
    def run(head, group):
        dims, all_gather = [], group.all_gather
        group.all_gather = lambda tensor, dim: dims.append(dim) or all_gather(tensor, dim)
        (value := loss(head(INPUTS))).backward()
        assert (-1 in dims) == gathers_logits
        return value, all_gather(head.weight.grad, 0)

    head = nn.Linear(16, 10)
    results = on_two_ranks(head, [VocabHeadSplit(module="", axes=AXES)], run)
    (expected := loss(head(INPUTS))).backward()
    torch.testing.assert_close(results, [(expected, head.weight.grad)] * 2)


def assert_dispatch_matches(module, split, inputs_by_rank):
    def run(local, group):
        (output := local(*inputs_by_rank[group.rank])).square().sum().backward()
        return output, [group.all_gather(parameter.grad, 0) for parameter in local.parameters()]

    results = on_two_ranks(module, [split(module="", axes=AXES)], run)
    outputs = [module(*inputs) for inputs in inputs_by_rank]
    sum(output.square().sum() for output in outputs).backward()
    torch.testing.assert_close(results, [(output, [p.grad for p in module.parameters()]) for output in outputs])


def test_rank_whose_experts_get_no_token_takes_part_in_backward():
    experts = ARCHITECTURES["mixtral"].build().model.layers[0].mlp.experts
    routes = [(INPUTS[n, :n].requires_grad_(), torch.tensor([[1, 0]] * n), torch.rand(n, 2)) for n in (2, 3)]
    assert_dispatch_matches(experts, ExpertSplit, routes)


@pytest.mark.parametrize("mode", ["sum", "mean", "max"])
def test_sharded_table_pools_ragged_bags_with_padding(mode):
    bags = [(torch.tensor([5, 4, 0, 0, 3]), torch.tensor([0, 3, 3])), (torch.tensor([[1, 2], [4, 1]]),)]
    assert_dispatch_matches(nn.EmbeddingBag(6, 4, mode=mode, padding_idx=4), EmbeddingTableSplit, bags)
