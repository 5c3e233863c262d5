"""The measurement of a joining node's link, on a channel with a known rate and a virtual clock."""

import threading
from concurrent.futures import Future

import pytest

from geartrain.elastic import link_rate


class ModelledChannel:
    """Each confirmation takes a round trip, and the time for the bytes since the last one."""

    error = None

    def __init__(self, rate=1.0, round_trip=0.0, request=b"!"):
        self.rate, self.round_trip, self.request = rate, round_trip, request
        self.now = 0.0
        self.sent = 0

    def send(self, peer, tag, data):
        self.now += len(data) / self.rate
        self.sent += len(data)
        return done(None)

    def wait_for_link(self, peer, seconds):
        return

    def receive(self, peer, tag, size, exact=False):
        self.now += 0 if exact else self.round_trip
        return done(self.request)


def done(result):
    future = Future()
    future.set_result(result)
    return future


@pytest.mark.parametrize("megabits", [1, 20, 1000, 10_000])
@pytest.mark.parametrize("round_trip", [0.0002, 0.08])
def test_it_finds_the_rate_and_the_round_trip_quickly(megabits, round_trip, monkeypatch):
    channel = ModelledChannel(megabits * 1e6 / 8, round_trip)
    monkeypatch.setattr(link_rate.time, "perf_counter", lambda: channel.now)
    link = link_rate.measure_link(channel, 0, useful_bytes=10**9)
    monkeypatch.undo()
    assert link.bytes_per_second == pytest.approx(channel.rate, rel=0.01)
    assert link.round_trip == pytest.approx(round_trip, abs=1e-4)
    assert channel.now < 1.6


@pytest.mark.parametrize("size", [-2, 2**40, 1])
def test_the_main_node_refuses_wrong_sizes_and_endless_requests(size):
    channel = ModelledChannel(request=size.to_bytes(8, signed=True))
    turn = threading.Lock()
    with pytest.raises(RuntimeError, match="too many bytes"):
        link_rate.serve_measurement(channel, 1, turn)
    assert channel.sent < 100 and not turn.locked()
