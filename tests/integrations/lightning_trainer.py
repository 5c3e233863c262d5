"""Trains with Lightning on the launched processes and prints one JSON line per case.

The arguments are an output folder and cases such as "torch-ddp" or "ddp accumulate=4". With "resume=1", training
stops after one epoch and resumes from its checkpoint.
"""

import json
import os
import sys
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from geartrain.integrations.lightning import GeartrainStrategy


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Linear(16, 2))
        self.losses = []

    def training_step(self, batch, position):
        loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        self.log("loss", loss, sync_dist=True, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch, position):
        self.log("val_loss", nn.functional.cross_entropy(self.net(batch[0]), batch[1]), sync_dist=True)

    def on_train_epoch_end(self):
        self.losses += [self.trainer.callback_metrics[name].item() for name in ("loss", "val_loss")]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)]


def fit(strategy, folder, *, epochs=3, accumulate=1, checkpoint=None, precision="32-true"):
    lightning.seed_everything(0, verbose=False)
    x = torch.randn(90, 8)
    rows = TensorDataset(x, (x.sum(1) > 0).long())
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ.get("WORLD_SIZE", 1)),
        strategy="ddp" if strategy == "torch-ddp" else GeartrainStrategy(strategy),
        max_epochs=epochs,
        accumulate_grad_batches=accumulate,
        gradient_clip_val=1.0,
        precision=precision,
        callbacks=[ModelCheckpoint(folder, filename="{epoch}", save_top_k=-1, enable_version_counter=False)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = Classifier()
    trainer.fit(module, DataLoader(rows, 8, shuffle=True), DataLoader(rows, 16), ckpt_path=checkpoint)
    return module


def main():
    folder = Path(sys.argv[1])
    for number, case in enumerate(sys.argv[2:]):
        strategy, *rest = case.split()
        options = {name: int(value) for name, value in (word.split("=") for word in rest)}
        here, checkpoint, before = folder / str(number), None, []
        if options.pop("resume", False):
            before = fit(strategy, here, epochs=1, **options).losses
            checkpoint = here / "epoch=0.ckpt"
        module = fit(strategy, here, checkpoint=checkpoint, **options)
        weights = [parameter.double().sum().item() for parameter in module.parameters()]
        report = {"case": case, "rank": module.global_rank, "losses": before + module.losses, "weights": weights}
        sys.stdout.write(json.dumps(report) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
