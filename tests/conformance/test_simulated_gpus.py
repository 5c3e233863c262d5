"""Every strategy trains on simulated GPUs under NCCL, with the results that it has on the CPU under gloo."""

import contextlib
import io
import itertools
import json
import math
from collections import defaultdict

import pytest
from geartrain.user_scripts.ranks.run import simulate_script

from geartrain.simulator.compute.models import ConstantCompute
from geartrain.strategies import STRATEGY_REGISTRY, parse
from tests.conformance import simulated_gpu_script
from tests.conformance.harness import CLUSTER

pytestmark = [pytest.mark.multi, pytest.mark.timeout(900)]

NAMES = [name for name in STRATEGY_REGISTRY.builtin if name != "single"]
GROUPS = [NAMES[first::7] for first in range(7)]
"""The strategies of a group share the start of the simulated ranks."""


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
    "cached_gear": "keeps the index of its cache on the host, and so reads the item ids",
    "symsgd": "computes with NumPy",
    "hybridsgd": "computes with NumPy",
}
"""The strategies without servers whose payloads leave the GPU, with the reason."""

READ_THE_DEVICE = {
    *("abs_sgd", "adascale", "inter_op", "manycore_snn", "mg_wfbp", "msann", "msfusion", "neighbor_sampling"),
    *("pc_asgd", "peer_to_peer"),
}
"""The other strategies that make the host wait in a step, to read a value or the clock."""


def simulate(folder, mode, texts, workers=2):
    """Run the script once for each number of ranks, and return the ranks' reports by strategy and device."""
    texts_by_ranks = defaultdict(list)
    for text in texts:
        texts_by_ranks[workers + len(parse(text).roles(workers).services)].append(text)
    with contextlib.chdir(folder), contextlib.redirect_stdout(io.StringIO()) as output:
        for ranks, group in texts_by_ranks.items():
            args = [mode, str(workers), *group]
            simulate_script(simulated_gpu_script.__file__, args, CLUSTER, ranks, seed=0, compute=ConstantCompute(1e-5))
    reports = defaultdict(list)
    for line in sorted(output.getvalue().splitlines()):
        report = json.loads(line[line.index("{") :])
        reports[report["strategy"], report["device"]].append(report)
    return reports


def assert_gpu_matches_cpu(reports, texts):
    races = {f"{text}: {race}" for text in texts for rank in reports[text, "cuda"] for race in rank["races"]}
    assert not races, "\n".join(sorted(races))
    for text in texts:
        on_cpu, on_gpu = ([x for rank in reports[text, device] for x in rank["values"]] for device in ("cpu", "cuda"))
        assert len(on_gpu) == len(on_cpu) > 0 and all(math.isfinite(x) for x in on_gpu), text
        if not depends_on_timing(parse(text)):  # optimizers on a GPU use foreach kernels, which round differently
            assert on_gpu == pytest.approx(on_cpu, abs=1e-5), text


def leaves_the_device(ranks):
    return any(max(rank["host_messages"], rank["host_copies"]) > SMALL_BYTES for rank in ranks)


def unmatched_nccl_calls(threads):
    """Replay each thread's batches of messages under NCCL's strictest behavior, and return those that would hang.

    No message is buffered: a batch ends only when its peers have reached batches with the other ends of its messages.
    """
    threads = [[list(batch) for batch in batches] for batches in threads]
    while threads := [batches for batches in threads if batches]:
        matched = False
        for first, second in itertools.combinations([batches[0] for batches in threads], 2):
            for message in list(first):
                if message in second:
                    first.remove(message)
                    second.remove(message)
                    matched = True
        if not matched:
            return [batches[0] for batches in threads]
        threads = [[batch for batch in batches if batch] for batches in threads]
    return []


def nccl_threads(ranks):
    return [batches for rank in ranks for batches in rank["nccl_calls"].values()]


@pytest.mark.extended
@pytest.mark.parametrize("names", GROUPS, ids=",".join)
def test_strategies_train_as_on_the_cpu_and_follow_the_rules_of_gpus(tmp_path, names):
    reports = simulate(tmp_path, "train", names)
    assert_gpu_matches_cpu(reports, names)
    for name in names:
        ranks = reports[name, "cuda"]
        assert not unmatched_nccl_calls(nccl_threads(ranks)), f"{name} needs NCCL to buffer messages"
        if name == "pipeline":
            assert nccl_threads(ranks)
        if not parse(name).roles(2).services and name not in THROUGH_HOST:
            assert not leaves_the_device(ranks), name
            waits_for_gpu = any(rank["synchronizations"] for rank in ranks)
            assert waits_for_gpu == (name in READ_THE_DEVICE), name


@pytest.mark.slow
def test_a_loss_that_counts_its_items_never_waits_for_the_gpu(tmp_path):
    texts = ["ddp", "ddp:num_microbatches=2", "fsdp:num_microbatches=2", "pipeline"]
    reports = simulate(tmp_path, "counted", texts)
    assert_gpu_matches_cpu(reports, texts)
    for text in texts:
        assert [rank["synchronizations"] for rank in reports[text, "cuda"]] == [[], []], text


@pytest.mark.slow
def test_layers_are_evaluated_in_place_across_nodes(tmp_path):
    assert all(group.devices_per_node == 1 for group in CLUSTER.nodes)
    assert_gpu_matches_cpu(simulate(tmp_path, "evaluated", ["fsdp"]), ["fsdp"])


@pytest.mark.extended
def test_a_payload_staged_through_the_host_and_a_race_are_noticed(tmp_path):
    reports = simulate(tmp_path, "staged", ["ddp:exchange=ring"])
    assert leaves_the_device(reports["ddp:exchange=ring", "cuda"])
    assert all(rank["races"] for rank in reports["ddp:exchange=ring", "cuda"])


@pytest.mark.extended
def test_drawn_workers_get_the_shared_state_on_their_gpus(tmp_path):
    texts = ["diloco:period=1,participation=0.5"]
    assert_gpu_matches_cpu(simulate(tmp_path, "train", texts), texts)


def test_replay_of_nccl_calls_finds_hangs():
    there = ["group", False, 0, 1, 8]
    back = ["group", False, 1, 0, 8]
    assert not unmatched_nccl_calls([[[there], [back]], [[there], [back]]])
    assert not unmatched_nccl_calls([[[there, back]], [[back, there]]])
    assert unmatched_nccl_calls([[[there], [back]], [[back], [there]]])  # both send first
    assert unmatched_nccl_calls([[[there]], [[["group", True, 0, 1, 8]]]])  # only one end is batched


@pytest.mark.slow
def test_messages_among_three_workers_follow_the_rules_of_nccl(tmp_path):
    algorithms = [f"ddp:exchange={name}" for name in ("ring", "tree", "halving_doubling")]
    texts = [*algorithms, "peer_to_peer:sends=all_at_once", "streams:rounds=2", "dpsgd:graph=exponential", "pipeline"]
    assert_nccl_carries_messages(simulate(tmp_path, "train", texts, workers=3), texts)


@pytest.mark.slow
def test_messages_of_uneven_pipelines_follow_the_rules_of_nccl(tmp_path):
    texts = [
        "spp:plan=2@0+1/2@2",
        "spp:plan=1@0/3@1+2,schedule=gpipe",
        "spp:pp=3,schedule=1f1b",
        "spp:pp=2,schedule=interleaved,virtual_stages=2",
        "stanza:num_microbatches=3",
        "gear:speeds=2-4,workers=1-2",
        "gear:gears=4,speeds=1-2-2-4",
    ]
    reports = simulate(tmp_path, "counted", texts, workers=3)
    assert_nccl_carries_messages(reports, texts)
    for text in texts:  # gear counts as asynchronous, but does not depend on timing
        assert reports[text, "cuda"][0]["values"] == pytest.approx(reports[text, "cpu"][0]["values"], abs=1e-5), text


@pytest.mark.slow
def test_layouts_of_four_workers(tmp_path):
    texts = ["parallel:dp_shard=2,dp_replicate=2", "pipeline"]
    assert_gpu_matches_cpu(simulate(tmp_path, "counted", texts, workers=4), texts)


def assert_nccl_carries_messages(reports, texts):
    assert_gpu_matches_cpu(reports, texts)
    for text in texts:
        ranks = reports[text, "cuda"]
        assert nccl_threads(ranks) and not leaves_the_device(ranks), text
        assert not unmatched_nccl_calls(nccl_threads(ranks)), text


@pytest.mark.extended
def test_attachable_strategies(tmp_path):
    texts = [*filter(is_attachable, NAMES), "ddp:exchange=ring", "pc_asgd:delay=1"]
    texts.append("bytescheduler:partition_size=64B,credit=2")
    assert_gpu_matches_cpu(simulate(tmp_path, "attach", texts), texts)
    assert_gpu_matches_cpu(simulate(tmp_path, "attach", ["single"], workers=1), ["single"])


@pytest.mark.slow
@pytest.mark.parametrize("names", GROUPS, ids=",".join)
def test_strategies_checkpoint_and_resume(tmp_path, names):
    assert_gpu_matches_cpu(simulate(tmp_path, "resume", names), names)
