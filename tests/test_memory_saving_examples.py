"""Compares the examples of "My model does not fit" with PyTorch and other libraries, and measures their savings."""

import copy
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.autograd.graph import saved_tensors_hooks
from torch.testing import assert_close

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.common.tensor_trees import tensors_in
from geartrain.core.model.analysis.allocations import AllocationTracker
from geartrain.simulator.workload.low_precision import with_8bit_adam_state
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER
from tests.tracing import trace_workload

SETUP = {"engine": "simulated", "cluster": "ethernet-10g", "batch": 16}


@pytest.fixture(autouse=True)
def seed_rng():
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        yield


def load_example(name):
    return SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[1] / "examples" / f"{name}.py")))


def train_in_plain_loop(task, steps):
    model = task.build_model(0)
    batches = task.batches(0, 1, SETUP["batch"], 0)
    optimizer = task.build_optimizer(model)
    for _ in range(steps):
        optimizer.zero_grad()
        task.compute_loss(model, batches.take()).mean.backward()
        optimizer.step()
    return model, optimizer


def bytes_alive_after(forward):
    with AllocationTracker() as tracker:
        _loss = forward().sum()
    return tracker.live_bytes


def optimizer_state_bytes(optimizer):
    return sum(tensor.nbytes for tensor in set(tensors_in(list(optimizer.state.values()))))


@pytest.mark.extended
def test_rematerialization_keeps_the_gradients_and_the_budget():
    steps = load_example("rematerialization").compare_methods(0.5)
    plain = steps.pop("none")
    for name, step in steps.items():
        assert_close(step.gradients, plain.gradients)
        assert 0 < step.nbytes <= (2 / 3 if name == "sqrt" else 0.5) * plain.nbytes, name
        assert plain.flops < steps["ilp"].flops <= step.flops or name == "swap", name
    assert steps["swap"].flops < steps["ilp"].flops


def test_swap_planner_swaps_only_what_the_link_can_hide():
    example = load_example("rematerialization")
    layers = example.make_layers()[:4]
    inputs = torch.randn(8, 64)
    expected = torch.autograd.grad(layers(inputs).sum(), list(layers.parameters()))
    for copy_cost, counts in {0: (3, 0), 3: (1, 2), 99: (0, 3)}.items():
        plan = example.plan_swaps([1, 1, 1, 1], [1, 1, 1, 1], 1, copy_cost)
        assert (plan.count("swap"), plan.count("recompute")) == counts
        loss = example.PlannedSwapper(layers, plan)(inputs).sum()
        assert_close(torch.autograd.grad(loss, list(layers.parameters())), expected, rtol=0, atol=0)


def test_dynamic_rematerialization_frees_what_it_evicts():
    example = load_example("rematerialization")
    layers = example.make_layers()
    inputs = torch.randn(8, 64)
    budget = 0.3 * bytes_alive_after(lambda: layers(inputs))
    assert bytes_alive_after(lambda: example.DynamicRematerializer(layers, budget)(inputs)) <= budget
    with pytest.raises(ValueError, match="raise the budget"):
        example.DynamicRematerializer(layers, 100)(inputs)


def test_cached_embedding_on_disk_trains_like_a_whole_table(tmp_path):
    example = load_example("embedding_cache")
    whole = nn.Embedding(example.NUM_ROWS, 2)
    table = example.create_table_file(tmp_path / "table.npy", (example.NUM_ROWS, 2))
    cached = example.CachedEmbedding(table.copy_(whole.weight.detach()), example.CACHE_ROWS)
    for embedding in (whole, cached):
        example.train_embedding(embedding)
    assert_close(cached.flush_to_host(), whole.weight)
    assert_close(torch.from_numpy(np.load(tmp_path / "table.npy")), whole.weight)
    assert 2 * example.CACHE_ROWS < cached.num_fetches < 0.15 * cached.num_lookups


@pytest.mark.extended
def test_2d_tensor_parallelism_has_the_gradients_of_one_device_and_saves_a_quarter():
    example = load_example("tensor_parallel_2d")
    inputs, up, down = (torch.randn(shape, dtype=torch.float64) for shape in [(6, 4), (4, 8), (8, 4)])

    def run_rank(ctx):
        mesh = example.init_device_mesh("cpu", (2, 2))
        saved = []
        model = nn.Sequential(example.Linear2D(up, mesh), nn.ReLU(), example.Linear2D(down, mesh))
        with saved_tensors_hooks(lambda tensor: saved.append(tensor) or tensor, lambda tensor: tensor):
            outputs = model(example.distribute_tensor(inputs, mesh, example.BLOCKS))
        outputs.full_tensor().square().sum().backward()
        assert {tensor.to_local().numel() / tensor.numel() for tensor in saved if tensor.numel()} == {1 / 4}
        return [parameter.grad.full_tensor() * 1 for parameter in model.parameters()]

    gradients = SIMULATED.run(run_rank, CLUSTER, workers=4).results[0]
    loss = ((inputs @ up.requires_grad_()).relu() @ down.requires_grad_()).square().sum()
    assert_close(gradients, torch.autograd.grad(loss, [up, down]))


def test_3d_tensor_parallelism_has_an_eighth_of_each_gradient_of_one_device():
    example = load_example("tensor_parallel_3d")
    inputs, up, down = (torch.randn(shape).double().requires_grad_() for shape in [(12, 4), (4, 8), (8, 6)])
    ((inputs @ up).relu() @ down).square().sum().backward()

    def run_rank(ctx):
        x, y, z = example.init_device_mesh("cpu", (2, 2, 2)).get_all_groups()
        first = example.Linear3D(up, x, y, z)
        second = example.Linear3D(down, x, z, y)
        block = example.local_block(inputs.detach(), x, z, y).requires_grad_()
        second(first(block).relu()).square().sum().backward()
        cases = (block, inputs, (x, z, y)), (first.weight, up, (y, x, z)), (second.weight, down, (z, x, y))
        for local, full, groups in cases:
            assert_close(local.grad, example.local_block(full.grad, *groups))
        return {full.numel() / local.numel() for local, full, _ in cases}

    assert list(SIMULATED.run(run_rank, CLUSTER, workers=8).results) == [{8}] * 8


def test_2bw_pipeline_equals_a_plain_loop_with_gradients_that_are_one_step_stale():
    example = load_example("pipeline_2bw")
    (inputs, targets) = torch.randn(2, 5, 3, 2, 4).double()
    model = nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.Tanh()) for _ in range(3))).double()

    def run_rank(ctx):
        stage = example.DoubleBufferedStage(copy.deepcopy(model[ctx.rank]), torch.optim.AdamW)
        return stage.train_batches(inputs, targets).state_dict()

    stages = SIMULATED.run(run_rank, CLUSTER, workers=3).results
    optimizer = torch.optim.AdamW(model.parameters())
    stale = copy.deepcopy(model)
    for batch, target in zip(inputs, targets, strict=True):
        gradients = torch.autograd.grad((stale(batch) - target).square().mean(), stale.parameters())
        stale = copy.deepcopy(model)
        for parameter, gradient in zip(model.parameters(), gradients, strict=True):
            parameter.grad = gradient
        optimizer.step()
    assert_close(stages, [stage.state_dict() for stage in model], rtol=0, atol=1e-12)


@pytest.mark.newest_torch
@pytest.mark.filterwarnings("ignore")
def test_capacity_factor_drops_the_tokens_that_deepspeed_drops():
    from deepspeed.moe.sharded_moe import topkgating

    model = load_example("experts_and_tables").CapacityLimitedMoE(1.0)
    hidden = torch.randn(1, 32, 16)
    dispatched = topkgating(model.router(hidden[0]), 1, 1.0, min_capacity=1, drop_policy="position")[2].any((1, 2))
    assert not dispatched.all() and torch.equal((model(hidden) != hidden).any(-1)[0], dispatched)


def test_capacity_factor_bounds_the_activations_of_a_collapsed_router():
    model = load_example("experts_and_tables").CapacityLimitedMoE(1.25)
    hidden = torch.randn(4, 64, 16)
    model.router.bias.data[0] = 100
    limited = bytes_alive_after(lambda: model(hidden))
    model.capacity_factor = 4
    assert limited / bytes_alive_after(lambda: model(hidden)) == pytest.approx(0.35, abs=0.03)


@pytest.mark.extended
def test_capacity_factor_with_expert_parallelism_matches_a_plain_loop():
    task = load_example("experts_and_tables").expert_capacity
    result = gt.train(task, strategy="parallel:dp_shard=2,ep=2", workers=2, steps=2, **SETUP)
    assert_close(result.model.state_dict(), train_in_plain_loop(task, 2)[0].state_dict(), rtol=0, atol=1e-4)


def test_column_shards_train_like_whole_tables():
    example = load_example("experts_and_tables")
    indices = torch.randint(50, (64, 3, 4))
    result = gt.train(example.column_shards, strategy="table_wise", workers=2, steps=3, **SETUP)
    assert_close(result.model(indices), train_in_plain_loop(example.recommender, 3)[0](indices))


def test_quantized_activations_approximate_the_gradients_in_less_memory():
    example = load_example("memory_saving")
    model = example.make_mlp(1024)
    batch = torch.randn(2, 64, 16)
    losses = example.regression_loss, example.loss_with_quantized_activations
    exact, rounded = (
        nn.utils.parameters_to_vector(torch.autograd.grad(loss(model, batch), model.parameters())) for loss in losses
    )
    assert 0 < (rounded - exact).norm() < 0.03 * exact.norm()
    before, after = (bytes_alive_after(lambda loss=loss: loss(model, batch)) for loss in losses)
    assert after < 0.55 * before  # ReLU and the next layer each save a copy


def test_sm3_equals_adagrad_if_rows_and_columns_determine_the_gradient_size():
    ours, reference = (nn.Parameter(torch.zeros(30, 20)) for _ in range(2))
    optimizers = load_example("memory_saving").SM3([ours], lr=0.1), torch.optim.Adagrad([reference], lr=0.1)
    magnitudes = torch.minimum(torch.rand(30, 1), torch.rand(1, 20))
    for scale in (1, 3, 2):
        ours.grad = reference.grad = scale * magnitudes * torch.randn(30, 20).sign()
        for optimizer in optimizers:
            optimizer.step()
    assert_close(ours, reference)
    assert optimizer_state_bytes(optimizers[0]) == 4 * (30 + 20)


@pytest.mark.newest_torch
@pytest.mark.filterwarnings("ignore")
def test_8bit_adamw_resumes_exactly_and_has_the_predicted_state(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(sys.prefix, "optional"))  # see the Makefile
    monkeypatch.setitem(sys.modules, "kernels", None)  # bitsandbytes would download a kernel with it
    task = load_example("memory_saving").adamw_8bit
    model, optimizer = train_in_plain_loop(task, 4)
    for steps in (2, 4):
        result = gt.train(task, strategy="ddp", workers=1, steps=steps, out=tmp_path, resume=True, **SETUP)
    assert_close(result.model.state_dict(), model.state_dict(), rtol=0, atol=0)
    workload = with_8bit_adam_state(trace_workload(model, [torch.empty(1, 16)], torch.sum, name="mlp", source="test"))
    codebook_bytes = 2 * 256 * 4
    assert (
        round(workload.optimizer_state * workload.gradient_bytes) == optimizer_state_bytes(optimizer) - codebook_bytes
    )
    with pytest.raises(StrategyError, match="element by element"):
        gt.train(task, strategy="fsdp", workers=2, steps=1, **SETUP)
