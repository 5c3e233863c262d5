"""Lightning on an Apple GPU, of which only the availability and the lack of collectives are simulated."""

import importlib
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from geartrain.runtime.real.script_context import clear_script_context

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]


@pytest.fixture(autouse=True)
def own_process_group():
    had_group = dist.is_initialized()
    yield
    if dist.is_initialized() and not had_group:
        clear_script_context()
        dist.destroy_process_group()


@pytest.mark.parametrize(
    ("package", "integration"), [("lightning.pytorch", "lightning"), ("pytorch_lightning", "pytorch_lightning")]
)
def test_a_trainer_on_a_mac_accepts_the_strategy_and_still_refuses_ddp(package, integration, monkeypatch):
    lightning = pytest.importorskip(package)
    strategy_class = importlib.import_module(f"geartrain.integrations.{integration}").GeartrainStrategy
    fabric = "lightning.fabric" if integration == "lightning" else "lightning_fabric"
    for owner in (package, fabric):
        monkeypatch.setattr(f"{owner}.accelerators.mps.MPSAccelerator.is_available", staticmethod(lambda: True))
    trainer = lightning.Trainer(logger=False, strategy=strategy_class("ddp"))
    trainer.strategy.connect(lightning.LightningModule())
    trainer.lightning_module.trainer = trainer
    trainer.strategy.setup_environment()
    assert type(trainer.strategy) is strategy_class and trainer.strategy.root_device.type == "mps"
    with pytest.raises(ValueError, match="DDP family"):
        lightning.Trainer(logger=False, strategy="ddp")


def test_without_collectives_it_trains_and_logs_as_a_single_device_does(tmp_path, monkeypatch):
    lightning = pytest.importorskip("lightning.pytorch")
    torchmetrics = pytest.importorskip("torchmetrics")
    from geartrain.integrations.lightning import GeartrainStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(2, 1)
            self.error = torchmetrics.MeanMetric()

        def training_step(self, batch):
            return self.layer(batch).square().mean()

        def validation_step(self, batch):
            self.error(self.layer(batch).abs())
            self.log_dict({"error": self.error, "sum": self.all_gather(batch).sum()}, sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def run(strategy):
        torch.manual_seed(0)
        module = Module()
        loader = DataLoader(torch.randn(8, 2), batch_size=2)
        trainer = lightning.Trainer(
            accelerator="cpu", strategy=strategy, max_epochs=2, logger=False, default_root_dir=tmp_path
        )
        trainer.fit(module, loader, loader)
        return module.state_dict(), trainer.validate(module, loader)

    expected = run("auto")
    monkeypatch.setattr(GeartrainStrategy, "_is_on_mps", True)
    monkeypatch.setattr("torchmetrics.metric.jit_distributed_available", torchmetrics.metric.jit_distributed_available)
    for name in ("all_reduce", "all_gather", "barrier", "broadcast", "broadcast_object_list", "_broadcast_coalesced"):
        monkeypatch.setattr(dist, name, mock.Mock(side_effect=NotImplementedError(name)))
    torch.testing.assert_close(run(GeartrainStrategy("ddp")), expected)
