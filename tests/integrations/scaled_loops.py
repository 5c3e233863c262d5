"""Asserts that a gradient scaler and clipping give the weights of unscaled training in each library.

torchrun --nproc-per-node 2 tests/integrations/scaled_loops.py FOLDER

The libraries create a scaler only on GPUs, so they are given one here. Nothing is cast, which makes scaling exact.
"""

import sys
from contextlib import nullcontext

import lightning
import torch
from lightning.fabric.plugins import MixedPrecision as FabricMixedPrecision
from lightning.pytorch.callbacks import WeightAveraging
from lightning.pytorch.plugins import MixedPrecision
from torch import nn
from torch.utils.data import DataLoader
from transformers import TrainingArguments

from geartrain.integrations.lightning import GeartrainFabricStrategy, GeartrainStrategy
from geartrain.integrations.transformers import GeartrainTrainer

ROWS = [{"inputs": row} for row in torch.randn(48, 4, generator=torch.Generator().manual_seed(0))]


class Autoencoder(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(4, 4)

    def forward(self, inputs):
        return {"loss": (self.layer(inputs) - inputs).square().mean()}

    def training_step(self, batch):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def plugins(plugin_class, scaler):
    if scaler is None:
        return []
    plugin = plugin_class("16-mixed", "cpu", scaler)
    plugin.forward_context = nullcontext
    plugin.convert_input = lambda data: data
    return [plugin]


def train_with_lightning(model, strategy, scaler):
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=GeartrainStrategy(strategy),
        plugins=plugins(MixedPrecision, scaler),
        callbacks=[WeightAveraging()],
        gradient_clip_val=0.5,
        max_epochs=1,
        barebones=True,
    )
    trainer.fit(model, DataLoader(ROWS, 4))


def train_with_fabric(model, strategy, scaler):
    precision = plugins(FabricMixedPrecision, scaler)
    fabric = lightning.Fabric(
        accelerator="cpu", devices=2, strategy=GeartrainFabricStrategy(strategy), plugins=precision
    )
    fabric.launch()
    model, optimizer = fabric.setup(model, model.configure_optimizers())
    for batch in fabric.setup_dataloaders(DataLoader(ROWS, 4)):
        optimizer.zero_grad()
        fabric.backward(model(**batch)["loss"])
        fabric.clip_gradients(model, optimizer, max_norm=0.5)
        optimizer.step()
    fabric.strategy.finish()


def train_with_transformers(model, strategy, scaler):
    args = TrainingArguments(sys.argv[1], use_cpu=True, max_grad_norm=0.5, save_strategy="no", report_to=[])
    optimizers = (model.configure_optimizers(), None)
    trainer = GeartrainTrainer(strategy=strategy, model=model, args=args, train_dataset=ROWS, optimizers=optimizers)
    if scaler is not None:
        trainer.accelerator.scaler = scaler
        trainer.accelerator.unscale_gradients = lambda: scaler.unscale_(trainer.optimizer.optimizer)
    trainer.train()


if __name__ == "__main__":
    for train in (train_with_lightning, train_with_fabric, train_with_transformers):
        for strategy in ("dear", "diloco:period=4", "dpsgd", "pipe_sgd"):
            expected = Autoencoder()
            train(expected, strategy, None)
            model = Autoencoder()
            scaler = torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=1)
            train(model, strategy, scaler)
            assert scaler.get_scale() > 8
            torch.distributed.broadcast(expected.layer.weight.data, 0)
            torch.testing.assert_close(model.state_dict(), expected.state_dict(), msg=f"{train.__name__}, {strategy}")
    torch.distributed.destroy_process_group()
