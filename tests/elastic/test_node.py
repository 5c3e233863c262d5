"""`Node` between threads, with a loop and a strategy that only add up the indices of their samples."""

import copy
import gc
import threading
import time
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from contextlib import closing, suppress
from dataclasses import replace

import pytest
import torch
import torch.distributed as dist
from torch import nn

from geartrain.common.errors import NodeRefusedError, RunError
from geartrain.common.job_record import JobSpec
from geartrain.common.torch_compat.compiler import is_any_thread_compiling
from geartrain.core.elastic import LoopSetup, NodeCapacity, Work
from geartrain.core.membership import RepeatStep
from geartrain.elastic import admission, coordinator, session
from geartrain.network.tensor_bytes import to_message
from tests.elastic.memory import MemoryServer
from tests.elastic.model_loop import ModelLoop
from tests.elastic.standby import Dismissal

BATCH = 8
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


def results_of(futures):
    """Return their results. A node's error comes before the timeout of another node that waits for it."""
    done, _ = wait(futures, PATIENCE, FIRST_EXCEPTION)
    for future in done:
        future.result()
    return [future.result(0) for future in futures]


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

    def __init__(self, server, hooks=None, *, repeats_steps=True, stop=STEPS, checkpoint=None, data_id=None, **options):
        ctx = server.create_context(**options)
        self.node = ctx.elastic
        self.models = nn.ModuleList(Summation(ctx) for _ in range(1 if repeats_steps else 2))
        spec = JobSpec(strategy="sum", batch=BATCH, steps=STEPS, repeats_steps=repeats_steps)
        setup = LoopSetup(model=self.models, optimizers=[], spec=spec, capacity=NodeCapacity(data_id=data_id))
        self.local_positions = []
        self._hooks = dict(hooks or {})
        self._stop = stop
        if checkpoint is not None:
            step, weights, node_state = checkpoint
            self.models.load_state_dict(weights)
            setup = replace(setup, step=step, saved=node_state)
        self.node.adapter = Dismissal()
        self.node.begin(ModelLoop(self.models), setup)
        self.transport = server.transports[self.node.id]
        self._future = in_thread(self._train)

    def _train(self):
        try:
            while self.node.step < self._stop and (assignment := self.node.begin_step()) is not None:
                self._hooks.pop(assignment.step, lambda node: None)(self)
                self.local_positions.append(assignment.local_position)
                self.node.count(Work(local_position=10 * (assignment.step + 1)))
                first = assignment.step * BATCH
                with suppress(RepeatStep):
                    for model in self.models:
                        model.add(sum(range(first + assignment.start, first + assignment.stop)))
                    self.node.end_step()
            self.checkpoint = (self.node.step, self.models.state_dict(), self.node.state_dict())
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


def start_pair(server, first_hooks=None, second_hooks=None, *, first_stop=STEPS, stop=STEPS, data_id=None, **options):
    """Start two nodes, of which the second joins for step 1."""
    is_training = threading.Event()

    def wait_for_second(node):
        is_training.set()
        wait_for_waiting_node(node)

    first = SummingNode(server, {0: wait_for_second, **(first_hooks or {})}, stop=first_stop, is_main=True, **options)
    assert is_training.wait(PATIENCE)
    return first, SummingNode(server, second_hooks, stop=stop, data_id=data_id, **options)


def wait_for_waiting_node(node):
    wait_until(node.node.waiting_nodes)


@pytest.mark.parametrize("repeats_steps", [True, False])
def test_a_late_node_gets_all_models_and_takes_a_share(server, repeats_steps):
    first, second = start_pair(server, repeats_steps=repeats_steps)
    assert set(first.totals() + second.totals()) == {expected_total(STEPS)}
    assert second.node.rounds_by_num_nodes == {2: (STEPS - 1) * len(second.models)}
    assert first.node.final_step == second.node.final_step == STEPS


@pytest.mark.parametrize("repeats_steps", [True, False])
def test_a_node_that_was_cut_off_in_a_step_gets_the_state_again(server, repeats_steps):
    has_begun = threading.Event()
    has_continued = threading.Event()

    def let_return(node):
        has_continued.set()
        wait_for_waiting_node(node)

    def drop_out(node):
        assert has_begun.wait(PATIENCE)  # otherwise the main node takes the whole batch in time
        node.transport.is_connected = False
        assert has_continued.wait(PATIENCE)
        node.transport.is_connected = True

    first, second = start_pair(
        server, {3: lambda node: has_begun.set(), 5: let_return}, {3: drop_out}, repeats_steps=repeats_steps
    )
    assert first.totals() == second.totals()
    assert (first.totals()[0] == expected_total(STEPS)) == repeats_steps


def test_a_node_completes_all_rounds_of_its_step_before_it_stands_by(server):
    dismiss = {3: lambda node: node.node.adapter.node_ids.add(server.nodes[1].id)}
    # Alone, the main node could commit further rounds before a busy machine lets the other read its last one.
    dismiss[4] = lambda node: wait_until(lambda: server.nodes[1].rounds_by_num_nodes[2] == 3 * 2)
    first, second = start_pair(server, dismiss, repeats_steps=False)
    assert first.totals() == second.totals() == [expected_total(STEPS)] * 2
    assert second.node.rounds_by_num_nodes == {2: 3 * 2}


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

    monkeypatch.setattr("geartrain.network.collectives.to_message", copy_or_fail)
    first, second = start_pair(server, None, {3: lambda node: broken_threads.append(threading.current_thread())})
    assert first.totals() == [expected_total(STEPS)]
    assert second.totals() == [expected_total(3)]
    assert "out of memory" in second.node.failure


def test_a_preempted_node_does_not_wait_for_a_straggler(server, monkeypatch):
    monkeypatch.setattr(session, "LEAVE_SECONDS", 0.0)
    straggle = {3: lambda node: wait_until(lambda: len(server.record.members) == 1)}
    first, second = start_pair(server, straggle, {3: lambda node: node.node.leave()})
    assert first.totals() == [expected_total(STEPS)]
    assert second.totals() == [expected_total(3)]
    assert (second.node.has_left, second.node.failure, second.node.final_step) == (True, None, None)


def test_a_preempted_main_node_commits_its_step_alone(server, monkeypatch):
    monkeypatch.setattr(session, "LEAVE_SECONDS", 0.0)
    straggle = {3: lambda node: wait_until(lambda: server.record.has_ended)}
    first, second = start_pair(server, {3: lambda node: node.node.leave()}, straggle, repeats_steps=False)
    own_samples = sum(range(3 * BATCH, 3 * BATCH + BATCH // 2))
    assert first.totals() == [expected_total(3) + own_samples] * 2
    assert (server.record.step, first.node.final_step) == (4, None)
    second.node.leave()
    second.totals()


@pytest.mark.parametrize("repeats_steps", [True, False])
def test_the_others_follow_a_restarted_main_node_to_its_older_checkpoint(server, repeats_steps):
    saved = []

    def save(node):
        saved.append((node.node.step, copy.deepcopy(node.models.state_dict()), node.node.state_dict()))

    first, second = start_pair(server, {2: save, 5: lambda node: 1 / 0}, repeats_steps=repeats_steps)
    with pytest.raises(ZeroDivisionError):
        first.totals()
    restarted = SummingNode(server, checkpoint=saved[0], is_main=True, min_nodes=2, repeats_steps=repeats_steps)
    assert set(restarted.totals() + second.totals()) == {expected_total(STEPS)}
    assert restarted.node.record.num_commits >= STEPS - 2


def test_a_second_main_node_is_refused_and_a_later_one_starts_a_new_job(server):
    def start_second(node):
        with pytest.raises(NodeRefusedError):
            SummingNode(server, is_main=True).totals()

    assert SummingNode(server, {3: start_second}).totals() == [expected_total(STEPS)]
    assert SummingNode(server, is_main=True, repeats_steps=False).totals() == [expected_total(STEPS)] * 2


@pytest.mark.parametrize("repeats_steps", [True, False])
def test_only_the_main_node_can_end_the_job_early(server, repeats_steps):
    first, second = start_pair(server, stop=4, repeats_steps=repeats_steps)
    second.totals()
    assert (first.totals()[0] == expected_total(STEPS)) or not repeats_steps
    assert (first.node.final_step, second.node.final_step, second.node.failure) == (STEPS, None, None)

    first, second = start_pair(server, first_stop=4, repeats_steps=repeats_steps)
    assert set(first.totals() + second.totals()) == {expected_total(4)}
    assert first.node.final_step == second.node.final_step == 4


@pytest.mark.extended
@pytest.mark.parametrize("is_announced", [False, True])
def test_a_node_that_hangs_is_left_out_and_rejoins_unless_it_has_announced_its_work(server, monkeypatch, is_announced):
    monkeypatch.setattr(coordinator, "round_deadline", lambda *arguments: 0.3)
    monkeypatch.setattr(admission, "FIRST_BACKOFF_SECONDS", 0.0)
    monkeypatch.setattr("geartrain.network.channel._WAITING_SECONDS", 0.05)

    def hang(node):
        if is_announced:
            with node.node.busy():
                time.sleep(1)
        else:
            wait_until(lambda: server.record.step > 3)
        monkeypatch.undo()

    first, second = start_pair(server, {} if is_announced else {5: wait_for_waiting_node}, {3: hang})
    assert first.totals() == second.totals() == [expected_total(STEPS)]
    assert [event.node_id for event in server.record.events if event.kind == "late"] == [second.node.id] * (
        not is_announced
    )


def test_the_errors_of_other_nodes_appear_on_the_main_node(server, caplog):
    def fail_before_connecting(node):
        server.create_context().elastic.close("ImportError: no peft")

    first, second = start_pair(
        server, {4: fail_before_connecting}, {3: lambda node: node.node.leave("OSError: bad image")}
    )
    assert first.totals() == [expected_total(STEPS)]
    assert (second.totals(), second.node.failure) == ([expected_total(3)], "OSError: bad image")
    assert [event.detail for event in server.record.events if event.detail] == [
        "OSError: bad image",
        "ImportError: no peft",
    ]
    assert "bad image" in caplog.text and "no peft" in caplog.text


def test_the_main_node_saves_and_returns_the_positions_of_others_in_their_own_data(server):
    first, second = start_pair(server, first_stop=3, data_id="laptop")
    assert second.totals() == first.totals()
    server.nodes.clear()
    main = SummingNode(server, checkpoint=first.checkpoint, min_nodes=2)
    other = SummingNode(server, data_id="laptop")
    assert main.totals() == other.totals() == [expected_total(STEPS)]
    assert other.local_positions == [30] + [None] * (STEPS - 4)


def test_a_member_whose_weights_differ_at_the_end_gets_those_of_the_main_node(server):
    first, second = start_pair(server, None, {STEPS - 1: lambda node: node.models[0].total.data.add_(1)})
    assert first.totals() == second.totals() == [expected_total(STEPS)]


@pytest.mark.extended
def test_compiling_is_detected_and_running_compiled_code_is_not():
    seen = []

    def backend(graph, inputs):
        seen.append(in_thread(is_any_thread_compiling).result(PATIENCE))
        return lambda *arguments: seen.append(is_any_thread_compiling()) or graph(*arguments)

    torch.compile(lambda x: x + 1, backend=backend)(torch.ones(1))
    assert seen == [True, False]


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


def test_another_node_waits_for_the_main_node_until_the_timeout(server):
    with closing(server.create_context(is_main=False, timeout=0.2).elastic) as node, pytest.raises(RunError):
        node.wait_for_job()
    with closing(server.create_context(is_main=False).elastic) as node:
        job = in_thread(node.wait_for_job)
        main = SummingNode(server, {0: lambda node: job.result(PATIENCE)}, is_main=True)
        assert main.totals() == [expected_total(STEPS)]
        assert (job.result().batch, job.result().steps) == (BATCH, STEPS)
