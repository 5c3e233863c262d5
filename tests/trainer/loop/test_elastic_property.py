"""Whatever the speeds, memory, joins and failures, the loop of `gt.train` with `ddp` trains what one process would.

Nodes are threads on a server in memory, and their clocks only count samples. `test_elastic_work.py` has real ones.
"""

import gc
from dataclasses import dataclass, replace

import pytest
import torch
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from torch.optim.lr_scheduler import StepLR

import geartrain as gt
from geartrain.trainer.loop.elastic_config import ElasticConfig
from geartrain.trainer.loop.trainer import Trainer
from tests.elastic.memory import MemoryServer
from tests.elastic.standby import Dismissal, standby_by_steps
from tests.elastic.test_node import PATIENCE, in_thread, wait_until
from tests.trainer import shared_job
from tests.trainer.shared_job import BATCH, SIZE

STRATEGY = gt.DDP(bucket_size=1)  # so that a backward pass can fail after its first exchange
EPOCHS = 2
STEPS = EPOCHS * SIZE // BATCH


@dataclass(frozen=True)
class Plan:
    seconds_per_sample: float = 1.0
    joins_at: int = 0
    fails_at: int | None = None
    is_killed: bool = False
    micro_batch: int | None = None
    stands_by: bool = False
    memory: int = BATCH


PLANS = st.builds(
    Plan,
    seconds_per_sample=st.sampled_from([1.0, 2.0, 5.0, 100.0]),
    joins_at=st.integers(0, STEPS - 2),
    fails_at=st.none() | st.integers(1, STEPS - 1),
    is_killed=st.booleans(),
    micro_batch=st.sampled_from([None, 2, 5]),
    stands_by=st.sampled_from([False, False, False, True]),
    memory=st.sampled_from([BATCH, BATCH, 1, 3]),
)


@pytest.fixture(autouse=True)
def already_joined(monkeypatch):
    """The contexts of a `MemoryServer` are nodes from the start."""
    monkeypatch.setattr("geartrain.trainer.loop.trainer.join_job", lambda *args, **options: None)


class PlannedError(Exception):
    pass


def run_out_of_memory(handle):
    handle.remove()
    raise torch.OutOfMemoryError


def halve_every_epoch(optimizer):
    return StepLR(optimizer, SIZE // BATCH, 0.5)


class ThreadNode(gt.Callback):
    steers = False

    def __init__(self, server, plan, nodes, min_nodes):
        self.plan = plan
        self.step = 0
        self.seconds = 0.0
        self.shown = []
        self.has_started = False
        self.has_ended = False
        self._server = server
        self._nodes = nodes
        self.ctx = server.create_context(min_nodes=min_nodes)
        self.ctx.clock.now = lambda: self.seconds
        task = shared_job.make_task(
            self._loss,
            max_grad_norm=0.5,
            lr_scheduler=halve_every_epoch,
            after_step=shared_job.count_uses,
            coupled_loss=False,
        )
        is_main = self.ctx.elastic.is_main
        elastic = ElasticConfig(invite="", timeout=PATIENCE, is_main=is_main, micro_batch=plan.micro_batch)
        self._trainer = Trainer(
            strategy=STRATEGY, task=task, steps=STEPS, batch=BATCH, evaluate=False, callbacks=[self], elastic=elastic
        )
        self.worker = self.ctx.bind(STRATEGY, task)  # here, since all threads share the global generator
        if is_main:
            self.ctx.elastic.adapter = Dismissal()
        elif plan.stands_by:
            server.nodes[0].adapter.node_ids.add(self.ctx.elastic.id)

    def _loss(self, model, indices):
        self.seconds += self.plan.seconds_per_sample * len(indices)
        if self.plan.fails_at is not None and self.step >= self.plan.fails_at:
            self._server.transports[self.ctx.elastic.id].is_connected = not self.plan.is_killed
            raise PlannedError
        loss, count = shared_job.token_loss(model, indices)
        if len(indices) > self.plan.memory + 1:
            raise torch.OutOfMemoryError
        if len(indices) > self.plan.memory:  # only in the backward pass, once some gradients are on their way
            handle = model.linear.weight.register_post_accumulate_grad_hook(lambda _: run_out_of_memory(handle))
        return loss, count

    def _is_due(self):
        running = [node.step for node in self._nodes if node.has_started and not node.has_ended]
        return max(running, default=STEPS) >= self.plan.joins_at

    def _has_arrived(self):
        node = self.ctx.elastic
        has_asked = node.record is not None or getattr(node, "id", None) in self._server.waiting_nodes()
        return self.has_ended or has_asked or bool(self.shown)

    def on_step(self, step):
        self.step = step
        wait_until(lambda: all(node._has_arrived() for node in self._nodes if node.plan.joins_at <= step))

    def on_standby(self, metrics):
        self.shown.append(metrics)

    def train(self):
        wait_until(self._is_due)
        self.has_started = True
        try:
            return self._trainer(self.ctx, self.worker)
        except PlannedError:
            return None
        finally:
            self.has_ended = True


def check_job(plans, min_nodes=1, standby_steps=4):
    """Return the nodes, once those that have not failed have the result of the plain loop."""
    with (
        MemoryServer() as server,
        standby_by_steps(standby_steps),
    ):
        nodes = []
        nodes.extend(ThreadNode(server, plan, nodes, min_nodes) for plan in plans)
        nodes[0].has_started = True
        futures = [in_thread(node.train) for node in nodes]
        results = [future.result(PATIENCE) for future in futures]

    batches = shared_job.global_batches(STEPS)
    model, losses = shared_job.plain_loop(batches, max_grad_norm=0.5, make_scheduler=halve_every_epoch)
    assert results[0].job_losses == pytest.approx(losses, rel=1e-5)
    for node, result in zip(nodes, results, strict=True):
        if result is not None:
            shared_job.assert_same_parameters(node.worker.model.state_dict(), model)
            assert node.worker.model.uses.tolist() == [EPOCHS] * SIZE
    return nodes


@pytest.fixture(scope="module", autouse=True)
def collect_process_groups():
    """A child that a later test forks would hang when it collected them, since it lacks their threads."""
    yield
    gc.collect()


@pytest.mark.extended
@settings(max_examples=25, deadline=None, phases=[Phase.explicit, Phase.generate])
@example(plans=[Plan(100.0), Plan(fails_at=9, is_killed=True), Plan(stands_by=True)])
@example(plans=[Plan(memory=5), Plan(memory=2, joins_at=3)])
@given(plans=st.lists(PLANS, min_size=2, max_size=4))
def test_ddp_equals_one_process(plans):
    check_job([replace(plans[0], joins_at=0, fails_at=None), *plans[1:]])


@pytest.mark.extended
@pytest.mark.parametrize(("plan", "min_nodes"), [(Plan(100.0), 1), (Plan(stands_by=True), 2)])
def test_a_standby_node_is_in_no_exchange_and_sees_the_job(plan, min_nodes):
    active, waiting = check_job([Plan(), plan], min_nodes, standby_steps=STEPS)
    assert active.ctx.elastic.rounds_by_num_nodes[2] <= 3
    assert waiting.shown
