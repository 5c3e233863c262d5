"""Tests that each strategy's extra memory, in copies of the model, matches its documentation."""

import pytest

from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.memory import total_bytes, worker_memory
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.rank_memory import rank_memory
from geartrain.strategies import parse
from geartrain.tasks.registry import get_task

CLUSTER = load_cluster("ethernet-10g")
WORKERS, BATCH = 4, 64
WORKLOAD = task_workload(get_task("digits"))
SIZE = WORKLOAD.gradient_bytes  # and as much momentum


def cost(text):
    strategy = parse(text)
    place = Placement(CLUSTER, WORKERS, strategy.roles(WORKERS).services)
    return CostModel.of(strategy).step_cost(WORKLOAD, place, BATCH), place


def plain(gradients, optimizer=1.0):
    return total_bytes(worker_memory(WORKLOAD, BATCH // WORKERS, gradients=gradients, optimizer=optimizer))


@pytest.mark.parametrize(
    ("text", "gradients", "optimizer", "copies"),
    [
        ("ddp", "kept", 1, 0),
        ("ddp:overlap=false", "moved", 1, 0),
        ("dear:bucket_size=none", "kept", 1, 1 / 4),  # a shard
        ("mg_wfbp", "kept", 1, 0),
        ("local_sgd", "fresh", 1, 2),  # the shared model, and the change
        ("local_sgd:warmup=3", "fresh", 1, 3),  # and first the gradients
        ("cocod_sgd", "fresh", 1, 3),  # and what was sent
        ("dasgd", "fresh", 1, 2),
        ("dasgd:merge=displacement", "fresh", 1, 3),
        ("daso", "kept", 1, 2),
        ("dreamddp", "fresh", 1, 0),
        ("dreamddp:order=average_first", "fresh", 1, 1),  # what is timed
        ("dreamddp:period=1,local_weight=0.5", "fresh", 1, 2),
        ("diloco", "fresh", 1, 3),  # and the outer momentum
        ("streaming_diloco", "fresh", 1, 3),
        ("pipe_sgd", "fresh", 1, 2),  # two sums
        ("dpsgd", "moved", 1, 2),  # both neighbours' models
        ("dpsgd:graph=uniform", "moved", 1, 1),
        ("adpsgd", "moved", 1, 3),  # the shared model, one to send, one that comes
        ("peer_to_peer", "moved", 1 / 4, 3 / 4),  # three pieces
        ("peer_to_peer:kind=broadcast", "moved", 1, 3),
        ("parameter_server", "moved", 0, 0),
        ("parameter_server:overlap=true", "kept", 0, 1),  # new values that arrive during backward
        ("async_sgd", "moved", 0, 0),
        ("adascale", "kept", 1, 0),
    ],
)
def test_extra_model_copies_match_documentation(text, gradients, optimizer, copies):
    # Shards and pieces may have an element more than their share.
    assert total_bytes(cost(text)[0].memory) == pytest.approx(plain(gradients, optimizer) + copies * SIZE, abs=16)


@pytest.mark.parametrize(
    ("text", "optimizer", "residual", "payloads"),
    [
        # 382 values and indices, a packed copy, and the payloads of four workers.
        ("top_k", SIZE, SIZE, 6 * 382 * 8),
        # The momentum moves from the optimizer to the residual.
        ("top_k:momentum_correction=true", 0, 2 * SIZE, 6 * 382 * 8),
        ("ddp:codec=fp16", SIZE, 0, SIZE // 2),
    ],
)
def test_compression_memory_includes_residual_and_payloads(text, optimizer, residual, payloads):
    memory = cost(text)[0].memory
    assert (memory["optimizer"], memory.get("residual", 0), memory["payloads"]) == (optimizer, residual, payloads)


def test_gradient_accumulation_reduces_activations():
    one, two = (cost(f"adascale:num_microbatches={passes}")[0].memory for passes in (1, 2))
    assert two["added"] == SIZE
    assert two["activations"] < 0.7 * one["activations"]


def test_schedule_determines_live_microbatches():
    held = []
    for order in ("FBFBFBFB", "F2BFB2FB", "F4B4"):
        strategy = parse(f"spp:plan=4@0,order={order},num_microbatches=4")
        held.append(CostModel.of(strategy).step_cost(WORKLOAD, Placement(CLUSTER, 1), BATCH).memory["activations"])
    assert held == pytest.approx([held[0], 2 * held[0], 4 * held[0]], abs=4)


def test_gathered_payloads_grow_with_the_workers():
    """Each worker holds its own payload, a packed copy, and those of all workers."""
    workload = task_workload(get_task("packages-text"))
    found = []
    for workers in (2, 8):
        memory = (
            CostModel.of(parse("top_k:density=0.5"))
            .step_cost(workload, Placement(CLUSTER, workers), 8 * workers)
            .memory
        )
        found.append(memory["payloads"])
    payload = workload.num_parameters // 2 * 8  # a value and an index of 4 bytes each
    assert found[1] - found[0] == pytest.approx(6 * payload, rel=0.01)


@pytest.mark.parametrize(
    ("text", "servers"),
    [
        ("parameter_server", [{"parameters": 1, "gradients": 4, "optimizer": 1}]),
        ("parameter_server:servers=2", [{"parameters": 1 / 2, "gradients": 2, "optimizer": 1 / 2}] * 2),
        # A quarter each: less than the whole model and its flat copy, with which a server begins.
        ("parameter_server:servers=4", [{"parameters": 2}] * 4),
        ("async_sgd", [{"parameters": 1, "gradients": 5, "optimizer": 1, "replies": 4}]),
        ("apam", [{"parameters": 1, "gradients": 5, "optimizer": 3}]),  # it sends the model itself
    ],
)
def test_server_memory_matches_expected_copies(text, servers):
    found, place = cost(text)
    assert len(found.services) == len(servers)
    for kinds, expected in zip(found.services, servers, strict=True):
        assert kinds == pytest.approx({kind: copies * SIZE for kind, copies in expected.items()}, abs=8)
    told = rank_memory(found, place)
    assert [one.role for one in told] == ["worker"] * WORKERS + ["server"] * len(servers)
    assert all(one.fits for one in told)


def test_a_colocated_server_is_on_its_workers_device():
    colocated, own = (cost(f"parameter_server:placement={where}")[0] for where in ("colocated", "dedicated"))
    assert total_bytes(colocated.memory) - total_bytes(own.memory) == total_bytes(own.services[0])
