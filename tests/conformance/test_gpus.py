"""Every strategy trains on fake GPUs under NCCL, with the results that it has on the CPU under gloo."""

import math

import pytest

from geartrain.comm.collectives.background import BackgroundCollectives
from geartrain.core.task.batch import Batch
from geartrain.runtime.real.logging_process_group import RecordingGroup
from geartrain.strategies import STRATEGY_REGISTRY, parse
from tests.conformance.cases import FAMILY_STRATEGIES, is_preset
from tests.conformance.gpu_runs import (
    nccl_threads,
    run_attached,
    run_counted,
    run_evaluated,
    run_on_cpu_and_gpus,
    run_resumed,
    run_sampled,
    run_train,
)
from tests.fake_cuda.nccl import unmatched_messages
from tests.fake_cuda.processes import ProcessError, StreamRaceError, launch_with_fake_gpus
from tests.tiers import matrix_case

pytestmark = [pytest.mark.multi, pytest.mark.usefixtures("workdir")]

NAMES = [name for name in STRATEGY_REGISTRY.builtin if name != "single"]


def is_attachable(text):
    return parse(text).requirements.attachable and not parse(text).roles(2).services


def depends_on_timing(strategy):
    needs = strategy.requirements
    if strategy.name == "pc_asgd":
        return strategy.delay is None  # it then measures the delay
    return strategy.effect == "asynchronous" or needs.timing_dependent or needs.dynamic_batch_size


SMALL_BYTES = 100
"""Counts, flags and losses are smaller than this, and the model's weights and activations larger."""

THROUGH_HOST = {
    "adpsgd": "receives from any peer, and outlives peers",
    "ampnet": "receives from any peer",
    "cached_gear": "keeps its cache in CPU memory",
    "symsgd": "computes with NumPy",
    "hybridsgd": "computes with NumPy",
}
"""The strategies without servers whose payloads leave the GPU, with the reason."""

READ_THE_DEVICE = {
    *("abs_sgd", "adascale", "inter_op", "manycore_snn", "mg_wfbp", "msann", "msfusion", "neighbor_sampling"),
    *("pc_asgd", "peer_to_peer"),
}
"""The other strategies that make the host wait in a step, to read a value or the clock."""

TRAINED_IN_CI = {
    *FAMILY_STRATEGIES,
    "tensor_parallel",
    "adpsgd",  # sends through the host
    "dear",  # communicates during the next forward pass
    "gear",  # has uneven stages
    "neighbor_sampling",  # has a task of its own, and reads the device
}
"""The strategies that CI runs under the trainer. It attaches `ddp` and the other attachable ones, except presets."""


def assert_gpu_matches_cpu(run, text, workers=2):
    """Return the ranks' reports. The fixture itself fails on races and on device mismatches."""
    ranks = run_on_cpu_and_gpus(run, text, workers)
    on_cpu = [value for rank in ranks for value in rank.cpu_values]
    on_gpu = [value for rank in ranks for value in rank.gpu_values]
    assert len(on_gpu) == len(on_cpu) > 0
    assert all(math.isfinite(value) for value in on_gpu)
    if not depends_on_timing(parse(text)):  # optimizers on a GPU use foreach kernels, which round differently
        assert on_gpu == pytest.approx(on_cpu, abs=1e-5)
    return ranks


def leaves_the_device(ranks):
    return any(nbytes > SMALL_BYTES for rank in ranks for nbytes in rank.host_messages + rank.inner_steps.host_copies)


def synchronizations(ranks):
    return {location for rank in ranks for location in rank.inner_steps.synchronizations}


def assert_nccl_carries_messages(ranks):
    assert nccl_threads(ranks)
    assert not leaves_the_device(ranks)
    assert not unmatched_messages(nccl_threads(ranks))


@pytest.mark.extended_unless(name=["ddp", "fsdp"])
@pytest.mark.parametrize("name", [matrix_case(name, in_ci=name in TRAINED_IN_CI) for name in NAMES])
def test_strategy_trains_as_on_the_cpu_and_follows_the_rules_of_gpus(name):
    ranks = assert_gpu_matches_cpu(run_train, name)
    assert not unmatched_messages(nccl_threads(ranks)), "it needs NCCL to buffer messages"
    if name == "pipeline":
        assert nccl_threads(ranks)
    if not parse(name).roles(2).services and name not in THROUGH_HOST:
        assert not leaves_the_device(ranks)
        assert bool(synchronizations(ranks)) == (name in READ_THE_DEVICE), synchronizations(ranks)


@pytest.mark.extended
def test_looking_ahead_with_four_bits_stays_on_the_gpu():
    ranks = assert_gpu_matches_cpu(run_train, "ddp:codec=int4,delay=1")
    assert not leaves_the_device(ranks)
    assert not synchronizations(ranks)


def train_with_ring_all_reduce():
    return run_train(parse("ddp:exchange=ring"), 2, "cuda", overwrite=True)


def test_planted_device_mismatch_fails(monkeypatch):
    monkeypatch.setattr(Batch, "to", lambda batch, *args, **kwargs: batch)
    with pytest.raises(ProcessError, match="same device"):
        launch_with_fake_gpus(train_with_ring_all_reduce)


def test_planted_missing_stream_wait_fails(monkeypatch):
    launch_with_fake_gpus(train_with_ring_all_reduce)
    monkeypatch.setattr(BackgroundCollectives, "wait", lambda collectives: None)
    with pytest.raises(StreamRaceError):
        launch_with_fake_gpus(train_with_ring_all_reduce)


@pytest.mark.extended
def test_planted_copy_through_the_host_is_noticed(monkeypatch):
    monkeypatch.setattr(RecordingGroup, "_goes_through_host", lambda group, tensor, source, tag: tensor.is_cuda)
    assert leaves_the_device(run_on_cpu_and_gpus(run_train, "ddp:exchange=ring"))


@pytest.mark.slow
@pytest.mark.parametrize("text", ["ddp", "ddp:num_microbatches=2", "fsdp:num_microbatches=2", "pipeline"])
def test_a_loss_that_counts_its_items_never_waits_for_the_gpu(text):
    assert not synchronizations(assert_gpu_matches_cpu(run_counted, text))


@pytest.mark.slow
def test_layers_are_evaluated_in_place_across_nodes():
    assert_gpu_matches_cpu(run_evaluated, "fsdp")


@pytest.mark.extended
def test_sampled_clients_get_the_model_and_their_state_on_their_gpus():
    assert_gpu_matches_cpu(run_sampled, "diloco:period=1")


@pytest.mark.slow
def test_sampled_clients_get_the_model_from_a_server_on_a_gpu():
    assert_gpu_matches_cpu(run_sampled, "fedavg:period=1,outer_optimizer=adam,codec=random_k,density=0.5")


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "ddp:exchange=ring",
        "ddp:exchange=tree",
        "ddp:exchange=halving_doubling",
        "peer_to_peer:sends=all_at_once",
        "streams:rounds=2",
        "dpsgd:graph=exponential",
        "pipeline",
    ],
)
def test_messages_among_three_workers_follow_the_rules_of_nccl(text):
    assert_nccl_carries_messages(assert_gpu_matches_cpu(run_train, text, workers=3))


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "spp:plan=2@0+1/2@2",
        "spp:plan=1@0/3@1+2,schedule=gpipe",
        "spp:pp=3,schedule=1f1b",
        "stanza:num_microbatches=3",
        "gear:speeds=2-4,workers=1-2",
        "gear:gears=4,speeds=1-2-2-4",
    ],
)
def test_messages_of_uneven_pipelines_follow_the_rules_of_nccl(text):
    ranks = assert_gpu_matches_cpu(run_counted, text, workers=3)
    assert_nccl_carries_messages(ranks)
    # Gear counts as asynchronous, but does not depend on timing.
    assert ranks[0].gpu_values == pytest.approx(ranks[0].cpu_values, abs=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("text", ["parallel:dp_shard=2,dp_replicate=2", "pipeline"])
def test_layouts_of_four_workers(text):
    assert_gpu_matches_cpu(run_counted, text, workers=4)


@pytest.mark.extended
@pytest.mark.parametrize(
    "text",
    [
        *(
            matrix_case(name, in_ci=name == "ddp" or not (name in TRAINED_IN_CI or is_preset(name)))
            for name in filter(is_attachable, NAMES)
        ),
        "single",
        "ddp:exchange=ring",
        "ddp:delay=1",
        "pc_asgd:delay=1",
        "bytescheduler:partition_size=64B,credit=2",
    ],
)
def test_attached_strategy(text):
    assert_gpu_matches_cpu(run_attached, text, workers=1 if text == "single" else 2)


@pytest.mark.parametrize(
    "name",
    # CI runs switchml, whose ranks wait for each other's sockets only on real processes.
    [pytest.param(name, marks=pytest.mark.extended if name == "switchml" else pytest.mark.slow) for name in NAMES],
)
def test_strategy_checkpoints_and_resumes(name):
    assert_gpu_matches_cpu(run_resumed, name)
