"""Tests of the real engine's collectives, context and logs."""

import gc
import multiprocessing
import os
import threading
from functools import partial

import pytest
import torch

from geartrain.common.errors import ConfigurationError, PlacementError
from geartrain.common.seeding import derive_seed
from geartrain.core.services import ServicePlacement
from geartrain.core.trace.rank_log import RunRecord
from geartrain.runtime.launch import local_launcher
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.engine import RealEngineAdapter
from tests.runtime import programs

pytestmark = [pytest.mark.multi, pytest.mark.xdist_group("processes")]


def run(main, workers: int = 2, services: int = 0, **options) -> RunRecord:
    placements = [ServicePlacement("server")] * services
    return RealEngineAdapter(RealEngine()).run(
        main, load_cluster("ethernet-1g"), workers=workers, services=placements, **options
    )


@pytest.mark.extended
def test_a_forked_process_starts_its_own_ranks():
    def run_in_child():
        gc.freeze()  # collecting what earlier tests have left, such as a process group, would hang after a fork
        local_launcher.PRELOADED_MODULES = ["torch"]  # its fork server needs no library of the other tests
        assert run(programs.parent_process).results != servers

    servers = run(programs.parent_process).results
    child = multiprocessing.get_context("fork").Process(target=run_in_child)
    child.start()
    child.join(120)
    child.kill()
    assert child.exitcode == 0
    assert run(programs.parent_process).results == servers


def test_collectives_compute_and_are_recorded():
    record = run(programs.collectives, 3)
    got = record.results
    whole = [torch.arange(12.0) + rank for rank in range(3)]
    total = sum(whole)
    gathered = torch.cat([tensor[:4] for tensor in whole]).tolist()
    for rank in range(3):
        share = slice(4 * rank, 4 * rank + 4)
        assert got[rank]["all_reduce"] == total.tolist()
        assert got[rank]["broadcast"] == whole[1].tolist()
        assert got[rank]["all_gather"] == gathered
        assert got[rank]["scatter"] == whole[0][share].tolist()
        assert got[rank]["reduce_scatter"] == total[share].tolist()
        assert got[rank]["all_to_all"] == torch.cat([tensor[share] for tensor in whole]).tolist()
    assert got[0]["reduce"] == total.tolist()
    assert got[1]["gather"] == gathered
    # 48 bytes among three ranks, shares of 16: what gloo's algorithm sends, by rank.
    expected = {
        "all_reduce": [64, 64, 64],  # ring: 2 (n - 1) shares
        "broadcast": [0, 96, 0],  # tree from rank 1, one level
        "reduce": [32, 48, 48],  # ring of shares, then the shares to the root
        "all_gather": [32, 32, 32],
        "gather": [16, 0, 16],
        "scatter": [32, 0, 0],
        "reduce_scatter": [64, 64, 64],  # gloo does an all-reduce
        "all_to_all": [32, 32, 32],
        "barrier": [0, 0, 0],
    }
    sizes = {kind: [op.nbytes for log in record.logs for op in log.ops if op.kind == kind] for kind in expected}
    assert sizes == expected
    keys = [[op.key for op in log.ops] for log in record.logs]
    assert keys[0] == keys[1] == keys[2] == [(keys[0][0][0], "c", n) for n in range(len(expected))]
    for log in record.logs:
        assert all(op.size == (0 if op.kind == "barrier" else 48) and op.peers == (0, 1, 2) for op in log.ops)
        assert all(0 <= op.posted <= op.done <= log.end for op in log.ops)
        assert [blocked.key for blocked in log.blocked] == [op.key for op in log.ops]
        assert all(blocked.begin <= blocked.end <= log.end for blocked in log.blocked)


def test_messages_have_the_same_key_on_both_sides():
    record = run(programs.messages)
    assert record.results == [[3.0] * 3, [2.0] * 3]
    (first, second) = [log.ops for log in record.logs]
    (group, *_) = record.logs[0].ops[0].key
    expected = [(group, "p", 0, 1, 7, 0), (group, "p", 0, 1, 7, 1), (group, "p", 1, 0, 0, 0)]
    assert [op.key for op in first] == [op.key for op in second] == expected
    assert [op.kind for op in first] == ["send", "send", "recv"]
    assert [(op.nbytes, op.messages) for op in first] == [(12, 1), (12, 1), (0, 0)]
    assert [op.peers for op in second] == [(0, 1), (0, 1), (1, 0)]
    assert all(op.done >= op.posted for op in first + second)


def test_default_world_has_the_workers_only():
    record = run(programs.worlds, 2, 1)
    assert record.results == [
        (2, 3, 3, [2.0], "worker"),
        (2, 3, 3, [1.0], "worker"),
        (None, 3, 3, [2.0], "server"),
    ]
    assert [log.role for log in record.logs] == ["worker", "worker", "server"]
    assert record.engine == "real" and not record.virtual and record.interrupted is None


@pytest.mark.parametrize("view", [False, True])
def test_recording_leaves_ddp_bitwise_unchanged(view):
    recorded = run(programs.Train(False, view))
    plain = run(programs.Train(True, view))
    for (losses, state, _), (plain_losses, plain_state, _) in zip(recorded.results, plain.results, strict=True):
        assert losses == plain_losses
        assert all(torch.equal(state[name], plain_state[name]) for name in plain_state)
    log = recorded.logs[0]
    reduces = [op for op in log.ops if op.kind == "all_reduce"]
    in_steps = [op for op in reduces if log.steps[1].begin <= op.posted <= log.steps[-1].end]
    # Once buckets are rebuilt, each step reduces every parameter once; two ranks send half of it twice.
    each_step = sum(op.nbytes for op in in_steps) / 4
    assert each_step == 4 * sum(tensor.numel() for tensor in recorded.results[0][1].values())
    assert all(op.done >= op.posted for op in in_steps)
    assert any(blocked.key == op.key and blocked.begin > op.posted for op in in_steps for blocked in log.blocked)
    assert [mark.values["loss"] for mark in log.steps] == recorded.results[0][0]


def test_timed_out_wait_loses_no_messages():
    record = run(programs.deadlines)
    assert record.results[0] == ["late", 1.0, 2.0, 3.0, "from a background task"]
    task_names = {op.task_name for op in record.logs[0].ops}
    assert task_names == {"", "receiver"}
    assert {blocked.reason for blocked in record.logs[0].blocked if blocked.key is None} >= {"queue"}


def test_receive_from_any_source():
    record = run(programs.any_source, 2, 1)
    *workers, server = record.results
    assert workers == [[(2, 100.0), (2, 101.0)], [(2, 110.0), (2, 111.0)]]
    assert sorted(server) == [(0, 0.0), (0, 1.0), (1, 10.0), (1, 11.0)]
    sent = {op.key for log in record.logs[:2] for op in log.ops if op.kind == "send"}
    received = {op.key for op in record.logs[2].ops if op.kind == "recv"}
    assert sent == received and len(sent) == 4


def test_context_provides_generators_and_trace():
    record = run(programs.streams, seed=5)
    for rank, (values, same) in enumerate(record.results):
        expected = [torch.Generator().manual_seed(derive_seed(5, rank, purpose)) for purpose in ("a", "b")]
        assert values == [int(torch.randint(1 << 30, (1,), generator=rng)) for rng in expected]
        assert same
    assert record.logs[0].counts == {"things": 5.0}
    assert [span.name for span in record.logs[0].spans] == ["work"]


def test_later_runs_reuse_the_fork_server():
    """Importing PyTorch again for each run would take seconds."""
    parents = {*run(programs.parent_process).results, *run(programs.parent_process).results}
    assert len(parents) == 1 and os.getpid() not in parents


def test_unsupported_configuration_raises():
    with pytest.raises(ConfigurationError, match="simulated engine"):
        run(programs.streams, meta=True)
    with pytest.raises(ConfigurationError, match=r"engine real.*simulated"):
        RealEngineAdapter(RealEngine()).run(programs.streams, load_cluster("examples/clusters/faults.toml"), workers=2)
    with pytest.raises(ConfigurationError, match="cannot be pickled"):
        run(partial(print, threading.Lock()))
    with pytest.raises(PlacementError):
        run(programs.streams, 0)
