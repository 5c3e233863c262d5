"""Predict the results of Fernandez et al. (2024): sharded training of Llama models on three GPU generations.

Every number is derived from `geartrain predict` with its default options, on the DGX presets.

Source of the figures: Fernandez and others, 2024, arXiv 2411.13055.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import product

from geartrain.models.workloads import get_workload
from geartrain.perf.cluster import load_cluster
from geartrain.run.predict import metrics
from geartrain.run.predict.analytical import predict
from geartrain.run.predict.prediction import Prediction
from geartrain.run.predict.run_spec import RunSpec
from geartrain.strategies.model_parallel.parallel import Parallel

_SEQ_LEN = 4096
_SEQUENCES_PER_DEVICE = 2  # for weak scaling
_TP_DEGREES = (1, 2, 4, 8)
_NEGLIGIBLE_COMMUNICATION_FRACTION = 0.05
"""Non-overlapped communication below this fraction of the step time is treated as negligible.

It is a heuristic, and above zero because FSDP's first all-gather can never overlap with compute.
"""


@lru_cache(maxsize=128)
def predict_step(
    ranks: int,
    devices: str = "h100",
    *,
    size: str = "7b",
    tp: int = 1,
    pp: int = 1,
    dp_shard: int = 0,
    batch: int | None = None,
) -> Prediction:
    """Predict a step of Llama 2 with FSDP. The global `batch` defaults to two sequences per device."""
    cluster = load_cluster(f"dgx-{devices}")
    spec = RunSpec(
        workload=get_workload(f"llama2-{size}", cluster.nodes[0].device),
        cluster=cluster,
        strategy=Parallel(
            dp_shard=dp_shard,
            tp=tp,
            pp=pp,
            sequence_parallel=tp > 1,
            vocab_parallel=tp > 1,
        ),
        ranks=ranks,
        batch=batch or _SEQUENCES_PER_DEVICE * ranks,
    )
    return predict(spec)


def flop_per_token(*, size: str = "7b") -> float:
    """Return the forward plus backward FLOPs per token of the Llama 2 model of the given size."""
    return get_workload(f"llama2-{size}").model_flop / _SEQ_LEN


def tokens_per_second_per_gpu(*, devices: str, ranks: int = 256) -> float:
    """Return the predicted tokens per second and GPU of Llama 2 7B at its best tensor-parallel degree."""
    return max(predict_step(ranks, devices, tp=tp).throughput for tp in _TP_DEGREES) * _SEQ_LEN / ranks


def best_mfu(*, devices: str, ranks: int = 256) -> float:
    """Return the predicted model FLOPs utilization of Llama 2 7B at its best tensor-parallel degree."""
    return max(_mfu_with_full_attention_flops(predict_step(ranks, devices, tp=tp)) for tp in _TP_DEGREES)


def max_ranks_hiding_all_gather(*, devices: str = "h100", size: str = "7b") -> float:
    """Return the largest power-of-two world size, up to 4,096, at which compute hides communication."""
    ranks = 8
    while ranks < 4096:
        step = predict_step(2 * ranks, devices, size=size)
        if step.exposed_communication > _NEGLIGIBLE_COMMUNICATION_FRACTION * step.step_time:
            break
        ranks *= 2
    return float(ranks)


def per_gpu_throughput_change(*, ranks: int, base: int, devices: str = "h100") -> float:
    """Return the relative change in per-GPU throughput of Llama 2 7B with FSDP from `base` to `ranks` GPUs."""
    return predict_step(base, devices).step_time / predict_step(ranks, devices).step_time - 1


def total_throughput_ratio(*, ranks: int, base: int, devices: str = "h100") -> float:
    """Return the total throughput on `ranks` devices relative to `base` devices."""
    return ranks / base * (1 + per_gpu_throughput_change(ranks=ranks, base=base, devices=devices))


def tokens_per_joule(*, ranks: int, base: int, devices: str = "h100") -> float:
    """Return the tokens per joule on `ranks` devices relative to `base` devices."""
    large = predict_step(ranks, devices)
    small = predict_step(base, devices)
    assert large.energy and small.energy, "the DGX presets state their power"
    return (large.spec.batch / large.energy) / (small.spec.batch / small.energy)


def tp_speedup(*, tp: int, ranks: int, over: int = 1, devices: str = "h100") -> float:
    """Return the speedup of Llama 2 7B at tensor-parallel degree `tp` over degree `over`, on the same GPUs.

    The batch size is the same too.
    """
    return predict_step(ranks, devices, tp=over).step_time / predict_step(ranks, devices, tp=tp).step_time


def strong_scaling_mfu(*, ranks: int, batch: int = 32, devices: str = "h100", size: str = "7b") -> float:
    """Return Llama 2's MFU under strong scaling (a fixed global batch), at the best tensor and pipeline degrees."""
    degrees = [(tp, pp) for tp, pp in product(_TP_DEGREES, repeat=2) if 1 <= ranks // (tp * pp) <= batch]
    return max(
        _mfu_with_full_attention_flops(predict_step(ranks, devices, size=size, tp=tp, pp=pp, batch=batch))
        for tp, pp in degrees
    )


def _mfu_with_full_attention_flops(step: Prediction) -> float:
    """Return the MFU with the masked half of attention included, as papers report it."""
    return metrics.mfu(step.spec, step.spec.placement(), step.step_time, count_masked=True) or 0.0
