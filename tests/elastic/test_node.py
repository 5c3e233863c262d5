"""`JobNode` between threads, with a loop and a strategy that only add up the indices of their samples."""

import gc
import threading
import time
from concurrent.futures import Future
from contextlib import closing, suppress

import pytest
import torch
import torch.distributed as dist
from torch import nn

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.job_record import JobSpec
from geartrain.core.elastic import ElasticLoop, RepeatStep
from geartrain.elastic import rendezvous, session
from geartrain.elastic.group import to_message
from tests.elastic.memory import MemoryServer

BATCH = 6
STEPS = 8
PATIENCE = 60


def expected_total(steps):
    return sum(range(steps * BATCH))


def in_thread(function):
    future = Future()

    def run():
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.002)


class Summation(nn.Module):
    def __init__(self, ctx):
        super().__init__()
        self.total = nn.Parameter(torch.zeros(1))
        self.register_buffer("statistic", torch.zeros(1))
        self.membership = ctx.membership(self)
        self.is_broken = False

    def add(self, value):
        while True:
            members = self.membership.start_round()
            update = torch.tensor([float(value)])
            succeeded = False
            if not self.is_broken:
                with suppress(RuntimeError):
                    dist.all_reduce(update, group=members.group)
                    succeeded = True
            if self.membership.finish_round(succeeded):
                self.total.data += update
                return

    def shared_state_dict(self):
        return {"total": self.total.detach(), "empty": torch.zeros(0, 3), "half": torch.ones((), dtype=torch.bfloat16)}

    def load_shared_state_dict(self, state):
        self.total.data.copy_(state["total"])


class SummingNode:
    """Starts to train at once. `hooks` has functions to call once, each in the middle of its step."""

    def __init__(self, server, hooks=None, *, repeats_steps=True, stop=STEPS, checkpoint=None, **options):
        ctx = server.create_context(**options)
        self.node = ctx.elastic
        self.models = nn.ModuleList(Summation(ctx) for _ in range(1 if repeats_steps else 2))
        spec = JobSpec(strategy="sum", batch=BATCH, steps=STEPS, repeats_steps=repeats_steps)
        self.loop = ElasticLoop(self.models, [], spec)
        self._hooks = dict(hooks or {})
        self._stop = stop
        if checkpoint is not None:
            self.loop.step, weights, node_state = checkpoint
            self.models.load_state_dict(weights)
            self.node.load_state_dict(node_state)
        self.node.begin(self.loop)
        self.transport = server.transports[self.node.id]
        self._future = in_thread(self._train)

    def _train(self):
        try:
            while self.loop.step < self._stop and (assignment := self.node.begin_step()) is not None:
                self._hooks.pop(assignment.step, lambda node: None)(self)
                first = assignment.step * BATCH
                with suppress(RepeatStep):
                    for model in self.models:
                        model.add(sum(range(first + assignment.start, first + assignment.stop)))
                    self.node.end_step()
            self.checkpoint = (self.loop.step, self.models.state_dict(), self.node.state_dict())
            self.node.finish(lambda: None)
        finally:
            self.node.close()

    def totals(self):
        self._future.result(PATIENCE)
        return [model.total.item() for model in self.models]


@pytest.fixture(scope="module", autouse=True)
def collect_process_groups():
    """A child that a later test forks would hang when it collected them, since it lacks their threads."""
    yield
    gc.collect()


@pytest.fixture
def server():
    with MemoryServer() as server:
        yield server


def start_pair(server, first_hooks=None, second_hooks=None, *, stop=STEPS, **options):
    """Start two nodes, of which the second joins for step 1."""
    is_training = threading.Event()

    def wait_for_second(node):
        is_training.set()
        wait_for_waiting_node(node)

    first = SummingNode(server, {0: wait_for_second, **(first_hooks or {})}, **options)
    assert is_training.wait(PATIENCE)
    return first, SummingNode(server, second_hooks, stop=stop, **options)


def wait_for_waiting_node(node):
    wait_until(lambda: any(peer.is_waiting and peer.job_id for peer in node.node._peers.alive().values()))


@pytest.mark.parametrize("repeats_steps", [True, False])
def test_a_late_node_gets_all_models_and_takes_a_share(server, repeats_steps):
    first, second = start_pair(server, repeats_steps=repeats_steps)
    assert set(first.totals() + second.totals()) == {expected_total(STEPS)}
    assert second.node.rounds_by_num_nodes == {2: (STEPS - 1) * len(second.models)}
    assert first.node.final_step == second.node.final_step == STEPS


@pytest.mark.parametrize("repeats_steps", [True, False])
def test_a_node_that_was_cut_off_in_a_step_catches_up(server, repeats_steps):
    has_continued = threading.Event()

    def let_return(node):
        has_continued.set()
        wait_for_waiting_node(node)

    def drop_out(node):
        node.transport.is_connected = False
        assert has_continued.wait(PATIENCE)
        node.transport.is_connected = True

    first, second = start_pair(server, {5: let_return}, {3: drop_out}, repeats_steps=repeats_steps)
    assert first.totals() == second.totals()
    assert (first.totals()[0] == expected_total(STEPS)) == repeats_steps


def test_only_a_node_whose_exchanges_fail_leaves(server):
    first, second = start_pair(server, None, {3: lambda node: setattr(node.models[0], "is_broken", True)})
    assert first.totals() == [expected_total(STEPS)]
    assert second.totals() == [expected_total(3)]
    assert second.node.failure is not None


def test_a_node_leaves_after_local_errors_inside_a_collective(server, monkeypatch):
    broken_threads = []
    errors = []

    def copy_or_fail(tensor):
        if threading.current_thread() in broken_threads and len(errors) < 10:
            errors.append(RuntimeError("out of memory"))
            raise errors[-1]
        return to_message(tensor)

    monkeypatch.setattr("geartrain.elastic.group.to_message", copy_or_fail)
    first, second = start_pair(server, None, {3: lambda node: broken_threads.append(threading.current_thread())})
    assert first.totals() == [expected_total(STEPS)]
    assert second.totals() == [expected_total(3)]
    assert "out of memory" in second.node.failure


def test_an_evicted_node_does_not_continue_the_job_from_its_checkpoint(server):
    def evict(node):
        record = server.record.without(node.node.id).with_event("evicted", server.record.members[0], 0.0)
        assert node.transport.compare_and_set(record.encode(), node.transport.read().revision)

    evicted = SummingNode(server, {3: evict})
    evicted.totals()
    with pytest.raises(RunError, match="evicted"):
        SummingNode(server, checkpoint=evicted.checkpoint, timeout=0.4).totals()


def test_a_preempted_node_does_not_wait_for_a_straggler(server, monkeypatch):
    monkeypatch.setattr(session, "LEAVE_SECONDS", 0.0)
    straggle = {3: lambda node: wait_until(lambda: len(server.record.members) == 1)}
    first, second = start_pair(server, straggle, {3: lambda node: node.node.leave()})
    assert first.totals() == [expected_total(STEPS)]
    assert second.totals() == [expected_total(3)]
    assert (second.node.has_left, second.node.failure, second.node.final_step) == (True, None, None)


def test_a_checkpoint_restores_a_lost_store(server):
    first = SummingNode(server, {3: lambda node: node.node.leave()})
    first.totals()
    job_id = server.record.job_id
    server.lose_store()
    assert SummingNode(server, checkpoint=first.checkpoint).totals() == [expected_total(STEPS)]
    assert server.record.job_id == job_id


@pytest.mark.parametrize("repeats_steps", [True, False])
def test_a_node_that_stops_early_ends_the_job_for_all(server, repeats_steps):
    first, second = start_pair(server, stop=4, repeats_steps=repeats_steps)
    assert set(first.totals() + second.totals()) == {expected_total(4)}
    assert first.node.final_step == second.node.final_step == 4
    with pytest.raises(ConfigurationError, match="ended"):
        SummingNode(server, repeats_steps=repeats_steps).totals()


def test_values_are_gathered_and_final_buffers_averaged(server):
    gathered = []

    def contribute(value):
        def hook(node):
            node.models[0].statistic.fill_(value)
            gathered.append(node.node.all_gather({"value": value}))

        return {STEPS - 1: hook}

    for node in start_pair(server, contribute(1), contribute(4)):
        node.totals()
        assert node.models[0].statistic == 2.5
    assert gathered == [[{"value": 1}, {"value": 4}]] * 2


def test_a_node_without_enough_peers_fails_after_the_timeout(server):
    with pytest.raises(RunError, match="waited"):
        SummingNode(server, min_nodes=2, timeout=0.2).totals()


def test_nodes_that_start_together_measure_together_and_later_ones_do_not(server):
    nodes = [server.create_context(min_nodes=3).elastic for _ in range(3)]
    all_done = threading.Barrier(3, timeout=PATIENCE)

    def measure(members):
        count = torch.ones(1)
        dist.all_reduce(count, group=members.group)
        all_done.wait()
        return count.item(), members.nodes

    futures = [in_thread(lambda node=node: node.find_strategy_or_measure(measure)) for node in nodes]
    assert [future.result(PATIENCE) for future in futures] == [(3, (0, 1, 2))] * 3
    SummingNode(server).totals()
    assert nodes[0].find_strategy_or_measure(measure) == "sum"


def test_nodes_wait_for_one_that_still_times_its_step(server):
    all_done = threading.Barrier(2, timeout=PATIENCE)

    def measure(members):
        all_done.wait()
        return members.nodes

    with closing(server.create_context().elastic) as fast, closing(server.create_context().elastic) as slow:
        slow.announce_timing()
        fast.announce_timing()
        assert fast._poll_rendezvous(fast._create_rendezvous()).action == "wait"
        futures = [in_thread(lambda node=node: node.find_strategy_or_measure(measure)) for node in (fast, slow)]
        assert [future.result(PATIENCE) for future in futures] == [(0, 1)] * 2


def test_a_node_that_times_its_step_for_too_long_does_not_hold_up_the_job(server, monkeypatch):
    monkeypatch.setattr(rendezvous, "_MAX_STRAGGLER_SECONDS", 0.0)
    with closing(server.create_context().elastic) as fast, closing(server.create_context().elastic) as slow:
        slow.announce_timing()
        assert fast.find_strategy_or_measure(lambda members: members.nodes) == (0,)
        assert SummingNode(server).totals() == [expected_total(STEPS)]
        assert slow.find_strategy_or_measure(lambda members: members.nodes) == "sum"


def test_nodes_take_the_batch_that_was_proposed_first(server):
    with closing(server.create_context().elastic) as first, closing(server.create_context().elastic) as second:
        assert first.agree_on_batch(8, 4) == second.agree_on_batch(6, 6) == (8, 4)


def test_a_node_does_not_choose_the_batch_while_it_cannot_read_the_store(server, monkeypatch):
    SummingNode(server).totals()
    with closing(server.create_context().elastic) as node:
        node._connect()
        read = node._transport.read
        failures = [None] * 4
        monkeypatch.setattr(node._transport, "read", lambda: failures.pop() if failures else read())
        assert node.agree_on_batch(8, 4) == (BATCH, 4)


def test_a_later_node_does_not_repeat_the_warning_of_a_rollback(server, monkeypatch, caplog):
    monkeypatch.setattr("geartrain.elastic.protocol.LONG_WAIT_SECONDS", 0.0)
    with pytest.raises(ZeroDivisionError):
        SummingNode(server, {3: lambda node: 1 / 0}).totals()
    for node in start_pair(server):
        assert node.totals() == [expected_total(STEPS)]
    assert caplog.text.count("rolled the job back") == 1
