"""Runs the round protocol in one thread, in virtual time, on a network and a store that fail as a seed dictates.

A node is a generator, so a fault can strike between any two of its polls. Its "model" is the list of the rounds that it
has applied, each with the samples that went into it.
"""

import itertools
import random
from dataclasses import dataclass

from geartrain.common.errors import NodeRefusedError
from geartrain.common.job_record import JobRecord, JobSpec, Member, Report
from geartrain.elastic.presence import Peers
from geartrain.elastic.protocol import FINISH, JobLostError, Participant, parse_record
from geartrain.elastic.transport import PeerHeartbeat, StoreEntry

BATCH = 12
TICK = 0.25


@dataclass(frozen=True)
class Update:
    round_id: str | None  # None if the node has computed it alone
    samples: tuple[int, ...]


@dataclass(frozen=True)
class Checkpoint:
    model: tuple[Update, ...]
    record: JobRecord
    is_exact: bool
    is_evicted: bool
    node_id: str


class SimulatedJob:
    """Holds the store and the nodes, and checks the invariants.

    Args:
        noise: The probability with which each message, write and reply is lost or late.
    """

    def __init__(self, seed=0, *, steps=10_000, repeats_steps=True, noise=0.0):
        self.random = random.Random(seed)
        self.spec = JobSpec(strategy="ddp", batch=BATCH, steps=steps, repeats_steps=repeats_steps)
        self.server_id = f"server-{seed}"
        self.noise = noise
        self.now = 0.0
        self.nodes = {}
        self.log = [StoreEntry(None, 0)]
        self.written = []  # every record, including those that the store has lost
        self.contributions = {}
        self.models = {}  # by state ID
        self._delayed = []
        self._ids = itertools.count()

    @property
    def record(self):
        return parse_record(self.log[-1].value)

    @property
    def running(self):
        return [node for node in self.nodes.values() if node.outcome is None]

    def new_id(self):
        return f"id{next(self._ids)}"

    def start(self, checkpoint=None, **options):
        node = SimulatedNode(self, checkpoint, **options)
        self.nodes[node.id] = node
        return node

    def is_unlucky(self):
        return self.random.random() < self.noise

    def delay(self, action):
        self._delayed.append((self.now + self.random.uniform(0, 8), action))

    def write(self, value, revision):
        if self.log[-1].revision != revision:
            return False
        self.log.append(StoreEntry(value, revision + 1))
        self.written.append(self.record)
        return True

    def restart_server(self, lost_writes):
        del self.log[max(1, len(self.log) - lost_writes) :]
        self._delayed.clear()
        for node in self.running:
            node.disconnect(self.random.uniform(0.5, 3))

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

    def check_model(self, state, model):
        assert self.models.setdefault(state.id, model) == model, "nodes with the same state have different models"


class SimulatedNode:
    """A training loop, and also its `JobTransport`.

    Attributes:
        outcome: None while it runs. Then "finished", "left", "killed", or the error.
    """

    def __init__(self, job, checkpoint, *, spec=None, origin="initial", timeout=600, min_nodes=1, saves_every=5):
        self._job = job
        self.id = job.new_id()
        self.outcome = None
        self.is_leaving = False
        self.checkpoint = checkpoint
        self.model = checkpoint.model if checkpoint else ()
        self._spec = spec or job.spec
        self._saves_every = saves_every
        self._frozen_until = 0.0
        self._connected_since = job.now
        self._entry = None
        self._payload = lambda: None
        self._next_heartbeat = 0.0
        self.heard = {}
        self.messages = []
        self.peers = Peers(self, Member(id=self.id, name=self.id))
        self.peers.update(step=len(self.model), is_exact=checkpoint.is_exact if checkpoint else True)
        self.peers.update(is_evicted=checkpoint is not None and checkpoint.is_evicted)
        self.protocol = Participant(
            self,
            self.peers,
            self._spec,
            origin=job.new_id() if checkpoint else origin,
            is_resumed=checkpoint is not None,
            saved=checkpoint and checkpoint.record,
            saved_by=checkpoint and checkpoint.node_id,
            timeout=timeout,
            min_nodes=min_nodes,
            server_id=job.server_id,
            clock=lambda: job.now,
            new_id=job.new_id,
        )
        self._program = self._main()

    # --- faults ---

    def kill(self):
        self.outcome = "killed"

    def freeze(self, seconds):
        self._frozen_until = self._job.now + seconds
        self.disconnect(seconds)

    def disconnect(self, seconds):
        self._connected_since = max(self._connected_since, self._job.now + seconds)
        self._entry = None

    @property
    def is_connected(self):
        return self.outcome is None and self._job.now >= self._connected_since

    def tick(self):
        job = self._job
        if job.now < self._frozen_until:
            return
        if self.is_connected and not job.is_unlucky():
            self._entry = job.log[-1]
        if job.now >= self._next_heartbeat:
            self.set_heartbeat(self._payload)
        next(self._program, None)

    # --- the transport ---

    def read(self):
        return self._entry

    def compare_and_set(self, value, revision):
        job = self._job
        if not self.is_connected or job.is_unlucky():
            return False
        if job.is_unlucky():
            job.delay(lambda: job.write(value, revision))
            return False
        if not job.write(value, revision) or job.is_unlucky():
            return False
        self._entry = job.log[-1]
        return True

    def set_heartbeat(self, payload):
        self._payload = payload
        self._next_heartbeat = self._job.now + 0.5
        if self.is_connected and (data := payload()):
            for node in self._job.running:
                if node.is_connected and not self._job.is_unlucky():
                    node.heard[self.id] = (data, self._job.now)

    def heartbeats(self):
        return {address: PeerHeartbeat(data, self._job.now - time) for address, (data, time) in self.heard.items()}

    def listening_seconds(self):
        return max(0.0, self._job.now - self._connected_since)

    def send(self, address, payload):
        receiver = self._job.nodes[address]
        if self._job.is_unlucky():
            self._job.delay(lambda: receiver.messages.append(payload))
        elif self.is_connected and receiver.is_connected and not self._job.is_unlucky():
            receiver.messages.append(payload)

    def receive(self):
        messages = self.messages
        self.messages = []
        return messages

    # --- the loop ---

    def _main(self):
        try:
            outcome = yield from self._train()
        except (JobLostError, NodeRefusedError) as error:
            outcome = error
        while not self.protocol.poll_leave():
            yield
        if self.protocol.has_joined and outcome != "finished":
            yield from self._save()
        self.outcome = outcome

    def _train(self):
        while not self.is_leaving:
            is_finishing = len(self.model) >= self._spec.steps
            action = self.protocol.poll_step(is_finishing=is_finishing)
            self.peers.update(is_paused=action == "pause")
            if action == "download":
                self._download()
            elif action in ("train", "end"):
                self._job.check_model(self.protocol.record.state, self.model)
                if action == "end":
                    return "finished"
                yield from self._finish() if is_finishing else self._step()
            yield
        return "left"

    def _download(self):
        for member in self.protocol.latest.members:
            donor = self._job.nodes[member.id]
            if donor.is_connected and donor.peers.own.is_paused:
                self._set_model(donor.model)
                self.protocol.adopt(donor.protocol.record)
                return

    def _step(self):
        member = self.protocol.record.member(self.id)
        samples = tuple(range(member.start, member.stop))
        share = (member.start, member.stop) if self._spec.repeats_steps else None
        step = len(self.model)
        yield
        while (yield from _poll(self.protocol.poll_round, f"step {step}", share)) == "exchange":
            update = yield from self._exchange(samples)
            if update is None:
                continue
            if (yield from _poll(self.protocol.poll_commit, Report(samples=len(samples)), step + 1)) == "apply":
                assert any(record.state.id == update.round_id for record in reversed(self._job.written))
                break
        else:
            if self._spec.repeats_steps:
                return
            update = Update(None, samples)
            self.peers.update(is_exact=False)
        self._set_model((*self.model, update))
        if self._saves_every and len(self.model) % self._saves_every == 0:
            yield from self._save()

    def _exchange(self, samples):
        record = self.protocol.record
        received = self._job.contributions.setdefault(record.round_id, {})
        assert self.id not in received, "a node has run the same round twice"
        received[self.id] = (self.model, samples)
        while not all(member.id in received for member in record.members):
            if not self.is_connected or self.protocol.reason_to_abort(record):
                self.protocol.fail_round()
                return None
            yield
        assert all(model == self.model for model, _ in received.values()), "a member has computed on stale weights"
        return Update(record.round_id, tuple(sorted(sample for _, part in received.values() for sample in part)))

    def _finish(self):
        if (yield from _poll(self.protocol.poll_round, FINISH)) == "exchange":
            yield from _poll(self.protocol.poll_commit, Report(), len(self.model), ends_job=True)

    def _set_model(self, model):
        self.model = model
        self.peers.update(step=len(model))

    def _save(self):
        self.checkpoint = Checkpoint(
            self.model, self.protocol.record, self.peers.own.is_exact, self.peers.own.is_evicted, self.id
        )
        while not self.protocol.poll_checkpoint():
            yield


def _poll(method, *arguments, **options):
    while (action := method(*arguments, **options)) == "wait":
        yield
    return action
