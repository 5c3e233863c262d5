"""What the simulator does for each rank must not grow with the number of ranks. These tests count, and time nothing."""

import gc

import pytest
import torch

import geartrain as gt
from geartrain.checkpoint import dcp
from geartrain.core.sync.gatherings import Gathering, Gatherings
from geartrain.core.sync.requests import RequestSchedule
from geartrain.simulator.simulated.comm_matching import PendingCollective, PendingMessage
from geartrain.simulator.simulated.discrete_event.scheduler import Scheduler
from tests.core.task.parts import make_task


def count_calls(monkeypatch, owner, name):
    calls = []
    original = getattr(owner, name)

    def counted(*args):
        calls.append(args)
        return original(*args)

    monkeypatch.setattr(owner, name, counted)
    return calls


def train(strategy, workers, **options):
    return gt.train(
        make_task(), strategy=strategy, engine="simulated", cluster="ethernet-1g", workers=workers, batch=16, **options
    )


@pytest.mark.parametrize("strategy", ["ddp", "local_sgd:period=2"])
def test_switches_messages_and_file_reads_grow_with_the_ranks(strategy, monkeypatch, tmp_path):
    counters = [
        count_calls(monkeypatch, Scheduler, "_resume_thread"),
        count_calls(monkeypatch, Gatherings, "follow"),
        count_calls(monkeypatch, RequestSchedule, "follow"),
        count_calls(monkeypatch, dcp, "read_state"),
    ]
    counts = {}
    for workers in (4, 16):
        train(strategy, workers, steps=2, out=tmp_path / str(workers))
        counts[workers] = [len(calls) for calls in counters]
        for calls in counters:
            calls.clear()
    for few, many in zip(counts[4], counts[16], strict=True):
        assert 0 < many <= 5 * few


def test_each_list_of_shards_is_read_once_for_all_workers(monkeypatch, tmp_path):
    reads = count_calls(monkeypatch, dcp, "read_state")
    listing = Gathering(set())
    writers = []
    for rank in range(8):  # two replicas of four stages
        state = {"model": {f"stage {rank % 4}": torch.ones(1)}}
        writers.append(dcp.DistributedCheckpointWriter(tmp_path, rank, 8, state))
        writers[-1].publish_shard_metadata()
    for writer in reversed(writers):
        writer.write(range(8), listing)
    assert len(reads) == 4
    assert sorted(path.name for path in tmp_path.glob("*.distcp")) == [f"__{rank}_0.distcp" for rank in range(4)]


def test_rank_takes_its_local_steps_without_giving_way(monkeypatch):
    switches = count_calls(monkeypatch, Scheduler, "_resume_thread")
    train("local_sgd:period=2", 4, steps=2)
    with_short_period = len(switches)
    train("local_sgd:period=8", 4, steps=8)
    assert len(switches) == 2 * with_short_period


@pytest.mark.parametrize("strategy", ["fedavg:period=1", "local_sgd:period=1"])
def test_finished_transfers_free_their_tensors_without_the_garbage_collector(strategy):
    alive = []

    def count(metrics):
        alive.append(sum(type(item) in (PendingMessage, PendingCollective) for item in gc.get_objects()))

    gc.disable()
    try:
        train(strategy, 2, steps=20, callbacks=count, log_every=10)
    finally:
        gc.enable()
    assert alive[-1] < alive[0] + 10
