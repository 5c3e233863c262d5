"""Tests of NCCL-specific behavior without a GPU: device timestamps and host staging."""

import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

from geartrain.common.torch_compat import add_group_to_world, make_gloo_group, make_prefix_store
from geartrain.common.torch_compat.process_groups import coalesce_batches_of_forwarding_groups
from geartrain.core.trace.rank_log import BlockedInterval, RankLog
from geartrain.runtime.launch.cuda_timestamps import DeviceTimestamps
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.real.logging_process_group import RecordingGroup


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
        return torch.tensor((end.due - self.due) * 1e3, dtype=torch.float32).item()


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


def test_a_step_time_is_accurate_after_a_week():
    device = FakeDevice()
    times = DeviceTimestamps(lambda: 0.0, device.event)
    device.give(7 * 86400.0)
    begin = times.now()
    device.give(0.02)
    assert times.now() - begin == pytest.approx(0.02, abs=1e-6)


def test_snapshot_resolves_device_timestamps():
    recorder = RankLogRecorder(RankLog(0, "worker"))
    device = FakeDevice()
    recorder.device_times = DeviceTimestamps(lambda: recorder.origin, device.event)
    entry = BlockedInterval(0.0, -1.0, None, "")
    recorder.log.blocked.append(entry)
    recorder.set_timestamp(entry, "begin")
    device.give(30.0)
    recorder.set_timestamp(entry, "end")
    recorder.snapshot(failed=True)
    assert device.now == 0.0
    assert entry.end - entry.begin < 1.0  # the host's own, until more is known
    recorder.snapshot()
    assert entry.end - entry.begin == pytest.approx(30.0)


def make_groups(store, through_host="tagged"):
    """Two ranks of a group that has gloo only, as threads."""

    def make(rank):
        inner = make_gloo_group(make_prefix_store(store, "group"), rank, 2)
        return RecordingGroup(inner, RankLogRecorder(RankLog(rank, "worker")), "group", (0, 1), through_host)

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(make, range(2)))


@pytest.mark.extended
def test_messages_of_device_tensors_go_through_the_host(monkeypatch):
    """By tag, from any source, and with both ranks sending first: NCCL can do none of these."""
    monkeypatch.setattr(RecordingGroup, "_goes_through_host", lambda *message: True)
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


class LooksLikeCuda(torch.Tensor):
    is_cuda = True
    device = torch.device("cuda", 0)


@pytest.fixture
def nccl_group(monkeypatch):
    """A wrapped group that, like NCCL's, returns no handle for a synchronous collective or within a batch."""
    inner = Mock(_device_types=[torch.device("cuda")])
    inner.rank.return_value = 0
    inner.size.return_value = 2
    inner.allreduce.return_value = inner.send.return_value = inner.recv.return_value = None
    monkeypatch.setattr(dist, "batch_isend_irecv", dist.batch_isend_irecv)  # undoes the patch afterwards
    coalesce_batches_of_forwarding_groups()
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    group = RecordingGroup(inner, RankLogRecorder(RankLog(0, "worker")), "nccl", (0, 1), "tagged")
    add_group_to_world(group, "nccl", "cpu:gloo,cuda:nccl", (0, 1))
    yield group
    dist.destroy_process_group()


def test_synchronous_collective_needs_no_handle(nccl_group):
    dist.all_reduce(torch.ones(4), group=nccl_group)
    assert nccl_group.recorder.log.ops[0].done >= 0


def test_batch_reaches_nccl_as_one_group_call(nccl_group):
    tensor = torch.ones(4).as_subclass(LooksLikeCuda)
    ops = [dist.P2POp(op, tensor, group=nccl_group, group_peer=1) for op in (dist.irecv, dist.isend)]
    for work in dist.batch_isend_irecv(ops):
        work.wait()
    calls = [call[0] for call in nccl_group.inner.mock_calls if call[0] not in ("rank", "size", "_get_backend")]
    assert calls[:5] == ["_start_coalescing", "recv", "send", "_end_coalescing", "_end_coalescing().wait"]
