"""Channels on a simulated network with a virtual clock."""

import itertools
import random
from collections import defaultdict, deque
from functools import partial

import pytest

from geartrain.network import channel as channel_module
from geartrain.network.channel import TICK_SECONDS, Transfers, wire_id
from geartrain.network.chunks import BLOCK_BYTES, MAX_CHUNK_BYTES, NUM_LANES, ChunkHeader, FrameKind


class Network:
    """The workers a and b. Each lane delivers in order, and the lanes overtake each other at random."""

    def __init__(self, seed=0, loss=0.0, bytes_per_second=1e9):
        self.random = random.Random(seed)
        self.loss = loss
        self.bytes_per_second = bytes_per_second
        self.dead_lanes = set()
        self.now = 0.0
        self.sent_bytes = 0
        self.max_queued_bytes = 0
        self.queues = defaultdict(deque)
        self.workers = {wire_id(name): Transfers(name, self.publish, lambda: self.now) for name in "ab"}
        self.a, self.b = self.workers.values()

    def open(self, name="round"):
        return [worker.open(name, ["a", "b"]) for worker in self.workers.values()]

    def publish(self, peer, lane, frame):
        self.sent_bytes += len(frame)
        if lane not in self.dead_lanes and self.random.random() >= self.loss:
            self.queues[peer, lane].append(frame)

    def run(self, seconds, until=None):
        end = self.now + seconds
        budget = 0
        while self.now < end and not (until and all(future.done() for future in until)):
            queued = sum(len(frame) for queue in self.queues.values() for frame in queue)
            self.max_queued_bytes = max(self.max_queued_bytes, queued)
            budget = min(budget, 0) + self.bytes_per_second * TICK_SECONDS
            while budget > 0 and any(self.queues.values()):
                peer, lane = self.random.choice([key for key, queue in self.queues.items() if queue])
                frame = self.queues[peer, lane].popleft()
                budget -= len(frame)
                self.workers[peer].handle(frame)
            self.now += TICK_SECONDS
            for worker in self.workers.values():
                worker.tick()


@pytest.mark.parametrize("seed", range(12))
def test_messages_arrive_intact_and_in_order_despite_loss_and_full_buffers(seed, monkeypatch):
    monkeypatch.setattr(channel_module, "MAX_EARLY_BYTES", 100_000)
    network = Network(seed, loss=seed % 4 / 8)
    a, b = network.open()
    sizes = [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 300_000]
    messages = [(index % 3, network.random.randbytes(network.random.choice(sizes))) for index in range(15)]
    sends = [a.send(1, tag, data) for tag, data in messages]
    for tag, data in sorted(messages, key=lambda message: -message[0]):
        network.run(network.random.random())
        assert network.b.early_bytes <= 100_000
        received = b.receive(0, tag, max(sizes))
        network.run(600, until=[received])
        assert bytes(received.result(0)) == data
    network.run(600, until=sends)
    assert [send.result(0) for send in sends] == [None] * len(sends)
    assert network.b.early_bytes == 0


def test_a_slow_link_has_a_short_queue_and_no_retransmissions():
    network = Network(bytes_per_second=250_000)
    a, b = network.open()
    sent = a.send(1, 0, bytes(8_000_000))
    b.receive(0, 0, 8_000_000)
    network.run(34, until=[sent])
    assert sent.result(0) is None
    assert network.sent_bytes < 8_200_000
    assert network.max_queued_bytes < 500_000


def test_a_message_that_fits_in_the_window_takes_one_chunk_on_each_lane():
    network = Network()
    a, _ = network.open()
    a.send(1, 0, bytes(250_000))
    assert [len(queue) for queue in network.queues.values()] == [1] * (NUM_LANES - 1)


@pytest.mark.parametrize(("round_trip", "num_chunks"), [(0.001, 1), (0.1, NUM_LANES - 1)])
def test_a_message_that_takes_no_time_is_not_cut(round_trip, num_chunks):
    network = Network()
    a, _ = network.open()
    for _ in range(4):
        a.send(1, 0, bytes(2**17))
        count = sum(map(len, network.queues.values()))
        network.now += round_trip
        while waiting := [(peer, queue) for (peer, _), queue in network.queues.items() if queue]:
            peer, queue = waiting[0]
            network.workers[peer].handle(queue.popleft())
    assert count == num_chunks


@pytest.mark.parametrize("max_early_bytes", [0, 100_000])
@pytest.mark.parametrize("delay", [0, 1])
def test_a_message_is_noticed_before_it_is_asked_for(max_early_bytes, delay, monkeypatch):
    monkeypatch.setattr(channel_module, "MAX_EARLY_BYTES", max_early_bytes)
    network = Network()
    a, b = network.open()
    a.send(1, 0, b"first")
    network.run(delay)
    first = b.watch(0, 0)
    network.run(1)
    assert first.result(0) is None
    received = b.receive(0, 0, 5)
    second = b.watch(0, 0)
    network.run(1)
    assert (bytes(received.result(0)), second.done()) == (b"first", False)
    b.close()
    assert isinstance(second.exception(0), RuntimeError)


def test_a_snapshot_does_not_hold_up_a_round():
    network = Network(bytes_per_second=250_000)
    snapshot = network.open("snapshot")[0].send(1, 0, bytes(8_000_000))
    update = network.open("round")[0].send(1, 0, bytes(100_000))
    network.run(4)
    assert (update.done(), snapshot.done()) == (True, False)


def test_a_transfer_avoids_a_dead_lane_and_resumes_right_after_an_outage():
    network = Network(loss=1.0)
    network.dead_lanes = {3}
    a, b = network.open()
    data = network.random.randbytes(1_000_000)
    a.send(1, 0, data)
    received = b.receive(0, 0, len(data))
    network.run(40)
    network.loss = 0.0
    network.run(1)
    assert bytes(received.result(0)) == data


def test_a_first_message_that_leaves_before_the_connection_is_open_is_soon_repeated():
    network = Network(loss=1.0)
    a, b = network.open()
    a.send(1, 0, b"first")
    network.loss = 0.0
    received = b.receive(0, 0, 5)
    network.run(0.35)
    assert received.result(0) == b"first"


def test_only_a_member_can_abort_a_channel():
    network = Network()
    _, b = network.open()
    for sender, error in (("c", None), ("a", "stop")):
        network.b.handle(ChunkHeader(FrameKind.ABORTED, 0, wire_id(sender), wire_id("round")).pack(b"stop"))
        assert b.error == error


def test_a_slow_member_gets_what_was_sent_before_the_sender_closed():
    network = Network(loss=0.5)
    a = network.a.open("round", ["a", "b"])
    a.send(1, 0, b"update")
    a.close()
    network.run(900)
    assert network.b.open("round", ["a", "b"]).receive(0, 0, 6).result(0) == b"update"


def test_an_abort_reaches_the_peer_even_if_its_announcement_is_lost():
    network = Network(loss=1.0)
    a, b = network.open()
    futures = [a.send(1, 0, b"x"), a.receive(1, 0, 1), b.receive(0, 0, 1)]
    a.abort("evicted")
    network.run(1)
    network.loss = 0.0
    network.run(2)
    futures.append(b.send(0, 0, b"x"))
    assert [str(future.exception(0)) for future in futures] == ["evicted"] * 4


def test_the_chunks_of_a_round_that_was_never_opened_are_released():
    network = Network()
    network.a.open("failed", ["a", "b"]).send(1, 0, bytes(1000))
    network.run(1)
    assert network.b.early_bytes > 1000
    for index in range(20):
        network.open(str(index))[1].close()
    network.run(130)
    assert network.b.early_bytes == 0


data_header = partial(ChunkHeader, FrameKind.DATA, sender=wire_id("a"), channel=wire_id("round"), lane=0)


def test_malformed_frames_are_dropped():
    network = Network()
    a, b = network.open()
    received = b.receive(0, 0, 10**6)
    frames = [
        data_header(size=4, lane=200).pack(b"evil"),
        data_header(size=2).pack(b"evil"),
        data_header(size=5, offset=1).pack(b"evil"),
        data_header(size=10**5).pack(b"evil"),
        data_header(size=MAX_CHUNK_BYTES + 1).pack(bytes(MAX_CHUNK_BYTES + 1)),
    ]
    for kind in range(12):
        frames += [bytes([kind, 0]) + network.random.randbytes(size) for size in range(0, 120, 6)]
    for frame in frames:
        network.b.handle(frame)
    network.queues.clear()
    a.send(1, 0, b"good")
    network.run(1)
    assert received.result(0) == b"good"


def test_an_oversized_message_fails_the_channel_without_being_allocated():
    network = Network()
    received = network.open()[1].receive(0, 0, 100)
    network.b.handle(data_header(size=2**60).pack(bytes(BLOCK_BYTES)))
    network.run(1)
    with pytest.raises(RuntimeError, match="at most 100"):
        received.result(0)


@pytest.mark.extended
def test_probes_do_not_swamp_an_overloaded_server():
    """The server forwards 1,500 frames a second, and each all-to-all of 32 workers needs 1,984."""
    addresses = [str(rank) for rank in range(32)]
    frames = deque()
    now = 0.0
    workers = {wire_id(name): Transfers(name, lambda *frame: frames.append(frame), lambda: now) for name in addresses}
    channels = [worker.open("round", addresses) for worker in workers.values()]
    for tag in range(4):
        received = []
        for channel, peer in itertools.permutations(channels, 2):
            channel.send(peer.rank, tag, b"x")
            received.append(channel.receive(peer.rank, tag, 1))
        while not all(future.done() for future in received):
            for _ in range(min(150, len(frames))):
                receiver, _, frame = frames.popleft()
                workers[receiver].handle(frame)
            now += TICK_SECONDS
            for worker in workers.values():
                worker.tick()
    assert now < 7
