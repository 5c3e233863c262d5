"""Changes of an elastic job's exchange at given steps, against a plain loop."""

import threading
import time
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.auto.adaptive import AdaptiveHooks
from geartrain.auto.review import Decision, JobReview
from geartrain.auto.table import TableRow
from geartrain.trainer.loop.elastic_config import ElasticConfig
from geartrain.trainer.loop.trainer import Trainer
from tests.elastic.memory import MemoryServer
from tests.elastic.test_node import PATIENCE, in_thread

pytestmark = pytest.mark.extended

EXACT, _, _, BLOCKING, LOOK_AHEAD = (row.exchange(0) for row in TableRow)
SCRIPT = {3: LOOK_AHEAD, 8: BLOCKING, 13: LOOK_AHEAD, 17: EXACT}
STEPS = 24
INPUTS = torch.randn(12, 64, generator=torch.Generator().manual_seed(0))
FACTORS = torch.randn(12, 8, generator=torch.Generator().manual_seed(1))


class ScriptedReview(JobReview):
    def review(self, record, exchange, limits):
        change = record.exchange_change
        is_planned = change is not None and change.step >= record.step  # a join is reviewed too
        return Decision(exchange=None if is_planned else SCRIPT.get(record.step))


class ScriptedHooks(AdaptiveHooks):
    def __init__(self, ctx, created):
        super().__init__(ctx, chooser="auto", first=EXACT, exact=False)
        self._review = ScriptedReview()
        self.used = {}
        created.append(self)

    def follow(self, record, step):
        super().follow(record, step)
        self.used[step] = (self.exchange, record.spec.repeats_steps)

    @property
    def weights(self):
        return nn.utils.parameters_to_vector(self._parameters)


def make_model():
    model = nn.Sequential(nn.Linear(64, 8, bias=False))
    nn.init.zeros_(model[0].weight)
    return model


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)


def linear_loss(model, batch):
    """Its gradient does not depend on the weights. So look-ahead is exact, unless an update is lost."""
    return (model(batch[0]) * batch[1]).sum(1).mean()


def steps_taken(weights):
    """Return the length of `weights` along those of a plain loop, in steps. Four bits keep that length."""
    model = make_model()
    optimizer = make_optimizer(model)
    for _ in range(STEPS):
        optimizer.zero_grad()
        linear_loss(model, (INPUTS, FACTORS)).backward()
        optimizer.step()
    expected = model[0].weight.flatten()
    return (STEPS * weights.dot(expected) / expected.dot(expected)).item()


class Crash(Exception):
    pass


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr("geartrain.elastic.shares.SpeedMeter.speed", 1.0)  # so that no node stands by
    monkeypatch.setattr("geartrain.trainer.loop.trainer.join_job", lambda *args, **options: None)  # it has joined
    with MemoryServer() as server:
        yield server


def start_node(server, created, hooks=ScriptedHooks, min_nodes=1):
    task = gt.Task(
        model=make_model,
        train_data=TensorDataset(INPUTS, FACTORS),
        loss=linear_loss,
        optimizer=make_optimizer,
        coupled_loss=False,
    )
    trainer = Trainer(
        strategy=EXACT,
        task=task,
        steps=STEPS,
        batch=12,
        evaluate=False,
        create_adapter=partial(hooks, created=created),
        elastic=ElasticConfig(invite="", timeout=PATIENCE),
    )
    ctx = server.create_context(min_nodes=min_nodes)
    return in_thread(lambda: trainer(ctx))


def test_all_nodes_change_in_the_same_step_and_lose_no_update(server):
    nodes = []
    results = [future.result(PATIENCE) for future in [start_node(server, nodes, min_nodes=2) for _ in range(2)]]
    assert nodes[0].used == nodes[1].used and results[0].changes == results[1].changes
    assert [change.step for change in results[0].changes] == [3, 10, 13, 19]
    assert all(repeats_steps == (exchange != LOOK_AHEAD) for exchange, repeats_steps in nodes[0].used.values())
    assert torch.equal(nodes[0].weights, nodes[1].weights)
    assert steps_taken(nodes[0].weights) == pytest.approx(STEPS, abs=0.3)


@pytest.mark.parametrize("failing_step", [3, 9])
def test_the_others_complete_a_change_in_which_a_node_fails(server, failing_step):
    class Surviving(ScriptedHooks):
        def before_step(self):
            if self._node.is_main:
                self._node._session.coordinator._admission.min_nodes = 1
            super().before_step()

    class Failing(Surviving):
        def follow(self, record, step):
            if step == failing_step:
                raise Crash
            super().follow(record, step)

    nodes = []
    survivors = [start_node(server, nodes, Surviving, min_nodes=3) for _ in range(2)]
    failing = start_node(server, [], Failing, min_nodes=3)
    for future in survivors:
        assert len(future.result(PATIENCE).changes) == len(SCRIPT)
    assert isinstance(failing.exception(PATIENCE), Crash)
    assert {event.kind for event in server.record.events} == {"joined", "left"}  # no replica has differed
    assert torch.equal(nodes[0].weights, nodes[1].weights)


@pytest.mark.parametrize("arrival", [2, 7])
def test_a_node_that_arrives_during_a_change_gets_the_new_exchange(server, arrival):
    has_reached_step = threading.Event()

    class Waiting(ScriptedHooks):
        def follow(self, record, step):
            super().follow(record, step)
            if step == arrival:
                has_reached_step.set()
                deadline = time.monotonic() + PATIENCE
                while not server.waiting_nodes() and time.monotonic() < deadline:
                    time.sleep(0.01)

    nodes = []
    first = start_node(server, nodes, Waiting)
    assert has_reached_step.wait(PATIENCE)
    start_node(server, nodes).result(PATIENCE)
    first.result(PATIENCE)
    assert nodes[1].used and nodes[1].used.items() <= nodes[0].used.items()
    assert {event.kind for event in server.record.events} == {"joined"}
    assert torch.equal(nodes[0].weights, nodes[1].weights)
    assert steps_taken(nodes[0].weights) == pytest.approx(STEPS, abs=0.3)
