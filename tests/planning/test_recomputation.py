"""Tests of block selection for activation checkpointing, with hand-calculated budgets."""

import dataclasses

import pytest

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.models.workload_options import parse_workload_name
from geartrain.perf.compute.models import DEFAULT_COMPUTE
from geartrain.perf.workload.transforms import with_activation_checkpointing
from geartrain.planning import batch_size
from geartrain.planning.predictor import Predictor
from geartrain.planning.recomputation import (
    MEMORY_HEADROOM_FRACTION,
    format_block_ranges,
    recompute_choices,
    select_recomputed_blocks,
)
from geartrain.run.predict.memory import RankMemory
from tests.planning import builders

DEVICE = builders.cluster().nodes[0].device


def memory(total, limit):
    return RankMemory(rank=0, role="worker", kinds={}, total=total, limit=limit)


def test_recomputed_block_stores_input_and_repeats_forward():
    (keep, again), *others = recompute_choices(builders.block_workload(), 3, DEVICE, DEFAULT_COMPUTE)
    assert (keep.seconds, keep.memory) == (0.0, 3 * 64 * builders.MIB)
    assert again.memory == 3 * 16 * builders.MIB
    assert again.seconds == pytest.approx(3 * 1.1e9 / 1e12, rel=1e-6)
    assert others == [(keep, again)] * 3


@pytest.mark.parametrize(("missing", "text"), [(0.5, "0-1"), (1.4, "0-2"), (2.2, "blocks")])
def test_fewest_blocks_that_fit_are_recomputed(missing, text):
    """Recomputing a block frees three quarters of its 64 MiB, but one block is live in full at a time."""
    block, limit = 64 * builders.MIB, builders.GIB
    total = round(limit * (1 - MEMORY_HEADROOM_FRACTION) + missing * block) - block // 4
    assert select_recomputed_blocks(builders.block_workload(), 1, DEVICE, DEFAULT_COMPUTE, memory(total, limit)) == text


def test_returns_none_if_no_selection_fits():
    assert (
        select_recomputed_blocks(
            builders.block_workload(), 1, DEVICE, DEFAULT_COMPUTE, memory(2 * builders.GIB, builders.GIB)
        )
        is None
    )
    flat = dataclasses.replace(builders.block_workload(), layers=builders.block_workload().layers[-1:])
    assert select_recomputed_blocks(flat, 1, DEVICE, DEFAULT_COMPUTE, memory(2 * builders.GIB, builders.GIB)) is None


def test_block_indices_are_formatted_as_ranges():
    assert format_block_ranges([], 4) == ""
    assert format_block_ranges([0, 1, 2, 5, 7, 8], 9) == "0-2+5+7-8"
    assert format_block_ranges([0, 1, 2], 3) == "blocks"


def test_batches_grow_until_all_blocks_are_recomputed():
    """On a 1 GiB device with 48 MiB of model state, a sample saves 256 MiB, or 64 MiB if checkpointed."""
    plans = batch_size.feasible_batch_plans(Predictor(builders.plan_request(allow_recompute=True)), 4)
    kept = [plan.local_batch_size for plan in plans if not plan.checkpointing]
    again = [(plan.local_batch_size, plan.checkpointing) for plan in plans if plan.checkpointing]
    assert kept == [1, 2, 3]
    assert [samples for samples, _ in again] == [4, 6, 8, 12]  # 16 have 1 GiB of inputs
    assert again[-1][1] == "blocks"
    assert all(plan.prediction.fits for plan in plans)
    # Larger batches recompute more blocks, so compute per sample grows.
    compute = [plan.prediction.compute / plan.local_batch_size for plan in plans]
    assert compute[-1] > compute[3] > compute[0] * 1.01


def test_without_recompute_batches_stop_when_memory_is_full():
    plans = batch_size.feasible_batch_plans(Predictor(builders.plan_request()), 4)
    assert [(plan.local_batch_size, plan.checkpointing) for plan in plans] == [(1, ""), (2, ""), (3, "")]


def test_shortlist_picks_smallest_near_best_batch():
    plans = batch_size.feasible_batch_plans(
        Predictor(builders.plan_request(cluster=builders.cluster("1000 Gbit/s"))), 4
    )
    assert [plan.local_batch_size for plan in batch_size.shortlist_batch_plans(plans)] == [
        1
    ]  # no gain: communication is free
    slow = batch_size.feasible_batch_plans(Predictor(builders.plan_request(cluster=builders.cluster("1 Gbit/s"))), 4)
    assert [plan.local_batch_size for plan in batch_size.shortlist_batch_plans(slow)] == [3]


def test_blocks_can_be_checkpointed_by_index():
    base = builders.block_workload()
    some, every = with_activation_checkpointing(base, "0+2-3"), with_activation_checkpointing(base, "blocks")
    assert some.layers[:2] == every.layers[:2]
    assert some.layers[2:4] == base.layers[2:4]
    assert some.layers[4:8] == every.layers[4:8]
    assert with_activation_checkpointing(base, "0-3").layers == every.layers
    with pytest.raises(ConfigurationError, match=r"made has 4 block\(s\), counted from 0"):
        with_activation_checkpointing(base, "2-4")
    with pytest.raises(UnknownNameError):
        with_activation_checkpointing(base, "0-")


def test_block_ranges_parse_as_workload_option():
    assert parse_workload_name("gpt2:activation_checkpoint=0-3+7,seq_len=512")[1].activation_checkpoint == "0-3+7"
    with pytest.raises(UnknownNameError):
        parse_workload_name("gpt2:activation_checkpoint=some")
