"""Tests of simulations that compute on the machine's GPU, for which the fake one stands in."""

from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.core.context import Context
from geartrain.core.task.rng import fork_rng, including_generator_of, seed_rng
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.simulated.accelerator import AcceleratorOpCosts
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.fake_cuda.processes import with_fake_gpu

CLUSTER = load_cluster("ethernet-10g")
STRATEGIES = ["ddp", "diloco:period=2", "fsdp:cpu_offload=true"]


def compare_on(device: str, **options: Any) -> tuple[Any, list[str]]:
    """Return a comparison, and the device of each training batch."""
    devices = []

    def loss(model: nn.Module, batch: Any) -> torch.Tensor:
        devices.append(batch[0].device.type)
        return F.mse_loss(model(batch[0]), batch[0].sin())

    data = TensorDataset(torch.randn(64, 8, generator=torch.Generator().manual_seed(0)))
    task = gt.Task(
        model=lambda: nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 8)),
        train_data=data,
        eval_data=data,
        loss=loss,
        # By default, PyTorch updates several tensors per operator only on a GPU.
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1, foreach=True),
    )
    comparison = gt.compare(
        task=task, strategies=STRATEGIES, cluster=CLUSTER, workers=2, batch=16, steps=4, device=device, **options
    )
    return comparison, devices


@pytest.mark.extended
def test_comparison_on_the_gpu_has_the_losses_and_times_of_one_on_the_cpu(tmp_path):
    def work() -> None:
        on_cpu, devices = compare_on("cpu", jobs=1)
        assert "cuda" not in devices
        on_gpu, devices = compare_on("cuda", out=tmp_path, checkpoint_every=2, keep_models=True)
        assert devices.count("cuda") >= len(STRATEGIES) * 2 * 4
        for expected, actual in zip(on_cpu.results, on_gpu.results, strict=True):
            assert actual.error is None
            assert actual.quality.losses == pytest.approx(expected.quality.losses, abs=1e-6)
            assert actual.quality.metrics == pytest.approx(expected.quality.metrics, abs=1e-6)
            assert actual.timing.training_time == pytest.approx(expected.timing.training_time, rel=1e-9)
        with pytest.raises(ConfigurationError):
            compare_on("cpu", out=tmp_path, checkpoint_every=2, keep_models=True, resume=True)
        with pytest.raises(ConfigurationError):
            compare_on("cuda", jobs=2)
        with pytest.raises(ConfigurationError):
            gt.compare(workload="resnet50", strategies=["ddp"], cluster=CLUSTER, workers=2, device="cuda")

    with_fake_gpu(work)


def test_each_rank_has_its_own_gpu_generator():
    def main(ctx: Context) -> list[float]:
        seed_rng(ctx.rank)
        torch.distributed.barrier(ctx.workers)  # the other rank seeds it too
        return torch.rand(3, device=ctx.device).tolist()

    def work() -> None:
        results = SimulatedEngine(DEFAULT_COMPUTE, device="cuda").run(main, CLUSTER, workers=2).results
        for seed, drawn in enumerate(results):
            torch.cuda.manual_seed(seed)
            assert drawn == torch.rand(3, device="cuda").tolist()

    with_fake_gpu(work)


@pytest.mark.parametrize("device", ["cuda", "mps", "a100"])
def test_missing_device_is_rejected_before_any_run(device, monkeypatch, tmp_path):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.mps, "is_available", lambda: False)
    with pytest.raises(ConfigurationError):
        compare_on(device, out=tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_generator_of_apple_gpu_is_seeded_and_restored(monkeypatch):
    generator = torch.Generator().manual_seed(1)
    monkeypatch.setattr(torch.mps, "manual_seed", generator.manual_seed)
    monkeypatch.setattr(torch.mps, "get_rng_state", generator.get_state)
    monkeypatch.setattr(torch.mps, "set_rng_state", generator.set_state)
    with fork_rng(2):
        assert generator.initial_seed() == 1
    with including_generator_of(torch.device("mps")), fork_rng(3):
        assert generator.initial_seed() == 3
    assert generator.initial_seed() == 1


def test_vendor_kernel_without_a_formula_gets_a_note():
    costs = AcceleratorOpCosts()
    x = torch.ones(2, 2)
    costs(torch.ops.aten.mm.default, (x, x), None, x)
    assert costs.notes() == []
    costs(torch.ops.aten.cudnn_affine_grid_generator.default, (x, [x]), None, (x,))
    assert len(costs.notes()) == 1
