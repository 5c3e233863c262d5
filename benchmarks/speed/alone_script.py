"""A small training that prints its CPU seconds per step. Usage: alone_script.py loop|attached|trainer|lightning STEPS

The time is that of the whole process, with its threads, in its fastest epoch. Other programs slow some down.
"""

import sys
import time
from itertools import pairwise

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

BATCH = 32
EPOCHS = 5
kind, steps = sys.argv[1], int(sys.argv[2])
inputs = torch.randn(steps * BATCH, 32)
dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True))
layers = nn.Sequential(*[layer for _ in range(3) for layer in (nn.Linear(32, 32), nn.Tanh())], nn.Linear(32, 1))
epoch_ends = []


def train_in_loop() -> None:
    loader = DataLoader(dataset, BATCH, shuffle=True)
    optimizer = torch.optim.AdamW(layers.parameters())
    epochs = range(EPOCHS)
    if kind == "attached":
        import geartrain as gt

        job = gt.attach(layers, optimizer)
        loader = job.shard(loader)
        epochs = job.epochs(EPOCHS)
    for _ in epochs:
        for rows, targets in loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(layers(rows), targets).backward()
            optimizer.step()
        epoch_ends.append(time.process_time())
    if kind == "attached":
        job.finish()


def train_with_trainer() -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = layers

        def forward(self, rows, labels):
            return {"loss": nn.functional.mse_loss(self.layers(rows), labels)}

    class Clock(TrainerCallback):
        def on_epoch_end(self, *args, **options) -> None:
            epoch_ends.append(time.process_time())

    args = TrainingArguments(
        "output",
        use_cpu=True,
        per_device_train_batch_size=BATCH,
        num_train_epochs=EPOCHS,
        save_strategy="no",
        report_to=[],
    )
    samples = [{"rows": rows, "labels": labels} for rows, labels in dataset]
    Trainer(Model(), args, train_dataset=samples, callbacks=[Clock()]).train()


def train_with_lightning() -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = layers

        def training_step(self, batch, index):
            loss = nn.functional.mse_loss(self.layers(batch[0]), batch[1])
            self.log("loss", loss)
            return loss

        def on_train_epoch_end(self) -> None:
            epoch_ends.append(time.process_time())

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    trainer = lightning.Trainer(accelerator="cpu", max_epochs=EPOCHS, logger=False, enable_checkpointing=False)
    trainer.fit(Module(), DataLoader(dataset, BATCH, shuffle=True))


{"trainer": train_with_trainer, "lightning": train_with_lightning}.get(kind, train_in_loop)()
print(f"\nseconds per step: {min(end - start for start, end in pairwise(epoch_ends)) / steps}")
