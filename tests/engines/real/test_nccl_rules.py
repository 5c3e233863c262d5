"""Tests of NCCL-specific behavior without a GPU: device timestamps and host staging."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist

from geartrain.common.torch_compat import make_gloo_group, make_prefix_store
from geartrain.engines.launch.cuda_timestamps import DeviceTimestamps
from geartrain.engines.launch.rank_log_recorder import RankLogRecorder
from geartrain.engines.real import logging_process_group
from geartrain.engines.real.logging_process_group import RecordingGroup
from geartrain.perf.trace.rank_log import BlockedInterval, RankLog


class FakeDevice:
    """A stream in which work takes time that the host does not wait for."""

    def __init__(self):
        self.now = self.due = 0.0

    def event(self):
        return FakeEvent(self)

    def give(self, seconds):
        self.due += seconds


class FakeEvent:
    def __init__(self, device):
        self.device = device
        self.due = 0.0

    def record(self):
        self.due = self.device.due

    def query(self):
        return self.device.now >= self.due

    def synchronize(self):
        self.device.now = max(self.device.now, self.due)

    def elapsed_time(self, end):
        return (end.due - self.due) * 1e3


def test_timestamps_use_device_time_without_blocking_host():
    device = FakeDevice()
    times = DeviceTimestamps(lambda: 0.0, device.event)
    started = time.monotonic()
    entry = BlockedInterval(0.0, -1.0, None, "")
    device.give(100.0)
    times.set_timestamp(entry, "begin")
    device.give(50.0)
    times.set_timestamp(entry, "end")
    assert device.now == 0.0 and entry.end == -1.0  # the host went on, and knows nothing yet
    device.now = 120.0
    times.set_timestamp(BlockedInterval(0.0, -1.0, None, ""), "end")  # looks at what is ready meanwhile
    assert entry.begin == pytest.approx(started + 100.0, abs=1.0) and entry.end == -1.0
    times.flush()
    assert entry.end - entry.begin == pytest.approx(50.0)
    device.give(10.0)
    assert times.now() - entry.end == pytest.approx(10.0) and device.now == 160.0


def test_snapshot_resolves_device_timestamps():
    recorder = RankLogRecorder(RankLog(0, "worker"))
    device = FakeDevice()
    recorder.device_times = DeviceTimestamps(lambda: recorder.origin, device.event)
    entry = BlockedInterval(0.0, -1.0, None, "")
    recorder.log.blocked.append(entry)
    recorder.set_timestamp(entry, "begin")
    device.give(30.0)
    recorder.set_timestamp(entry, "end")
    assert entry.end - entry.begin < 1.0  # the host's own, until more is known
    recorder.snapshot()
    assert entry.end - entry.begin == pytest.approx(30.0)


def make_groups(store, through_host=True):
    """Two ranks of a group that has gloo only, as threads."""

    def make(rank):
        inner = make_gloo_group(make_prefix_store(store, "group"), rank, 2)
        return RecordingGroup(inner, RankLogRecorder(RankLog(rank, "worker")), "group", (0, 1), through_host)

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(make, range(2)))


def test_messages_of_device_tensors_go_through_the_host(monkeypatch):
    """By tag, from any source, and with both ranks sending first: NCCL can do none of these."""
    monkeypatch.setattr(logging_process_group, "needs_host_staging", lambda tensor: True)
    groups = make_groups(dist.HashStore())

    def talk(rank):
        group = groups[rank]
        other = 1 - rank
        early = torch.zeros(3)
        late = torch.zeros(3)
        word = torch.zeros(1)
        sent = []
        for tag in (10, 20):
            sent.append(group.send([torch.full((3,), float(tag + rank))], other, tag))
        sent.append(group.send([torch.tensor([float(rank)])], other, 30))
        group.recv([late], other, 20).wait()
        group.recv([early], other, 10).wait()
        work = group.recv_anysource([word], 30)
        work.wait()
        for one in sent:
            one.wait()
        return early.tolist(), late.tolist(), word.item(), work.source_rank()

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(talk, range(2))) == [
            ([11.0] * 3, [21.0] * 3, 1.0, 1),
            ([10.0] * 3, [20.0] * 3, 0.0, 0),
        ]
    for group in groups:
        group.close()
