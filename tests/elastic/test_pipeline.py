"""Several buckets in flight, between reducers in one process and without a server."""

import queue
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest
import torch

from geartrain.comm.codecs.base import BucketSpec
from geartrain.comm.exchange import pipeline
from geartrain.comm.exchange.offloaded_reducer import OffloadedReducer
from geartrain.comm.exchange.reducer import Reducer
from geartrain.common.seeding import derive_seed
from geartrain.core.membership import Members
from geartrain.network.channel import Channel
from geartrain.strategies import parse
from tests.network.test_group import make_round  # noqa: F401

NUM_BUCKETS = 6
BUCKET_NUMEL = 256
WEIGHTS = (1.0, 0.0, 3.0)
TIMEOUT = 30


class NodeContext:
    """What a reducer needs of the context of a node with one worker."""

    num_workers = 1
    world_size = 1
    workers = None
    elastic = object()
    members_can_change = True
    has_own_gpu = False
    holds_shard = False
    trace = SimpleNamespace(span=lambda name: nullcontext())
    queue = queue.SimpleQueue

    def shared_rng(self, purpose):
        return torch.Generator().manual_seed(derive_seed(0, -1, purpose))

    rng = shared_rng

    def spawn(self, function, name, daemon, uses_device):
        thread = threading.Thread(target=function, name=name, daemon=daemon)
        thread.start()
        return thread


def gradients(rank):
    return torch.randn(NUM_BUCKETS, BUCKET_NUMEL, generator=torch.Generator().manual_seed(rank))


def reduce_on_all(groups, strategy, kind, *, is_pipelined=True):
    """Return each member's values after one round, its residuals, and its error."""
    parts = parse(strategy).exchange_parts
    options = {"background": kind == "background", "overlap": kind == "overlap"}
    second_groups = [group.second if is_pipelined else None for group in groups]

    def run(rank):
        values = gradients(rank)
        ctx = NodeContext()
        if kind == "offloaded":
            flats = [values.view(-1)]
            specs = [BucketSpec(((16, 16),) * NUM_BUCKETS, values.dtype, values.device)]
            reducer = OffloadedReducer(parts, ctx, specs, bucket_numel=BUCKET_NUMEL, values_on_host=True, **options)
        else:
            flats = list(values)
            reducer = Reducer(
                parts, ctx, [BucketSpec(((16, 16),), values.dtype, values.device)] * len(flats), **options
            )
        members = Members(group=groups[rank], second_group=second_groups[rank], nodes=(0, 1, 2), mixes_devices=True)
        with closing(reducer):
            for index, flat in enumerate(flats):
                reducer.start(index, flat, WEIGHTS[rank], members)
            try:
                reducer.wait()
            except RuntimeError as error:
                return values, reducer.residuals(), str(error)
        return values, reducer.residuals(), None

    with ThreadPoolExecutor(len(groups)) as executor:
        try:
            return list(executor.map(run, range(len(groups)), timeout=TIMEOUT))
        finally:
            for group in groups:
                group.abort()


def hold_messages(monkeypatch, batch_sizes):
    """Deliver messages only in batches of these sizes, each of which stands for one trip through the network."""
    send = Channel.send
    lock = threading.Lock()
    held = []

    def hold(channel, *arguments):
        with lock:
            held.append((channel, *arguments))
            if len(held) == batch_sizes[0]:
                batch_sizes.pop(0)
                while held:
                    send(*held.pop(0))
        return Future()

    monkeypatch.setattr(Channel, "send", hold)


@pytest.mark.parametrize("kind", ["blocking", "overlap", "offloaded"])
@pytest.mark.parametrize(("strategy", "num_phases"), [("ddp", 1), ("ddp:codec=int4", 2)])
def test_all_buckets_share_each_trip_through_the_network(make_round, monkeypatch, strategy, num_phases, kind):  # noqa: F811
    num_pairs = 3 * 2
    batch_sizes = [num_pairs, *[num_pairs * NUM_BUCKETS] * num_phases]
    hold_messages(monkeypatch, batch_sizes)
    results = reduce_on_all(make_round((0, 1, 2)).groups, strategy, kind)
    assert not batch_sizes
    expected = (gradients(0) + 3 * gradients(2)) / 4
    for values, _, _ in results:
        assert (values - expected).norm() < (1e-6 if strategy == "ddp" else 0.2) * expected.norm()


@pytest.mark.parametrize(
    ("strategy", "kind"),
    [
        ("ddp:codec=int4", "background"),
        ("ddp:codec=int4", "blocking"),
        ("ddp:codec=int2", "offloaded"),
        ("ddp:codec=low_rank", "overlap"),
        ("ddp:codec=terngrad_shared,exchange=ring", "background"),
        ("ddp:aggregator=median", "overlap"),
    ],
)
@pytest.mark.parametrize("max_held_bytes", [0, 2**26])
def test_the_result_is_that_of_one_bucket_after_the_other(
    make_round,  # noqa: F811
    monkeypatch,
    strategy,
    kind,
    max_held_bytes,
):
    monkeypatch.setattr(pipeline, "MAX_HELD_BYTES", max_held_bytes)
    expected = reduce_on_all(make_round((0, 1, 2)).groups, strategy, kind, is_pipelined=False)
    results = reduce_on_all(make_round((0, 1, 2)).groups, strategy, kind)
    for (values, residuals, error), (expected_values, expected_residuals, _) in zip(results, expected, strict=True):
        assert error is None
        torch.testing.assert_close([values, *residuals], [expected_values, *expected_residuals], rtol=0, atol=0)


@pytest.mark.parametrize("kind", ["background", "offloaded"])
@pytest.mark.parametrize("num_delivered", [0, 3, 20])
def test_a_round_that_fails_with_buckets_in_flight_is_undone(make_round, monkeypatch, kind, num_delivered):  # noqa: F811
    groups = make_round((0, 1, 2)).groups
    send = Channel.send
    sent = []

    def send_until_lost(channel, *arguments):
        if channel.rank == 0:
            sent.append(arguments)
            if len(sent) > num_delivered:
                channel.abort("a member was lost")
        return send(channel, *arguments)

    monkeypatch.setattr(Channel, "send", send_until_lost)
    for rank, (values, residuals, error) in enumerate(reduce_on_all(groups, "ddp:codec=int2", kind)):
        assert error == "a member was lost"
        assert torch.equal(values, gradients(rank))
        assert not any(residual.any() for residual in residuals)


def test_no_bucket_starts_while_the_others_hold_too_much_memory(monkeypatch):
    monkeypatch.setattr(pipeline, "MAX_HELD_BYTES", 30)
    pending = SimpleNamespace(is_completed=lambda: False)
    started = set()
    counts = []

    def steps(index):
        started.add(index)
        for _ in range(2):
            counts.append(len(started))
            yield pipeline.PhaseInFlight([pending], held_bytes=10)
        started.remove(index)

    buckets = pipeline.BucketPipeline()
    for index in range(20):
        buckets.add(steps(index))
    buckets.drain()
    assert max(counts) == 3
    assert not started
