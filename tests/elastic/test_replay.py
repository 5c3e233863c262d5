"""Elastic jobs of `local_sgd` between threads, with a node whose download takes several rounds."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

import geartrain as gt
from geartrain.common.job_record import JobSpec
from geartrain.core.elastic import ElasticLoop
from geartrain.core.hooks import TrainingLoop
from tests.elastic.late_node import LateNode
from tests.elastic.memory import MemoryServer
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
        loop = TrainingLoop(model=self.model, optimizer=self._optimizer, batch_weight=lambda: 1.0)
        self.hooks = gt.strategies.parse(strategy).attach(ctx, loop)
        self.loop = ElasticLoop(self.model, [self._optimizer], JobSpec(strategy=strategy, batch=BATCH, steps=STEPS))
        self.node.begin(self.loop)
        self._future = in_thread(self._train)

    def _train(self):
        try:
            while (assignment := self.node.begin_step()) is not None:
                self._on_step(self, assignment.step)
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


def run_with_late_node(monkeypatch, model, strategy, arrival, second_events=None):
    """The second node asks for the state in step 5. Nothing arrives before the first has begun step `arrival`."""
    events = second_events or {}
    with MemoryServer() as server:
        late = LateNode(monkeypatch, server, asks=5, arrives=arrival)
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
            if first_step not in node.shares:
                continue
            start, stop = node.shares[first_step]
            replica.load_state_dict(shared.state_dict())
            for step in range(first_step, min(first_step + PERIOD, STEPS)):
                backward(replica, step, start, stop)
                optimizer.step()
            for parameter, own in zip(shared.parameters(), replica.parameters(), strict=True):
                parameter.grad += (parameter - own).detach() * (stop - start) / BATCH
        outer.step()
    return parameters_to_vector(shared.parameters()).detach()


def test_a_late_node_replays_the_rounds_that_it_missed_and_nobody_pauses(monkeypatch, model):
    first, second, late = run_with_late_node(monkeypatch, model, "diloco:period=4", arrival=14)
    assert (late.pauses, late.snapshots, min(second.shares)) == (set(), 1, 16)
    torch.testing.assert_close(first.weights(), plain_diloco(model, [first, second]), rtol=0, atol=1e-12)


@pytest.mark.extended
def test_the_members_pause_once_for_a_node_that_falls_too_far_behind(monkeypatch, model):
    monkeypatch.setattr("geartrain.elastic.catch_up._MIN_BACKLOG_BYTES", 0)
    first, second, late = run_with_late_node(monkeypatch, model, "diloco:period=4", arrival=STEPS)
    assert (len(late.pauses), late.snapshots) == (1, 1)
    torch.testing.assert_close(first.weights(), plain_diloco(model, [first, second]), rtol=0, atol=1e-12)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "pauses"),
    [
        ("local_sgd:period=4,codec=random_k,error_feedback=true", 0),
        ("local_sgd:period=4,outer_optimizer=adam,codec=low_rank", 0),
        ("local_sgd:period=4,weights=equal,period_seconds=100", 0),
        ("diloco:period=4,codec=top_k,delay=1", 0),
        ("streaming_diloco:period=4,fragments=2,delay=1", 0),
        ("sparta:period=4,density=0.1", 0),
        ("diloco:period=4,codec=int8,delay=4", 1),  # a round is always open
        ("local_sgd:period=4,fragments=4,split_tensors=true,delay=1,codec=int2", 1),
        ("local_sgd:period=4,warmup=14", 1),
    ],
)
def test_replicas_are_equal_after_a_replay(monkeypatch, model, strategy, pauses):
    _, _, late = run_with_late_node(monkeypatch, model, strategy, arrival=10)
    assert (len(late.pauses), late.snapshots) == (pauses, 1)


@pytest.mark.extended
def test_the_missed_rounds_travel_encoded(monkeypatch, model):
    _, _, late = run_with_late_node(monkeypatch, model, "local_sgd:period=4,codec=int2", arrival=30)
    model_bytes = parameters_to_vector(model[1:].parameters()).nbytes
    assert late.snapshot_bytes == model_bytes
    assert 0 < late.update_bytes < 0.3 * model_bytes  # six rounds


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
    expected, _, _ = run_with_late_node(monkeypatch, model, strategy, arrival=10)
    monkeypatch.undo()
    first, _, _ = run_with_late_node(monkeypatch, model, strategy, arrival=10, second_events={24: fail_and_wait_early})
    assert torch.equal(first.weights(), expected.weights())
