"""`ddp:delay=1` in an elastic job, against a plain loop of its rule. The nodes are threads on a server in memory.

The job decides who trains which samples and where it pauses, so the plain loop gets that from what the nodes did.
"""

import gc
import math
import threading
from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from unittest import mock

import pytest
import torch
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.attach.guards import misuse
from geartrain.checkpoint.files import checkpoint_path
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.core.task.parameter_watch import FORWARD_GUARD
from geartrain.elastic.rounds import NodeRounds
from geartrain.strategies import parse
from geartrain.trainer.loop.elastic_config import ElasticConfig
from geartrain.trainer.loop.trainer import Trainer
from tests.comm.gradients import plain_look_ahead as plain
from tests.elastic.memory import MemoryServer
from tests.elastic.standby import standby_by_steps
from tests.elastic.test_node import PATIENCE, in_thread, results_of, wait_until
from tests.script_nodes import is_extra_step
from tests.trainer import shared_job
from tests.trainer.shared_job import BATCH, LENGTHS, SIZE

STRATEGY = "ddp:delay=1,bucket_size=64B"
STEPS_PER_EPOCH = SIZE // BATCH
STEPS = 2 * STEPS_PER_EPOCH


@dataclass(frozen=True)
class Plan:
    """What a node does in which step, counted from 0."""

    seconds_per_sample: float = 1.0
    joins_at: int = 0
    fails_at: int | None = None
    is_killed: bool = False
    nan_at: int | None = None
    overflows_at: int | None = None
    skips_at: int | None = None
    drifts_at: int | None = None


class PlannedError(Exception):
    pass


@pytest.fixture(autouse=True)
def already_joined(monkeypatch):
    """The contexts of a `MemoryServer` are nodes from the start."""
    monkeypatch.setattr("geartrain.trainer.loop.trainer.join_job", lambda *args, **options: None)
    monkeypatch.setattr(misuse, "num_collectives_started", lambda: 0)  # it counts those of all threads


@pytest.fixture(scope="module", autouse=True)
def collect_process_groups():
    """A child that a later test forks would hang when it collected them, since it lacks their threads."""
    yield
    gc.collect()


def make_optimizers(model):
    return [
        torch.optim.AdamW(model.linear.parameters(), lr=0.05),
        torch.optim.SGD([model.visits], lr=0.5, momentum=0.5),
    ]


def make_scheduler(optimizer):
    return ExponentialLR(optimizer, 0.9)


def clip(model):
    nn.utils.clip_grad_norm_(model.parameters(), 0.5)


def clamp(model, step):
    model.linear.weight.clamp_(-0.4, 0.4)


class Node:
    """Records its samples by step, and the steps after which it had nothing in flight."""

    def __init__(self, job, plan):
        self.job = job
        self.plan = plan
        self.ctx = job.server.create_context(min_nodes=job.min_nodes)
        self.id = self.ctx.elastic.id
        self.seconds = 0.0
        self.ctx.clock.now = lambda: self.seconds
        self.samples = defaultdict(list)
        self.made_up = defaultdict(set)
        self.pauses = set()
        self.step = 0
        self.has_ended = False
        self.has_failed = False

    def loss(self, model, indices, step):
        plan = self.plan
        self.seconds += plan.seconds_per_sample * len(indices)
        if plan.fails_at is not None and step >= plan.fails_at:
            self.job.server.transports[self.id].is_connected = not plan.is_killed
            raise PlannedError
        self.samples[step] += indices.tolist()
        loss, count = shared_job.token_loss(model, indices)
        return loss * (math.nan if step == plan.nan_at else 1), count

    def end_step(self, step, hooks):
        self.step = step + 1
        if step == self.plan.drifts_at:
            self.model.linear.weight.data *= 1.002
        if hooks.in_flight is None:
            self.pauses.add(step)
        else:
            self.pauses.discard(step)
        wait_until(lambda: all(node.has_arrived for node in self.job.nodes if node.plan.joins_at <= self.step))

    @property
    def has_arrived(self):
        return self.has_ended or self.ctx.elastic.record is not None or self.id in self.job.server.waiting_nodes()

    def run(self):
        main = self.job.nodes[0]
        wait_until(lambda: main.step >= self.plan.joins_at or main.has_ended)
        try:
            self.train()
        except PlannedError:
            self.has_failed = True
        finally:
            self.has_ended = True


class TaskNode(Node, gt.Callback):
    steers = False
    after_step = staticmethod(clamp)

    def __init__(self, job, plan):
        super().__init__(job, plan)
        strategy = parse(job.strategy)
        task = shared_job.make_task(
            self._task_loss,
            max_grad_norm=0.5,
            lr_scheduler=make_scheduler,
            after_step=self.after_step,
            coupled_loss=False,
        )
        is_main = self.ctx.elastic.is_main
        self._trainer = Trainer(
            strategy=strategy,
            task=task,
            steps=STEPS,
            batch=BATCH,
            evaluate=False,
            callbacks=[self],
            checkpoints=job.checkpoints if is_main else None,
            elastic=ElasticConfig(invite="", timeout=PATIENCE, is_main=is_main, micro_batch=5),
        )
        self._worker = self.ctx.bind(strategy, task)  # here, since all threads share the global generator
        self.model = self._worker.model
        discard_step = self._worker.discard_step
        self._worker.discard_step = lambda: (self.samples[self.ctx.elastic.step].clear(), discard_step())

    def _task_loss(self, model, indices):
        step = self.ctx.elastic.step
        is_made_up = any(torch.equal(batch.data[0], indices) for batch in self._worker.added_microbatches)
        if is_made_up:
            self.made_up[step].add(tuple(indices.tolist()))
        if is_made_up or FORWARD_GUARD.get() is None:  # or an audit
            return shared_job.token_loss(model, indices)
        return self.loss(model, indices, step)

    def on_step(self, step):
        self.end_step(step - 1, self._worker.step_hooks)

    def train(self):
        self._trainer(self.ctx, self._worker)

    def plain_weights(self, steps, pauses):
        model = shared_job.make_task().build_model(0)
        optimizer = shared_job.make_optimizer(model)
        loss = partial(plain_loss, size=lambda rows: LENGTHS[list(rows)].sum().item())
        ahead = [(step, node.id) for step in self.job.repeated for node in self.job.nodes]
        options = {"loss": loss, "clip": clip, "pauses": pauses, "after_step": self.after_step, "ahead": ahead}
        return plain.train(model, [optimizer], [make_scheduler(optimizer)], steps, **options)[-1]


class LoopNode(Node):
    """A script with two optimizers and a gradient scaler."""

    def __init__(self, job, plan):
        super().__init__(job, plan)
        self.model = shared_job.make_task().build_model(0)
        self.scales = []

    def train(self):
        model = self.model
        optimizers = make_optimizers(model)
        schedulers = [make_scheduler(optimizer) for optimizer in optimizers]
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        options = {"strategy": self.job.strategy, "ctx": self.ctx, "schedulers": schedulers, "checkpoint_every": 0}
        with gt.attach(model, optimizers, **options) as job:
            loader = job.shard(DataLoader(shared_job.DATA, batch_size=BATCH))
            for _ in job.epochs(2):
                for (indices,) in loader:
                    step = job.step
                    if is_extra_step():
                        loss, count = shared_job.token_loss(model, indices)
                        job.set_loss_denominator(count)
                        scaler.scale(loss).backward()
                        continue
                    if step and not job.step_hooks.look_ahead.has_pending_mean:  # as around an audit step
                        self.pauses.add(step - 1)
                    if step == self.plan.skips_at:
                        continue
                    self.samples[step].clear()  # the job may repeat a step
                    if indices[0] // BATCH != step % STEPS_PER_EPOCH:
                        self.made_up[step].add(tuple(indices.tolist()))
                    loss, count = self.loss(model, indices, step)
                    job.set_loss_denominator(count)
                    scaler.scale(loss * (math.inf if step == self.plan.overflows_at else 1)).backward()
                    for optimizer in optimizers:
                        scaler.unscale_(optimizer)
                    clip(model)
                    for optimizer, scheduler in zip(optimizers, schedulers, strict=True):
                        scaler.step(optimizer)
                        scheduler.step()
                        optimizer.zero_grad()
                    scaler.update()
                    self.scales.append(scaler.get_scale())
                    self.end_step(step, job.step_hooks)
        self.num_updates = int(optimizers[0].state[model.linear.weight]["step"])

    def plain_weights(self, steps, pauses):
        model = shared_job.make_task().build_model(0)
        optimizers = make_optimizers(model)
        schedulers = [make_scheduler(optimizer) for optimizer in optimizers]
        pauses = pauses | {step - 1 for step in self.job.repeated}
        return plain.train(model, optimizers, schedulers, steps, loss=plain_loss, clip=clip, pauses=pauses)[-1]


def plain_loss(model, samples, size=len):
    indices, factor, *made_up = samples
    loss = factor * shared_job.token_loss(model, indices)[0]
    return loss + sum(
        size(rows) / size(indices.tolist()) * shared_job.token_loss(model, list(rows))[0] for rows in made_up
    )


class Job:
    """Runs its nodes to their end.

    Attributes:
        steps: For each committed step, the nodes that have contributed, as `plain.train` takes them.
    """

    def __init__(self, node_class, plans, *, min_nodes=1, strategy=STRATEGY, checkpoints=None):
        self.min_nodes = min_nodes
        self.strategy = strategy
        self.checkpoints = checkpoints
        self._records = {}
        self.repeated = set()
        commit_round = NodeRounds._commit_round

        def commit_and_note(rounds, membership, *arguments):
            is_committed = commit_round(rounds, membership, *arguments)
            if is_committed and rounds._session.options.is_main and membership.taken_report is not None:
                record = rounds._position.record
                if record.is_repeated:
                    self.repeated.add(record.step)
                else:
                    self._records[record.step - 1] = record
            return is_committed

        with (
            MemoryServer() as self.server,
            standby_by_steps(4),
            mock.patch.object(NodeRounds, "_commit_round", commit_and_note),
        ):
            self.nodes = [node_class(self, plan) for plan in plans]
            results_of([in_thread(node.run) for node in self.nodes])
        self.main = self.nodes[0]
        self.record = self.main.ctx.elastic.record
        self.steps = [self._contributions(step, record) for step, record in sorted(self._records.items())]

    def _contributions(self, step, record):
        samples = {}
        rejected = {member.id for member in record.members if member.strikes}
        for node in self.nodes:
            if node.id in record.reports and record.reports[node.id].samples > 0 and node.id not in rejected:
                samples[node] = torch.tensor(node.samples[step])
        tokens = sum(LENGTHS[indices].sum().item() for indices in samples.values())
        workers = {}
        for node, indices in samples.items():
            factor = math.inf if step == node.plan.overflows_at else 1
            share = record.delivered_fraction * LENGTHS[indices].sum().item() / tokens
            workers[node.id] = (share, (indices, factor, *node.made_up[step]))
        return workers

    def check(self, earlier=None):
        """Compare all nodes that have not failed with the plain loop, which starts with the steps of `earlier`."""
        steps = self.steps if earlier is None else earlier.steps + self.steps
        pauses = self.main.pauses if earlier is None else earlier.main.pauses | self.main.pauses
        assert len(steps) == STEPS
        expected = self.main.plain_weights(steps, pauses)
        for node in self.nodes:
            if not node.has_failed:
                torch.testing.assert_close(list(node.model.parameters()), expected, rtol=0, atol=1e-6)
        trained = [[int(row) for _, (own, _, *rest) in step.values() for row in chain(own, *rest)] for step in steps]
        assert all(len(set(own.tolist())) == len(own) for step in steps for _, (own, *_) in step.values())
        # A step may have a row twice, if it makes up for a share of the epoch before.
        assert max(Counter(chain(*trained)).values()) <= STEPS // STEPS_PER_EPOCH
        assert self.record.dropped_samples == STEPS * BATCH - sum(map(len, trained))


BOTH_LOOPS = pytest.mark.parametrize("node_class", [TaskNode, LoopNode])


@BOTH_LOOPS
def test_it_equals_the_plain_rule_across_joins_new_shares_and_a_lost_node(node_class):
    plans = [Plan(), Plan(2.0, joins_at=1), Plan(joins_at=4, fails_at=11, is_killed=True)]
    job = Job(node_class, plans)
    job.check()
    assert [len(job.steps[step]) for step in (0, 8, 14)] == [1, 3, 2]
    assert job.record.dropped_samples == 0
    assert not job.main.pauses & {10, 11, 12, 13}


PLANS = st.builds(
    Plan,
    seconds_per_sample=st.sampled_from([1.0, 2.0, 5.0, 100.0]),
    joins_at=st.integers(0, STEPS - 4),
    fails_at=st.none() | st.integers(1, STEPS - 1),
    is_killed=st.booleans(),
)


@pytest.mark.extended
@BOTH_LOOPS
@settings(max_examples=10, deadline=None, phases=[Phase.explicit, Phase.generate])
@example(plans=[Plan(100.0), Plan(fails_at=9, is_killed=True)])
@given(plans=st.lists(PLANS, min_size=2, max_size=4))
def test_it_equals_the_plain_rule_whoever_joins_stands_by_or_fails(node_class, plans):
    job = Job(node_class, [replace(plans[0], joins_at=0, fails_at=None), *plans[1:]])
    job.check()
    assert job.record.dropped_samples == 0


@BOTH_LOOPS
def test_a_lone_node_trains_exactly_and_has_no_buffers(node_class):
    with mock.patch("geartrain.comm.gradients.look_ahead.LookAheadHooks._allocate_buffers") as allocate:
        job = Job(node_class, [Plan()], strategy="ddp:codec=int4,delay=1")
    job.check()
    assert job.main.pauses == set(range(STEPS))
    assert not allocate.called


def test_a_round_is_committed_while_the_next_step_computes():
    class WaitingNode(TaskNode):
        def loss(self, model, indices, step):
            if 2 <= step < 6:
                wait_until(lambda: self.job.server.record.step == step)
                assert self._worker.step_hooks.in_flight is not None
            return super().loss(model, indices, step)

    Job(WaitingNode, [Plan(), Plan()], min_nodes=2).check()


@pytest.mark.parametrize("fails_at", [4, 6])
def test_a_main_node_resumes_from_its_checkpoint(tmp_path, fails_at):
    """In step 6, the checkpoint is saved after an error, with a mean in flight. The other node's join applies that."""

    class Follower(TaskNode):
        after_step = None

        def train(self):
            if not self.ctx.elastic.is_main:
                threading.Thread(target=self._leave_with_main_node, daemon=True).start()
            super().train()

        def _leave_with_main_node(self):
            wait_until(lambda: self.job.nodes[0].has_ended)
            self.ctx.elastic.leave()

    checkpoints = CheckpointConfig(folder=tmp_path, every=4)
    first = Job(Follower, [Plan(fails_at=fails_at), Plan()], min_nodes=2, checkpoints=checkpoints)
    assert [node.pauses & set(range(fails_at)) for node in first.nodes] == [{0, 3}, {0, 3}]  # 0 is the audit
    first.main.pauses.add(fails_at - 1)
    resumed = replace(checkpoints, resume=checkpoint_path(tmp_path, fails_at))
    second = Job(Follower, [Plan(), Plan()], min_nodes=2, checkpoints=resumed)
    second.check(first)
    assert second.record.dropped_samples == 0


def test_the_main_node_makes_up_for_the_two_shares_that_a_nan_costs():
    job = Job(TaskNode, [Plan(), Plan(nan_at=4)], min_nodes=2)
    job.check()
    assert [len(step) for step in job.steps[3:7]] == [2, 1, 1, 2]
    assert job.record.dropped_samples == 0


@pytest.mark.parametrize("fails_at", [STEPS - 2, STEPS - 1])
def test_a_task_loses_no_sample_in_its_last_steps(fails_at):
    job = Job(TaskNode, [Plan(), Plan(), Plan(joins_at=2, fails_at=fails_at, is_killed=True)])
    job.check()
    assert job.record.dropped_samples == 0


def test_an_overflow_on_one_node_skips_its_own_step_on_all():
    job = Job(LoopNode, [Plan(), Plan(overflows_at=3)], min_nodes=2)
    job.check()
    for node in job.nodes:
        assert node.scales[2:6] == [1024, 1024, 512, 512]


@BOTH_LOOPS
def test_a_node_whose_weights_have_drifted_is_repaired(node_class):
    job = Job(node_class, [Plan(), Plan(drifts_at=2)], min_nodes=2)
    assert [event.kind for event in job.record.events if event.kind != "joined"] == ["repaired"]
    assert job.record.dropped_samples == 0


def test_the_main_node_computes_a_share_that_another_node_skips():
    job = Job(LoopNode, [Plan(), Plan(skips_at=3)], min_nodes=2)
    job.check()
    assert job.record.dropped_samples == 0


@pytest.mark.parametrize("skips_at", [None, 3])
def test_no_node_applies_a_batch_that_the_main_node_skips(skips_at):
    job = Job(LoopNode, [Plan(skips_at=3), Plan(skips_at=skips_at)], min_nodes=2)
    assert [event.kind for event in job.record.events] == ["joined", "joined"]
    assert [node.num_updates for node in job.nodes] == [STEPS - 1] * 2


def test_all_nodes_apply_each_mean_with_the_learning_rate_of_the_main_node():
    class PlateauNode(LoopNode):
        def end_step(self, step, hooks):
            if step == 3 and self.ctx.elastic.is_main:
                hooks.optimizers[0].param_groups[0]["lr"] *= 0.1
            super().end_step(step, hooks)
            self.rates = [optimizer.param_groups[0]["lr"] for optimizer in hooks.optimizers]

    job = Job(PlateauNode, [Plan(), Plan()], min_nodes=2)
    assert [event.kind for event in job.record.events] == ["joined", "joined"]
    assert job.nodes[1].rates == pytest.approx(job.main.rates)


@pytest.mark.parametrize(("node_class", "codec"), [(TaskNode, "int4"), (LoopNode, "fp16")])
def test_a_codec_keeps_the_nodes_equal_and_close_to_the_rule(node_class, codec):
    """The script's Adam would turn the rounding of a small gradient to four bits into a whole step."""
    plans = [Plan(), Plan(2.0, joins_at=2), Plan(fails_at=7, is_killed=True)]
    job = Job(node_class, plans, strategy=f"ddp:codec={codec},delay=1")
    first, second = (parameters_to_vector(node.model.parameters()) for node in job.nodes[:2])
    assert torch.equal(first, second)
    assert not [event for event in job.record.events if event.kind in ("repaired", "evicted")]
    initial = parameters_to_vector(shared_job.make_task().build_model(0).parameters())
    expected = parameters_to_vector(job.main.plain_weights(job.steps, job.main.pauses))
    assert 0 < torch.dist(first, expected) < 0.1 * torch.dist(initial, expected)
