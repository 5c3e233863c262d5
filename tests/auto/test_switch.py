"""Changes of the exchange at given steps, against a plain loop."""

import threading
import time
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.tasks import cpu_cluster
from geartrain.auto.adaptive import AdaptiveHooks
from geartrain.auto.optimizer_state import merged_optimizer_state
from geartrain.auto.review import AdaptationLimits, Review
from geartrain.core.membership import Members
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.elastic_config import ElasticConfig
from geartrain.trainer.loop.trainer import Trainer
from geartrain.trainer.run.backend import Resolution
from tests.auto.jobs import FAST
from tests.elastic.memory import MemoryServer
from tests.elastic.test_node import PATIENCE, in_thread
from tests.fake_cuda.processes import launch_with_fake_gpus

pytestmark = pytest.mark.extended

STREAM = "local_sgd:period=4,fragments=2,split_tensors=true,delay=2"
SCRIPT = {3: STREAM, 9: "local_sgd:period=2", 13: "ddp", 15: STREAM, 21: "ddp"}
STEPS = 24
INPUTS = torch.randn(12, 64, generator=torch.Generator().manual_seed(0))
FACTORS = torch.randn(12, 8, generator=torch.Generator().manual_seed(1))


class ScriptedHooks(AdaptiveHooks):
    def __init__(self, ctx, first, script, created):
        super().__init__(ctx, chooser="auto", first=first, limits=AdaptationLimits())
        self.script = script
        created.append(self)

    def _review_if_due(self):
        self._state.step += 1
        if self._state.step in self.script:
            review = Review(observations=[], replica_size=1)
            self._change(parse(self.script[self._state.step]), "the test says so", review, step_seconds=None)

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
    """Its gradient does not depend on the weights. So local steps are exact, unless an update or momentum is lost."""
    return (model(batch[0]) * batch[1]).sum(1).mean()


def plain_loop(steps=STEPS):
    model = make_model()
    optimizer = make_optimizer(model)
    for _ in range(steps):
        optimizer.zero_grad()
        linear_loss(model, (INPUTS, FACTORS)).backward()
        optimizer.step()
    return model[0].weight.flatten()


def make_trainer(created, first="ddp", script=SCRIPT, steps=STEPS, hooks=ScriptedHooks, **options):
    task = gt.Task(
        model=make_model,
        train_data=TensorDataset(INPUTS, FACTORS),
        loss=linear_loss,
        optimizer=make_optimizer,
        coupled_loss=False,
    )
    create = partial(hooks, first=parse(first), script=script, created=created)
    return Trainer(
        strategy=parse(first), task=task, steps=steps, batch=12, evaluate=False, create_adapter=create, **options
    )


@pytest.mark.parametrize("first", ["ddp:num_microbatches=2", "local_sgd:period=2"])
def test_changes_lose_no_update(first):
    workers = []
    record = SimulatedEngine().run(make_trainer(workers, first), FAST, workers=3)
    assert [change.step for change in record.results[0].changes] == list(SCRIPT)
    assert workers[0].strategy == gt.DDP(num_microbatches=parse(first).num_microbatches)
    assert all(torch.equal(worker.weights, workers[0].weights) for worker in workers)
    torch.testing.assert_close(workers[0].weights, plain_loop())


def test_sharded_replicas_change_too():
    workers = []
    SimulatedEngine().run(make_trainer(workers, "parallel:dp_shard=2,replicate=ddp"), FAST, workers=4)
    workers.sort(key=lambda worker: worker._launch_ctx.rank)
    torch.testing.assert_close(torch.cat([worker.weights for worker in workers]), plain_loop().repeat(2))


def test_a_change_sends_what_error_feedback_held_back():
    def error(script):
        workers = []
        SimulatedEngine().run(make_trainer(workers, f"{STREAM},codec=int2", script, steps=4), FAST, workers=2)
        return (workers[0].weights - plain_loop(4)).norm()

    assert error({4: "ddp"}) < 0.6 * error({})


def test_a_simulated_node_that_was_away_during_changes_catches_up():
    event = {"at": "5 ms", "node": "machine-2", "action": "dies for 100 ms"}
    workers = []
    SimulatedEngine().run(make_trainer(workers), cpu_cluster(1, "1 Mbit/s", "1 ms", events=[event]), workers=3)
    assert all(torch.equal(worker.weights, workers[0].weights) for worker in workers)


def test_moments_are_averaged_over_the_members_that_have_them():
    def main(ctx):
        parameter = nn.Parameter(torch.zeros(3))
        optimizer = torch.optim.Adam([parameter])
        if ctx.rank > 0:
            parameter.grad = torch.full((3,), 10.0 * ctx.rank)
            optimizer.step()
        return merged_optimizer_state(optimizer, Members(group=ctx.workers, nodes=ctx.nodes), ctx.device)["states"]

    expected = {"step": torch.tensor(1.0), "exp_avg": torch.full((3,), 1.5), "exp_avg_sq": torch.full((3,), 0.25)}
    torch.testing.assert_close(list(SimulatedEngine().run(main, FAST, workers=3).results), [[expected]] * 3)


@pytest.mark.multi
def test_drift_is_measured_and_exchanges_change_on_gpus(workdir, monkeypatch):
    script = {52: "ddp", 54: STREAM}
    create = partial(ScriptedHooks, first=parse(STREAM), script=script, created=[])
    resolution = Resolution(strategy=parse(STREAM), create_adapter=create)
    monkeypatch.setattr("geartrain.simulator.runs.backend.load_entry_point", lambda *names: lambda request: resolution)

    def work():
        result = gt.train(make_trainer([]).task, strategy="auto", steps=56, batch=12, device="cuda", progress=False)
        return len(result.changes), result.model[0].weight.flatten().tolist()

    num_changes, weights = launch_with_fake_gpus(work)[0]
    assert num_changes == len(script)
    torch.testing.assert_close(torch.tensor(weights), plain_loop(56), rtol=1e-4, atol=1e-4)


# --- elastic jobs ---


class Crash(Exception):
    pass


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr("geartrain.elastic.shares.SpeedMeter.speed", 1.0)  # so that no node stands by
    monkeypatch.setattr(
        "geartrain.trainer.loop.trainer.join_job", lambda *args, **options: None
    )  # `create_context` has joined
    with MemoryServer() as server:
        yield server


def start_node(server, created, hooks=ScriptedHooks, min_nodes=1):
    ctx = server.create_context(min_nodes=min_nodes)
    trainer = make_trainer(created, hooks=hooks, elastic=ElasticConfig(invite="", timeout=PATIENCE))
    return in_thread(lambda: trainer(ctx))


def test_elastic_changes_lose_no_update_and_are_in_the_record(server):
    nodes = []
    specs = {}

    class Recording(ScriptedHooks):
        def _record_change(self, reason, review):
            specs[self._state.step] = self._ctx.elastic.record.spec

    for future in [start_node(server, nodes, Recording, min_nodes=2) for _ in range(2)]:
        future.result(PATIENCE)
    torch.testing.assert_close([node.weights for node in nodes], [plain_loop()] * 2)
    for step, strategy in SCRIPT.items():
        assert (parse(specs[step].strategy), specs[step].repeats_steps) == (parse(strategy), strategy == "ddp")


@pytest.mark.parametrize("phase", ["change_exchange", "run_round", "_commit", "_replace"])
def test_the_others_complete_a_change_in_which_a_node_fails(server, phase):
    class Surviving(ScriptedHooks):
        def before_step(self):
            self._ctx.elastic._protocol._min_nodes = 1

    def crash(self, *arguments):
        if self._state.step == 21:
            raise Crash
        return getattr(Surviving, phase)(self, *arguments)

    nodes = []
    survivors = [start_node(server, nodes, Surviving, min_nodes=3) for _ in range(2)]
    failing = start_node(server, [], type("Failing", (Surviving,), {phase: crash}), min_nodes=3)
    for future in survivors:
        assert [change.step for change in future.result(PATIENCE).changes] == list(SCRIPT)
    assert isinstance(failing.exception(PATIENCE), Crash)
    assert {event.kind for event in server.record.events} == {"joined", "left"}  # no replica has differed
    if phase in ("_commit", "_replace"):  # it had sent everything
        torch.testing.assert_close(nodes[0].weights, plain_loop())


@pytest.mark.parametrize("arrival", [3, 13])
def test_a_node_that_arrives_during_a_change_gets_the_new_exchange(server, arrival):
    is_changing = threading.Event()

    class Waiting(ScriptedHooks):
        def _commit(self, exchange):
            if self._state.step == arrival:
                is_changing.set()
                deadline = time.monotonic() + PATIENCE
                while not server.waiting_nodes() and time.monotonic() < deadline:
                    time.sleep(0.01)
            return super()._commit(exchange)

    first = start_node(server, [], Waiting)
    assert is_changing.wait(PATIENCE)
    late = start_node(server, []).result(PATIENCE)
    assert late.changes == first.result(PATIENCE).changes
    assert late.samples == 6 * (STEPS - arrival)
    assert {event.kind for event in server.record.events} == {"joined"}
