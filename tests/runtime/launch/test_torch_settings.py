"""Supervised workers get the caller's PyTorch settings and a share of its cores."""

import psutil
import pytest
import torch

from geartrain.runtime.launch import torch_settings
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.engine import RealEngineAdapter


@pytest.mark.parametrize(
    ("variable", "allowed_cores", "caller_threads", "ranks", "expected"),
    [("", 32, 16, 2, 8), ("", 6, 16, 2, 3), ("", 32, 2, 2, 2), ("", 32, 16, 40, 1), ("12", 32, 12, 4, 12)],
)
def test_share_of_16_physical_cores(variable, allowed_cores, caller_threads, ranks, expected, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", variable)
    monkeypatch.setattr(psutil, "cpu_count", lambda logical: 16)
    monkeypatch.setattr(torch_settings, "available_cores", lambda: allowed_cores)
    monkeypatch.setattr(torch, "get_num_threads", lambda: caller_threads)
    assert torch_settings.threads_per_rank(ranks) == expected


@pytest.mark.multi
@pytest.mark.parametrize(("isolated", "expected"), [(False, 2), (True, 1)])
def test_workers_and_their_background_tasks_get_the_threads(isolated, expected, monkeypatch):
    def main(ctx):
        counts = []
        ctx.spawn(lambda: counts.append(torch.get_num_threads()), "count").join()
        return [*counts, torch.get_num_threads(), torch.is_anomaly_enabled()]

    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    with torch.autograd.set_detect_anomaly(True):
        record = RealEngine(isolated=isolated).run(main, workers=2)
    assert record.results == [[expected, expected, True]] * 2


COMMON = """
torch.use_deterministic_algorithms(True, warn_only=True)
torch.set_default_dtype(torch.float64)
torch.set_flush_denormal(True)
torch.backends.cudnn.benchmark = True
torch.backends.cuda.enable_flash_sdp(False)
torch.compiler.config.cache_key_tag = "mine"
"""
READ = """(
    torch.is_deterministic_algorithms_warn_only_enabled(), torch.ones(1).dtype, (torch.tensor(1e-300) / 1e10).item(),
    torch.backends.cudnn.benchmark, torch.backends.cuda.flash_sdp_enabled(), torch.compiler.config.cache_key_tag,
    torch.backends.cuda.matmul.fp32_precision, torch.backends.cudnn.conv.fp32_precision,
    torch.backends.mkldnn.matmul.fp32_precision,
)"""


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.parametrize(
    "precision",
    [
        "torch.set_float32_matmul_precision('medium')",
        "torch.backends.cuda.matmul.allow_tf32 = True; torch.backends.cudnn.allow_tf32 = False",
        "torch.backends.fp32_precision = 'tf32'; torch.backends.cudnn.conv.fp32_precision = 'ieee'",
        "torch.backends.cuda.matmul.fp32_precision = 'tf32'",
    ],
)
def test_settings_reach_another_process(precision):
    def change(ctx):
        exec(COMMON + precision, {"torch": torch})
        return torch_settings.TorchSettings.capture(), eval(READ, {"torch": torch})

    def adopt(ctx):
        settings.apply()
        return eval(READ, {"torch": torch})

    engine = RealEngineAdapter(RealEngine(isolated=True))
    settings, expected = engine.run(change, load_cluster("local"), workers=1).results[0]
    assert engine.run(adopt, load_cluster("local"), workers=1).results == [expected]
