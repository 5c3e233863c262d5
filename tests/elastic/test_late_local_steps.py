"""Elastic jobs of `local_sgd` between threads, with a node that joins late."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from geartrain.common.job_record import JobSpec
from geartrain.core.elastic import LoopSetup
from geartrain.core.hooks import TrainingLoop
from geartrain.strategies import parse
from tests.elastic.late_node import LateNode
from tests.elastic.memory import MemoryServer
from tests.elastic.model_loop import ModelLoop
from tests.elastic.test_node import PATIENCE, in_thread

BATCH = 6
PERIOD = 4
STEPS = 42
WIDTH = 48
DATA = torch.randn(STEPS, BATCH, WIDTH, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def model():
    torch.manual_seed(0)
    layers = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(3))).double()
    layers[0].requires_grad_(False)
    return layers


def backward(model, step, start, stop):
    model.zero_grad()
    inputs = DATA[step, start:stop]
    (model(inputs) - inputs.flip(1)).square().mean().backward()


def create_optimizer(model):
    return torch.optim.SGD(model[1:].parameters(), lr=0.1, momentum=0.5)


class LocalNode:
    """Trains at once, and calls `events[step]` before that step. `shares` has its range of each step's batch."""

    def __init__(self, server, model, strategy, on_step):
        ctx = server.create_context()
        self.node = ctx.elastic
        self.model = copy.deepcopy(model)
        self.shares = {}
        self._on_step = on_step
        self._optimizer = create_optimizer(self.model)
        loop = TrainingLoop(model=self.model, optimizer=self._optimizer, batch_weight=lambda: self._fraction)
        self.hooks = parse(strategy).attach(ctx, loop)
        spec = JobSpec(strategy=strategy, batch=BATCH, steps=STEPS)
        setup = LoopSetup(model=self.model, optimizers=[self._optimizer], spec=spec, steps_per_round=PERIOD)
        self.node.begin(ModelLoop(self.model), setup)
        self._future = in_thread(self._train)

    def _train(self):
        try:
            while (assignment := self.node.begin_step()) is not None:
                self._on_step(self, assignment.step)
                self._fraction = assignment.fraction
                if assignment.fraction:
                    self.shares[assignment.step] = (assignment.start, assignment.stop)
                    backward(self.model, assignment.step, assignment.start, assignment.stop)
                    self.hooks.after_backward()
                    self._optimizer.step()
                    self.hooks.after_step()
                else:
                    self.hooks.skip_step(self._optimizer.step)
                self.node.end_step()
            self.node.finish(self._finish)
            return self._weights
        finally:
            self.node.close()
            self.hooks.close()

    def _finish(self):
        self.hooks.finish()
        self._weights = parameters_to_vector(self.model.parameters()).detach()

    def weights(self):
        """Return the weights from before the job's last round, which would make them equal."""
        return self._future.result(PATIENCE)


def run_with_late_node(monkeypatch, model, strategy, second_events=None):
    """The second node asks to join in step 5."""
    events = second_events or {}
    with MemoryServer() as server:
        late = LateNode(monkeypatch, server, asks=5)
        first = LocalNode(server, model, strategy, lambda node, step: late.before_step(step))
        late.wait_until_due()
        second = LocalNode(server, model, strategy, lambda node, step: events.get(step, lambda node: None)(node))
        assert torch.equal(second.weights(), first.weights())
        assert {event.kind for event in server.record.events} == {"joined"}
    assert second.shares
    return first, second, late


def plain_diloco(model, nodes):
    shared = copy.deepcopy(model)
    outer = torch.optim.SGD(shared.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    replicas = [copy.deepcopy(model) for _ in nodes]
    optimizers = [create_optimizer(replica) for replica in replicas]
    for first_step in range(0, STEPS, PERIOD):
        for parameter in shared.parameters():
            parameter.grad = torch.zeros_like(parameter)
        for node, replica, optimizer in zip(nodes, replicas, optimizers, strict=True):
            steps = range(first_step, min(first_step + PERIOD, STEPS))
            shares = {step: node.shares[step] for step in steps if step in node.shares}  # they follow the speeds
            replica.load_state_dict(shared.state_dict())
            for step, (start, stop) in shares.items():
                backward(replica, step, start, stop)
                optimizer.step()
            weight = sum(stop - start for start, stop in shares.values()) / (len(steps) * BATCH)
            for parameter, own in zip(shared.parameters(), replica.parameters(), strict=True):
                parameter.grad += (parameter - own).detach() * weight
        outer.step()
    return parameters_to_vector(shared.parameters()).detach()


def test_the_members_pause_once_for_a_late_node_and_train_as_plain_diloco(monkeypatch, model):
    first, second, late = run_with_late_node(monkeypatch, model, "diloco:period=4")
    assert (late.pauses, len(late.downloads), min(second.shares)) == ({8}, 1, 8)
    torch.testing.assert_close(first.weights(), plain_diloco(model, [first, second]), rtol=0, atol=1e-12)


@pytest.mark.extended
@pytest.mark.parametrize(
    "strategy",
    [
        "local_sgd:period=4,codec=random_k,error_feedback=true",
        "local_sgd:period=4,outer_optimizer=adam,codec=low_rank",
        "local_sgd:period=4,weights=equal,period_seconds=100",
        "diloco:period=4,codec=top_k,delay=1",
        "streaming_diloco:period=4,fragments=2,delay=1",
        "sparta:period=4,density=0.1",
        "diloco:period=4,codec=int8,delay=4",  # a round is always open
        "local_sgd:period=4,fragments=4,split_tensors=true,delay=1,codec=int2",
        "local_sgd:period=4,warmup=14",
    ],
)
def test_replicas_are_equal_after_one_download(monkeypatch, model, strategy):
    _, _, late = run_with_late_node(monkeypatch, model, strategy)
    assert (len(late.pauses), len(late.downloads)) == (1, 1)


@pytest.mark.extended
def test_only_the_shared_model_travels(monkeypatch, model):
    _, _, late = run_with_late_node(monkeypatch, model, "local_sgd:period=4,codec=int2")
    assert (late.downloads, late.final_bytes) == ([parameters_to_vector(model[1:].parameters()).nbytes], 0)


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["diloco:codec=top_k,error_feedback=true", "sparta:density=0.1"])
def test_a_delayed_round_that_nodes_repeat_in_different_steps_has_the_same_result(monkeypatch, model, strategy):
    def fail_and_wait_early(second):
        membership = second.hooks._membership

        def fail_once(succeeded):
            del membership.finish_round
            return membership.finish_round(False)

        membership.finish_round = fail_once
        second.hooks.wait_for_transfers()  # as for a checkpoint

    strategy += ",period=4,delay=2"
    expected, _, _ = run_with_late_node(monkeypatch, model, strategy)
    monkeypatch.undo()
    first, _, _ = run_with_late_node(monkeypatch, model, strategy, second_events={24: fail_and_wait_early})
    assert torch.equal(first.weights(), expected.weights())
