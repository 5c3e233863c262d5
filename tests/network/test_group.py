"""The collectives of a round, between groups in one process and without a server."""

import weakref
from contextlib import ExitStack
from functools import partial

import pytest
import torch
import torch.distributed as dist

from geartrain.common.torch_compat import make_local_store
from geartrain.common.torch_compat.process_group_registry import temporary_process_groups
from geartrain.core.trace.rank_log import RankLog
from geartrain.network.group import ElasticGroup
from geartrain.runtime.launch.loopback import LOOPBACK_ENV
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from tests.fake_cuda.processes import init_process_group, launch_with_fake_gpus
from tests.network.local_network import LocalNetwork

DTYPES = [torch.float64, torch.float16, torch.bfloat16, torch.float8_e4m3fn, torch.complex64]
DTYPES += [torch.bool, torch.int8, torch.uint8, torch.uint16, torch.int32, torch.int64]


class Round:
    """One group for each entry of `nodes`."""

    def __init__(self, stack, nodes):
        network = LocalNetwork(stack, nodes)
        self.uploaded_bytes = network.uploaded_bytes
        self.groups = [ElasticGroup(channel, RankLogRecorder(RankLog(0, "worker"))) for channel in network.channels]
        for group in self.groups:
            stack.callback(group.close)

    def run(self, collective, *arguments, **options):
        """Call `collective` on each rank, with its entry of each of the `arguments`."""
        works = []
        for group, *own in zip(self.groups, *arguments, strict=True):
            works.append(collective(*own, group=group, async_op=True, **options))
        for work in works:
            work.wait()


@pytest.fixture
def make_round(monkeypatch):
    for name, value in LOOPBACK_ENV.items():
        monkeypatch.setenv(name, value)
    with temporary_process_groups(), ExitStack() as stack:
        dist.init_process_group("gloo", store=make_local_store(), rank=0, world_size=1)
        yield partial(Round, stack)


def check_collectives(members, numel, dtype):
    size = len(members.groups)
    integers = torch.randint(4, (size, numel), generator=torch.Generator().manual_seed(0))
    values = integers.to(dtype)

    def check(actual, expected):
        assert torch.equal(actual.to(torch.complex64), expected.to(dtype).to(torch.complex64).expand_as(actual))

    total = values.clone()
    members.run(dist.all_reduce, total)
    check(total, integers.sum(0))
    if not dtype.is_complex:
        largest = values.T.clone(memory_format=torch.contiguous_format).T  # its rows are not contiguous
        members.run(dist.all_reduce, largest, op=dist.ReduceOp.MAX)
        check(largest, integers.amax(0))
    last = values.clone()
    members.run(dist.broadcast, last, group_src=size - 1)
    check(last, values[-1])
    gathered = torch.zeros(size, size, numel, dtype=dtype)
    members.run(dist.all_gather, map(list, gathered), values)
    check(gathered, values)
    transposed = torch.zeros_like(gathered)
    members.run(dist.all_to_all_single, transposed, gathered)
    check(transposed, gathered.transpose(0, 1))
    members.run(dist.barrier)


@pytest.mark.parametrize("nodes", [[0], [0, 0], [0, 1], [0, 1, 2], [0, 0, 1, 2, 2]], ids=str)
def test_collectives(make_round, nodes):
    members = make_round(nodes)
    for numel in (0, 1, 7, 10_001):
        check_collectives(members, numel, torch.float32)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_dtypes(make_round, dtype):
    check_collectives(make_round([0, 1, 2]), 40_000 // dtype.itemsize, dtype)


def test_overlapping_all_reduces_give_all_members_the_same_bits(make_round):
    members = make_round([0, 1, 1, 2, 3])
    buckets = [torch.randn(5, *shape) for shape in [(20_000,), (), (3, 100), (9_999,)]]
    expected = [bucket.sum(0) for bucket in buckets]
    works = []
    for rank, group in enumerate(members.groups):
        works += [dist.all_reduce(bucket[rank], group=group, async_op=True) for bucket in buckets]
    for work in reversed(works):
        work.wait()
    for bucket, total in zip(buckets, expected, strict=True):
        assert (bucket == bucket[0]).all()
        torch.testing.assert_close(bucket[0], total)


def test_a_node_with_several_workers_uploads_no_more_than_others(make_round):
    members = make_round([0, 0, 0, 1, 2])
    members.run(dist.all_reduce, torch.ones(5, 30_000))
    assert list(members.uploaded_bytes.values()) == pytest.approx([2 * 2 / 3 * 120_000] * 3, rel=0.05)


def test_messages_are_matched_by_tag(make_round):
    groups = make_round([0, 1]).groups
    for tag in (1, 2):
        dist.send(torch.full((2,), tag), group=groups[0], group_dst=1, tag=tag)
    received = torch.zeros(2, 2, dtype=torch.int64)
    for tag in (2, 1):
        dist.irecv(received[:, tag - 1], group=groups[1], group_src=0, tag=tag).wait()
    assert received.tolist() == [[1, 2], [1, 2]]


def test_an_abort_releases_all_members_and_leaves_their_tensors_unchanged(make_round):
    groups = make_round([0, 1, 2]).groups
    tensors = torch.ones(2, 20_000)
    works = [dist.all_reduce(tensors[rank], group=groups[rank], async_op=True) for rank in range(2)]
    groups[0].abort("a node is lost")
    for work in works:
        with pytest.raises(RuntimeError, match="a node is lost"):
            work.wait()
    with pytest.raises(RuntimeError):
        dist.all_reduce(tensors[0], group=groups[0])
    assert (tensors == 1).all()


@pytest.mark.multi
@pytest.mark.extended
def test_gpu_tensors_are_read_and_written_on_the_current_stream():
    def work():
        init_process_group()
        with ExitStack() as stack, torch.cuda.stream(torch.cuda.Stream()):
            members = Round(stack, [0, 1, 2])
            tensors = [torch.ones(20_000, device="cuda") * rank for rank in range(3)]
            members.run(dist.all_reduce, tensors)
            return [(tensor * 2).mean().item() for tensor in tensors]

    assert launch_with_fake_gpus(work, ranks=1) == [[6, 6, 6]]


def test_a_closed_group_is_freed(make_round):
    with ExitStack() as stack:
        members = Round(stack, [0, 1])
        members.run(dist.all_reduce, torch.ones(2, 3))
    group = weakref.ref(members.groups.pop())  # its channel may still await an acknowledgement
    assert group() is None


def test_tensors_of_different_sizes_are_an_error(make_round):
    with pytest.raises(RuntimeError, match="expected"):
        make_round([0, 1]).run(dist.all_reduce, [torch.ones(3), torch.ones(4)])
