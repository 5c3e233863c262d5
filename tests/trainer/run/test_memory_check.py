"""A training is refused if, and only if, its state exceeds the machine's memory."""

import gc
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common import resource_limits
from geartrain.common.errors import ConfigurationError
from geartrain.core.optim.optimizer_wrapper import OptimizerWrapper
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.strategies.local.fragment import inner_state_dict, load_inner_state_dict, new_inner_state_dict
from geartrain.trainer.run.memory_check import check_host_memory

NUMEL = 2**23
STREAM = "local_sgd:period=4,fragments=4,split_tensors=true,delay=1,codec=int2"


def make_task(optimizer=torch.optim.AdamW, numel=NUMEL):
    return gt.Task(
        model=lambda: nn.Linear(4, numel // 4, bias=False),
        train_data=TensorDataset(torch.ones(8, 4)),
        loss=lambda model, batch: model(batch[0]).mean(),
        optimizer=lambda model: optimizer(model.parameters()),
    )


@pytest.fixture
def limit_cgroup(monkeypatch):
    """Return a function that puts this process into a container with so many free bytes, and without swap."""
    files = {"/proc/self/cgroup": ["0::/job"], "/sys/fs/cgroup/job/memory.swap.max": ["0"]}
    files["/sys/fs/cgroup/job/memory.current"] = ["3000"]
    files["/sys/fs/cgroup/job/memory.stat"] = ["anon 1000", "active_file 2000"]
    monkeypatch.setattr(resource_limits, "_read_lines", lambda path: files.get(str(path), []))
    return lambda free: files.update({"/sys/fs/cgroup/job/memory.max": [str(1000 + int(free))]})


@pytest.mark.parametrize(
    ("strategy", "optimizer", "device", "workers", "bytes_per_parameter"),
    [
        ("ddp", torch.optim.AdamW, "cpu", 1, 16),
        ("ddp", torch.optim.SGD, "mps", 1, 8),
        ("auto", torch.optim.AdamW, "cpu", 2, 32),
        (STREAM, torch.optim.AdamW, "cpu", 1, 26),
        (STREAM, torch.optim.AdamW, "cuda", 2, 20),
        ("ddp", torch.optim.AdamW, "cuda", 2, 8),  # only the final model
    ],
)
def test_the_limit_is_the_size_of_the_state(strategy, optimizer, device, workers, bytes_per_parameter, limit_cgroup):
    def check():
        task = make_task(optimizer)
        check_host_memory(task, parse(strategy), device, workers=workers, is_alone=False, saves_model=True)

    limit_cgroup(1.01 * bytes_per_parameter * NUMEL)
    check()
    limit_cgroup(0.99 * bytes_per_parameter * NUMEL)
    with pytest.raises(ConfigurationError, match="host memory"):
        check()


@pytest.mark.parametrize("strategy", ["local_sgd", "diloco", "sparta", "streaming_diloco:split_tensors=true", STREAM])
def test_a_strategy_holds_at_least_what_it_declares(strategy):
    def main(ctx):
        model = nn.Linear(16, 16)
        optimizer = torch.optim.SGD(model.parameters())
        with gt.attach(model, optimizer, strategy=strategy, ctx=ctx) as job:
            for _ in job.steps(parse(strategy).steps_per_period + 1):
                model(torch.ones(16)).sum().backward()
                optimizer.step()
            hooks = job.step_hooks
            tensors = hooks._changes.reducer.residuals()
            for fragment in hooks._fragments.values():
                tensors += fragment.own_tensors() + fragment.optimizer_tensors()
        assert 0 < parse(strategy).min_host_bytes(list(model.parameters()), "cpu") <= sum(t.nbytes for t in tensors)

    SimulatedEngine().run(main, load_cluster("ethernet-10g"), workers=2)


@pytest.mark.parametrize(
    ("strategy", "create_optimizer", "has_trained", "bytes_per_parameter"),
    [
        ("ddp", torch.optim.SGD, False, 4),
        ("ddp", partial(torch.optim.AdamW, fused=True), False, 12),
        ("auto", partial(torch.optim.AdamW, amsgrad=True), False, 16),
        ("ddp", torch.optim.AdamW, True, 0),
        ("local_sgd", torch.optim.AdamW, True, 16),
        ("local_sgd", torch.optim.AdamW, False, 28),  # it copies the unused layer too
    ],
)
def test_attach_needs_what_the_loop_has_yet_to_allocate(
    strategy, create_optimizer, has_trained, bytes_per_parameter, limit_cgroup
):
    def train(free_bytes):
        used, unused = (nn.Linear(64, 64, bias=False) for _ in range(2))
        model = nn.ModuleList([used, unused])
        optimizer = create_optimizer(model.named_parameters())
        if has_trained:
            used(torch.ones(64)).sum().backward()
            optimizer.step()
        limit_cgroup(free_bytes)
        with gt.attach(model, optimizer, strategy=strategy):
            used(torch.ones(64)).sum().backward()
            optimizer.step()

    try:
        train(1.01 * bytes_per_parameter * 64**2)
        if bytes_per_parameter:
            with pytest.raises(ConfigurationError, match="host memory"):
                train(0.99 * bytes_per_parameter * 64**2)
    finally:
        torch.distributed.destroy_process_group()


def test_a_refused_training_has_not_started(limit_cgroup, tmp_path):
    task = make_task(numel=2**10)
    limit_cgroup(11 * 2**10)  # besides the weights, which the dry run has loaded
    with pytest.raises(ConfigurationError, match="host memory"):
        gt.train(task, steps=1, batch=2, out=tmp_path, checkpoint_every=1)
    limit_cgroup(13 * 2**10)
    assert gt.train(task, steps=1, batch=2, out=tmp_path, checkpoint_every=1).steps == 1


@pytest.mark.parametrize(("optimizer_class", "keeps_copy"), [(torch.optim.AdamW, False), (torch.optim.Adagrad, True)])
def test_local_sgd_restarts_a_trained_optimizer_without_a_copy_of_its_state(optimizer_class, keeps_copy):
    model = nn.Linear(2, 2)
    optimizer = optimizer_class(model.parameters())
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    state = new_inner_state_dict(OptimizerWrapper(optimizer, optimizer.step))  # as `attach` passes it
    assert any(state["states"]) == keeps_copy
    load_inner_state_dict(optimizer, state)
    optimizer.step()
    assert inner_state_dict(optimizer)["states"][0]["step"] == 1 + keeps_copy


@pytest.mark.parametrize("optimizer_class", [torch.optim.AdamW, torch.optim.Adagrad])
def test_diloco_adds_three_copies_to_a_trained_optimizer(optimizer_class):
    model = nn.Linear(997, 499, bias=False)
    optimizer = optimizer_class(model.parameters())

    def step():
        model(torch.ones(997)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()

    def count_copies():
        tensors = [value for value in gc.get_objects() if type(value) is torch.Tensor and value.layout is torch.strided]
        return len({tensor.data_ptr() for tensor in tensors if tensor.numel() == model.weight.numel()})

    step()
    gc.collect()
    before = count_copies()
    try:
        with gt.attach(model, optimizer, strategy="diloco:period=1"):
            step()
            assert count_copies() - before == 3
    finally:
        torch.distributed.destroy_process_group()
