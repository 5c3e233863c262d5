"""The choice of the device, and what must be equal on all devices."""

import pytest
import torch

import geartrain as gt
from geartrain.comm.codecs.random_k import RandomK, draw_positions
from geartrain.common.errors import ConfigurationError
from geartrain.trainer.run.device import select_device
from tests.fake_cuda.processes import with_fake_gpu


def test_one_worker_gets_an_apple_gpu(monkeypatch):
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available: torch.device("mps"))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert select_device(None, 1) == select_device("mps", 1) == "mps"
    assert select_device(None, 2) == select_device("cpu", 1) == "cpu"
    for requested, workers in [("mps", 2), ("cuda", 1)]:
        with pytest.raises(ConfigurationError):
            select_device(requested, workers)


@pytest.mark.extended
def test_a_script_without_a_launcher_gets_the_gpu_and_the_masks_of_a_cpu():
    def script():
        ctx = gt.init()
        assert ctx.device.type == "cuda"
        masks = []
        for device in (ctx.device, torch.device("cpu")):
            _, indices = RandomK(density=0.1).sample(torch.zeros(100, device=device), ctx.shared_rng("mask"))
            masks.append(indices.tolist() + draw_positions(100, 10, ctx.shared_rng("mask"), device).tolist())
        return masks

    on_gpu, on_cpu = with_fake_gpu(script)
    assert on_gpu == on_cpu
