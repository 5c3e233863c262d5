"""Runs the round protocol in one thread, in virtual time, on a network that fails as a seed dictates.

A node is a generator, so a fault can strike between any two of its polls. Its "model" is the list of the rounds that it
has applied, each with the samples that went into it.
"""

import itertools
import random
from dataclasses import dataclass

from geartrain.common.errors import NodeRefusedError
from geartrain.common.job_record import JobSpec, Member, Report
from geartrain.elastic.coordinator import Coordinator
from geartrain.elastic.participant import Participant
from geartrain.elastic.presence import Activity
from geartrain.elastic.protocol import JobLostError
from geartrain.elastic.shares import SpeedMeter
from geartrain.network.transport import PeerHeartbeat

BATCH = 24
TICK = 0.25


@dataclass(frozen=True)
class Update:
    round_id: str | None  # None if the node has computed it alone
    samples: tuple[int, ...]


class SimulatedJob:
    """Holds the server and the nodes, and checks the invariants.

    Args:
        looks_ahead: Whether a round may be committed while the next step computes. Then no step is repeated.
        noise: The probability with which each heartbeat is lost, and with which it is up to `max_delay` seconds late.

    Attributes:
        main: The main node that was started last.
        events: Those of all main nodes.
    """

    def __init__(self, seed=0, *, steps=10**6, repeats_steps=True, looks_ahead=False, noise=0.0, max_delay=4.0):
        self.random = random.Random(seed)
        self.spec = JobSpec(strategy="ddp", batch=BATCH, steps=steps, repeats_steps=repeats_steps and not looks_ahead)
        self.looks_ahead = looks_ahead
        self.noise = noise
        self.max_delay = max_delay
        self.now = 0.0
        self.main = None
        self.nodes = {}
        self.running = []
        self.events = {}
        self.contributions = {}  # by round ID
        self.updates = {}
        self.commits = set()
        self.server_returns = 0.0
        self._models = {}  # by state ID
        self._delayed = []
        self._ids = itertools.count()

    @property
    def record(self):
        return self.main.protocol.latest

    def event_kinds(self, node=None):
        return [event.kind for event in self.events.values() if node is None or event.node_id == node.id]

    def new_id(self):
        return f"id{next(self._ids)}"

    def start(self, **options):
        node = SimulatedNode(self, **options)
        self.nodes[node.id] = node
        self.running.append(node)
        return node

    def start_main(self, **options):
        self.main = self.start(is_main=True, **options)
        return self.main

    def lose_server(self, seconds):
        self.server_returns = self.now + seconds
        self._delayed.clear()

    def deliver(self, action):
        if self.random.random() < self.noise:
            return
        if self.random.random() < self.noise:
            self._delayed.append((self.now + self.random.uniform(0, self.max_delay), action))
        else:
            action()

    def run(self, seconds):
        end = self.now + seconds
        self.run_until(lambda: self.now >= end, seconds + 1)

    def run_until(self, condition, limit=300):
        """Return the seconds that it took."""
        begin = self.now
        while not condition():
            assert self.now - begin < limit, f"the job is stuck at {self.record!r}"
            self.now += TICK
            due = [action for time, action in self._delayed if time <= self.now]
            self._delayed = [(time, action) for time, action in self._delayed if time > self.now]
            for action in due:
                action()
            for node in self.random.sample(self.running, len(self.running)):
                node.tick()
        return self.now - begin

    def check_model(self, state_id, model):
        assert self._models.setdefault(state_id, model) == model, "nodes with the same state have different models"


class SimulatedNode:
    """A training loop, and also its `JobTransport`.

    Args:
        sample_seconds: Returns the time for each sample of the next step.

    Attributes:
        outcome: None while it runs. Then "finished", "left", "killed", or the error.
        error: Set this to raise it in the next step.
        checkpoint: The model that a main node has saved last.
        shares: Its range of the batch in each step.
    """

    def __init__(self, job, *, is_main=False, checkpoint=(), spec=None, timeout=600, min_nodes=1, **options):
        self._job = job
        self.id = job.new_id()
        self.is_main = is_main
        self.outcome = None
        self.is_leaving = False
        self.error = None
        self.is_disk_full = False
        self.checkpoint = checkpoint
        self.model = checkpoint
        self.shares = {}
        self.sample_seconds = options.pop("sample_seconds", lambda: 0.01)
        self._spec = spec or job.spec
        self._meter = SpeedMeter()
        self._activity = Activity.WAITING
        self._hang = (0.0, Activity.COMPUTING)
        self._frozen_until = 0.0
        self._connected_since = job.now
        self._payload = lambda: None
        self._next_heartbeat = 0.0
        self.heard = {"main": {}, "node": {}, "machine": {}}

        is_pool_empty = options.pop("is_pool_empty", False)
        node = Member(id=self.id, name=self.id, **options)
        shared = {"timeout": timeout, "clock": lambda: job.now}
        transport = _Transport(self)
        if is_main:
            self.protocol = Coordinator(
                transport,
                node,
                self._spec,
                step=len(checkpoint),
                min_nodes=min_nodes,
                is_pool_empty=is_pool_empty,
                new_id=job.new_id,
                **shared,
            )
        else:
            self.protocol = Participant(transport, node, **shared)
            self.protocol.begin(node, self._spec)
        self._program = self._main()
        self._background = iter(())

    # --- faults ---

    def kill(self):
        self._end("killed")

    def hang(self, seconds, activity=Activity.COMPUTING):
        """Stop the loop, but not the threads that send heartbeats."""
        self._hang = (self._job.now + seconds, activity)

    def freeze(self, seconds):
        self._frozen_until = self._job.now + seconds
        self.disconnect(seconds)

    def disconnect(self, seconds):
        self._connected_since = max(self._connected_since, self._job.now + seconds)

    @property
    def connected_seconds(self):
        return self._job.now - max(self._connected_since, self._job.server_returns)

    @property
    def is_connected(self):
        return self.outcome is None and self.connected_seconds >= 0

    def tick(self):
        job = self._job
        if job.now < self._frozen_until or self.outcome is not None:
            return
        hang_end, hang_activity = self._hang
        if job.now >= self._next_heartbeat:
            self.protocol.tick(hang_activity if job.now < hang_end else self._activity)
            self.send_heartbeat(self._payload)
            self._next_heartbeat = job.now + 0.5
        next(self._background, None)
        if job.now >= hang_end:
            next(self._program, None)
        if self.is_main:
            self._note_events()

    def _note_events(self):
        for event in self.protocol.latest.events:
            self._job.events[self.id, event.number] = event

    def send_heartbeat(self, payload):
        self._payload = payload
        data = payload() if self.is_connected and hasattr(self, "protocol") else None
        for node in self._job.running if data else ():
            if node is not self and node.is_connected and (self.is_main or node.is_main):
                heard = node.heard["main" if self.is_main else "node"]
                self._job.deliver(lambda heard=heard: heard.update({self.id: (data, self._job.now)}))

    # --- the loop ---

    def _main(self):
        error = None
        try:
            outcome = yield from self._train()
        except (JobLostError, NodeRefusedError, OSError) as raised:
            outcome = raised
            error = str(raised)
        self.protocol.leave(error)
        self._save()
        self._end(outcome)

    def _end(self, outcome):
        self.outcome = outcome
        self._job.running.remove(self)

    def _train(self):
        while not self.is_leaving:
            record = self.protocol.record
            is_finishing = len(self.model) >= (self._spec if record is None else record.spec).steps
            action = self.protocol.poll_step(is_finishing=is_finishing)
            if action in ("train", "end"):
                self._job.check_model(self.protocol.record.state_id, self.model)
            if action in ("end", "quit"):
                return "finished" if action == "end" else "left"
            if action == "train":
                take_steps = self._look_ahead if self._job.looks_ahead else self._step
                yield from self._finish() if is_finishing else take_steps()
                continue
            if action == "download":
                self._download()
            elif action == "stand by":
                yield from self._stand_by()
            yield
        return "left"

    def _stand_by(self):
        while not self.protocol.poll_standby() and not self.is_leaving:
            yield
        self._meter.skip(max(1, self.protocol.latest.step - len(self.model)))
        self.protocol.node = self.protocol.node.replace(speed=self._meter.speed)

    def _download(self):
        main = self._job.nodes[self.protocol.latest.main_id]
        record = main.protocol.record
        if main.is_connected and self.is_connected and record is not None and len(main.model) == record.step:
            self._set_model(main.model)
            self.protocol.adopt(record)

    def _step(self):
        step = len(self.model)
        share = self.protocol.record.share(self.id, step)
        report = yield from self._compute_share(step, share)
        yield from self._run_round(step, share, report)

    def _look_ahead(self):
        """Take steps until one waits for its own round. The shares come from the record of the round in flight."""
        record = self.protocol.record
        finish_previous = iter(())
        for step in itertools.count(len(self.model)):
            share = record.share(self.id, step)
            report = yield from self._compute_share(step, share)
            yield from finish_previous
            if (yield from _poll(self.protocol.poll_round, f"step {step}")) != "exchange":
                self._apply(Update(None, tuple(share)))
                return
            record = self.protocol.record
            must_wait = len(record.members) == 1 or (record.is_delayed and record.pause_step is not None)
            report = report.replace(is_delayed=not must_wait)
            outcome = []
            self._background = self._acknowledge(step, share, report, outcome)
            next(self._background, None)
            finish_previous = self._collect(step, share, report, outcome)
            is_saved = self._job.random.random() < 0.1  # by a script, of which the other nodes know nothing
            if must_wait or is_saved or self.is_leaving or step + 1 == record.spec.steps:
                yield from finish_previous
                return
            self.protocol.step = step + 1

    def _acknowledge(self, step, share, report, outcome):
        update = yield from self._exchange(share)
        while update is not None and not self.protocol.acknowledge(report, step + 1):
            yield
        if update is not None and self.is_main and self.protocol.latest.state_id == update.round_id:
            self._job.commits.add(update.round_id)
        outcome.append(update)

    def _collect(self, step, share, report, outcome):
        while not outcome:
            yield
        if not (yield from self._commit(outcome[0], report, step)):
            yield from self._run_round(step, share, report)

    def _compute_share(self, step, share):
        self.shares[step] = share
        yield from self._compute(len(share))
        return Report(samples=len(share), job_samples=BATCH, speed=self._meter.speed)

    def _run_round(self, step, share, report):
        required_share = share if self._spec.repeats_steps else None
        while (yield from _poll(self.protocol.poll_round, f"step {step}", required_share)) == "exchange":
            update = yield from self._exchange(share)
            if (yield from self._commit(update, report, step)):
                return
        if not self._spec.repeats_steps:
            self._apply(Update(None, tuple(share)))

    def _commit(self, update, report, step):
        if update is None or (yield from _poll(self.protocol.poll_commit, report, step + 1)) != "apply":
            return False
        if self.is_main:
            self._job.commits.add(update.round_id)
        assert update.round_id in self._job.commits, "a node has applied a round that was not committed"
        self._apply(update)
        return True

    def _apply(self, update):
        assert update.round_id is not None or not self.is_main, "the main node has dropped out"
        self._set_model((*self.model, update))
        if len(self.model) % 5 == 0:
            self._save()

    def _compute(self, num_samples):
        seconds = num_samples * self.sample_seconds()
        end = self._job.now + seconds
        self._activity = Activity.COMPUTING
        yield
        while self._job.now < end:
            yield
        self._activity = Activity.WAITING
        self._meter.add(num_samples, seconds)
        if self.error is not None:
            raise self.error

    def _exchange(self, share):
        record = self.protocol.record
        received = self._job.contributions.setdefault(record.round_id, {})
        assert self.id not in received, "a node has run the same round twice"
        received[self.id] = (self.model, share)
        members = [self._job.nodes[member.id] for member in record.members]
        while len(members) > 1 and not all(member.id in received and member.is_connected for member in members):
            if self.protocol.reason_to_abort(record):
                self.protocol.abandon_round()
                return None
            yield
        assert all(model == self.model for model, _ in received.values()), "stale weights"
        samples = sorted(sample for _, part in received.values() for sample in part)
        update = Update(record.round_id, tuple(samples))
        return self._job.updates.setdefault(update, update)  # models of identical objects compare quickly

    def _finish(self):
        if (yield from _poll(self.protocol.poll_round, "finish")) == "exchange":
            yield from _poll(self.protocol.poll_commit, Report(), len(self.model), ends_job=True)
        yield

    def _set_model(self, model):
        self.model = model
        self.protocol.step = len(model)

    def _save(self):
        if self.is_main and not self.is_disk_full:
            self.checkpoint = self.model


class _Transport:
    def __init__(self, node):
        self._node = node
        self.set_heartbeat = node.send_heartbeat

    @property
    def error(self):
        return None if self._node.is_connected else "no answer"

    def check(self):
        pass

    def heartbeats(self, sender):
        now = self._node._job.now
        return {address: PeerHeartbeat(data, now - time) for address, (data, time) in self._node.heard[sender].items()}

    def rate_to(self, address):
        return None

    def listening_seconds(self):
        return max(0.0, self._node.connected_seconds)


def _poll(method, *arguments, **options):
    while (action := method(*arguments, **options)) == "wait":
        yield
    return action
