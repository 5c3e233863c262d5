"""Tests of the DLRM model: kernel times, host- and device-bound limits, and table sharding."""

from dataclasses import replace

import pytest

from geartrain.analysis.studies import dlrm_step_time
from geartrain.analysis.studies.dlrm_step_time import (
    GPUS,
    KERNEL_OVERHEAD,
    MODELS,
    MeasuredGPU,
    all_to_all_bytes,
    elementwise_time,
    embedding_time,
    kernel_times,
    kernels_error,
    matmul_time,
    shard_tables,
    simulate_step,
)
from geartrain.common.errors import UnknownNameError
from geartrain.perf.workload.spec import EmbeddingLookup

CHIP = MeasuredGPU(peak_flops=1e12, memory_bandwidth=1e11, cache_bandwidth=4e11, cache_bytes=0, num_sms=1)


def test_kernel_times_match_hand_calculation():
    assert matmul_time(CHIP, 1000, 1000, 1000) == 2e9 / 1e12
    assert matmul_time(CHIP, 1, 1000, 1000) == 4 * (1000 + 1000 * 1000 + 1000) / 1e11
    assert elementwise_time(CHIP, 1e6, 8) == 8e6 / 1e11
    table = EmbeddingLookup(rows=10**9, width=128, per_sample=8)
    beside = 96 + 32 + 512  # offsets, indices and output; no row is cached
    assert embedding_time(CHIP, [table] * 3, 1000) == pytest.approx(3000 * (beside + 8 * 512) / 1e11, rel=1e-4)
    assert embedding_time(CHIP, [table] * 3, 1000, backward=True) == pytest.approx(
        3000 * (beside + 16 * 512) / 1e11, rel=1e-4
    )
    narrow = replace(table, width=64)
    assert embedding_time(CHIP, [narrow], 1) == pytest.approx(1.1 * (128 + 256 + 8 * 256) / 1e11, rel=1e-4)


def test_step_time_in_host_and_device_bound_limits():
    model, chip = MODELS["default"], GPUS["v100"]
    seconds, alone = simulate_step(model, chip, 512, host=0.0)
    assert seconds == pytest.approx(alone, rel=1e-12)  # no host: the sum of kernels
    num_kernels = len([*kernel_times(model, chip, 512)])
    inputs = 4 * 512 * (512 + 8 * 100) / 8.1e9
    times = [time + KERNEL_OVERHEAD for time in kernel_times(model, chip, 512)]
    assert alone == pytest.approx(inputs + sum(times), rel=1e-12)
    bound, _ = simulate_step(model, chip, 512, host=1.0)
    assert bound == pytest.approx(num_kernels + 1 + inputs + times[-1], rel=1e-9)  # the host, and the last kernel


@pytest.mark.parametrize("model", MODELS)
def test_kernel_sum_error_shrinks_with_batch_size(model):
    given = {"model": model, "chip": "v100", "fitted_samples": 512, "fitted_error": -0.5}
    errors = [kernels_error(samples=samples, **given) for samples in (512, 1024, 2048, 4096)]
    assert errors[0] == pytest.approx(-0.5, rel=1e-6)
    assert errors == sorted(errors) and errors[-1] < 0


def test_sharders_assign_expected_tables():
    tables = [EmbeddingLookup(rows=10**n, width=8, per_sample=count) for n, count in ((3, 1), (4, 7), (5, 5), (6, 3))]
    assert shard_tables(tables, 2, "naive") == [[tables[0], tables[2]], [tables[1], tables[3]]]
    assert shard_tables(tables, 2, "naive_chunk") == [tables[:2], tables[2:]]
    assert shard_tables(tables, 2, "lookup_greedy") == [
        [tables[1], tables[0]],
        [tables[2], tables[3]],
    ]  # 7 + 1 and 5 + 3
    assert shard_tables(tables, 2, "size_greedy")[0] == [tables[3]]  # larger than all others together
    assert sorted(map(len, shard_tables(tables, 3, "size_lookup_greedy"))) == [1, 1, 2]
    with pytest.raises(UnknownNameError, match="best"):
        shard_tables(tables, 2, "best")


def test_busiest_rank_determines_all_to_all_bytes():
    table = EmbeddingLookup(rows=10, width=16, per_sample=1)
    even = [[table], [table], [table], [table]]
    assert all_to_all_bytes(even, 400) == 3 * 4 * 100 * 16
    assert all_to_all_bytes([[table] * 4, [], [], []], 400) == 3 * 4 * 4 * 100 * 16


def test_unknown_model_or_gpu_raises():
    given = {"samples": 512, "fitted_samples": 512, "fitted_error": -0.5}
    with pytest.raises(UnknownNameError, match="mlperf"):
        kernels_error(model="mlperf", chip="v100", **given)
    with pytest.raises(UnknownNameError, match="k80"):
        kernels_error(model="ddp", chip="k80", **given)
    assert set(dlrm_step_time.GPUS) == {"a100", "v100", "gv100"}
