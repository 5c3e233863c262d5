"""One model and batch, trained in the way that the argument names."""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader

BATCH = 8


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        blocks = [nn.Sequential(nn.Linear(512, 512), nn.GELU()) for _ in range(4)]
        self.layers = nn.Sequential(nn.Embedding(100, 512), *blocks)

    def forward(self, input_ids):
        return {"loss": self.layers(input_ids).square().mean()}


model = Model()
optimizer = torch.optim.AdamW(model.parameters())
rows = [{"input_ids": row} for row in torch.randint(100, (4 * BATCH, 40_000))]


def compute_gradients(batch):
    optimizer.zero_grad()
    model(batch["input_ids"].cuda())["loss"].backward()


def loop():
    model.cuda()
    for batch in DataLoader(rows, BATCH):
        compute_gradients(batch)
        optimizer.step()


def closure():
    model.cuda()
    for batch in DataLoader(rows, BATCH):
        optimizer.step(lambda batch=batch: compute_gradients(batch))


def lightning():
    from lightning import LightningModule, Trainer

    class Module(LightningModule):
        def training_step(self, batch, index):
            return self.model(**batch)

        def configure_optimizers(self):
            return optimizer

    module = Module()
    module.model = model
    Trainer(devices=1, max_epochs=1, logger=False).fit(module, DataLoader(rows, BATCH))


def transformers():
    from transformers import Trainer, TrainingArguments

    args = TrainingArguments("out", per_device_train_batch_size=BATCH, num_train_epochs=1, report_to=[])
    Trainer(model.cuda(), args, train_dataset=rows, optimizers=(optimizer, None)).train()


def accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator()
    prepared_model, prepared_optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(rows, BATCH))
    for batch in loader:
        accelerator.backward(prepared_model(**batch)["loss"])
        prepared_optimizer.step()
        prepared_optimizer.zero_grad()


globals()[sys.argv[1]]()
