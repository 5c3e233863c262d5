"""`auto` looks ahead only once each node has taken a provisional step within its device's memory."""

import math
import os

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import geartrain as gt
from geartrain.auto.table import TableRow
from geartrain.core.optim.provisional_step import try_provisional_step
from tests.auto.jobs import take_last_row
from tests.fake_cuda import memory
from tests.fake_cuda.processes import with_fake_gpu
from tests.job_server import start_server
from tests.script_nodes import run_nodes


class WithExtension(torch.optim.AdamW):
    """It keeps the module of its kernels, changes its gradients, and draws random numbers."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.kernels = math

    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                parameter.grad.mul_(1 + 0 * torch.rand(()))
        return super().step(closure)


class Paged(torch.optim.AdamW):
    is_paged = True

    def step(self, closure=None):
        super().step(closure)
        for state in self.state.values():
            state["exp_avg"].is_paged = self.is_paged


def stepped(optimizer_class, device="cpu"):
    model = torch.nn.Sequential(*(torch.nn.Linear(256, 256, bias=False) for _ in range(8))).to(device)
    optimizer = optimizer_class(model.parameters())
    model(torch.ones(1, 256, device=device)).sum().backward()
    optimizer.step()
    return model, optimizer


@pytest.mark.parametrize("optimizer_class", [torch.optim.AdamW, WithExtension])
def test_a_trial_changes_nothing(optimizer_class):
    model, optimizer = stepped(optimizer_class)

    def values():
        tensors = [
            tensor for each in model.parameters() for tensor in (each, each.grad, *optimizer.state[each].values())
        ]
        return [tensor.clone() for tensor in tensors]

    before = values()
    try_provisional_step(optimizer, model)
    torch.testing.assert_close(values(), before, rtol=0, atol=0)


def test_a_paged_state_is_never_copied():
    model, optimizer = stepped(Paged)
    with pytest.raises(gt.RunError, match="paged"):
        try_provisional_step(optimizer, model)


@pytest.mark.multi
@pytest.mark.extended
def test_only_an_optimizer_that_steps_in_parts_fits_on_a_full_device():
    def fits(optimizer_class, room):
        model, optimizer = stepped(optimizer_class, "cuda")
        memory.CAPACITY = int(room * torch.cuda.memory_allocated())
        try:
            try_provisional_step(optimizer, model)
        except torch.OutOfMemoryError:
            return False
        return True

    cases = [(torch.optim.AdamW, 1.5), (WithExtension, 1.5), (WithExtension, 3)]
    assert with_fake_gpu(lambda: [fits(*case) for case in cases]) == [True, False, True]


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.parametrize("failing_node", [None, 1, pytest.param(0, marks=pytest.mark.slow)])
def test_the_exchange_blocks_if_any_node_fails_its_trial(failing_node, job_server, tmp_path):
    def script(node):
        take_last_row(setattr)
        model = torch.nn.Linear(8, 8)
        optimizer = WithExtension(model.parameters())
        if node.index == failing_node:
            optimizer.handle = (each for each in ())  # which cannot be copied
        with gt.attach(model, optimizer) as job:
            for rows in job.shard(DataLoader(range(12 * 20), 12)):
                node.on_batch(job, rows)
                model.zero_grad()
                model(torch.eye(8)[rows % 8]).square().mean().backward()
                optimizer.step()
        return [change.strategy for change in job.step_hooks.changes], model.weight.tolist()

    main, other = run_nodes(script, job_server, tmp_path, join_step=3)
    assert other.rows and main.result[1] == other.result[1]
    assert (str(TableRow.LOOK_AHEAD.exchange(0)) in main.result[0]) == (failing_node is None)


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.parametrize("failing_node", [None, 1])
def test_a_task_too_looks_ahead_only_if_all_nodes_pass(failing_node, tmp_path):
    def script(node):
        take_last_row(setattr)

        def create_optimizer(model):
            optimizer = Paged(model.parameters())
            optimizer.is_paged = node.index == failing_node
            return optimizer

        task = gt.Task(
            model=lambda: torch.nn.Linear(8, 8),
            train_data=TensorDataset(torch.eye(8).repeat(30, 1)),
            loss=lambda model, batch: model(batch[0]).square().mean(),
            optimizer=create_optimizer,
            coupled_loss=False,
        )
        result = gt.train(
            task, strategy="auto", steps=20, batch=12, join=os.environ["GEARTRAIN_JOIN"], main=node.index == 0
        )
        return [change.strategy for change in result.changes]

    with start_server(tmp_path / "server", min_nodes=2) as server:
        main, _ = run_nodes(script, server, tmp_path, join_step=None)
    assert main.result and (str(TableRow.LOOK_AHEAD.exchange(0)) in main.result) == (failing_node is None)
