"""One training in each kind of loop, on a fake GPU whose matrix products take time. For tests and a benchmark.

Each function trains as a node of an elastic job, or with `strategy=None` alone and without geartrain. It calls
`on_forward` with the number of samples of each forward pass.
"""

import tempfile

import lightning
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.integrations.lightning import GeartrainStrategy
from geartrain.integrations.transformers import GeartrainTrainer
from tests.fake_cuda import kernels

BATCH = 32
WIDTH = 16
FLOP_PER_SAMPLE = 5 * 2 * WIDTH * WIDTH  # two products forward, and three backward


def set_speed(seconds_per_batch):
    kernels.flop_per_second = BATCH * FLOP_PER_SAMPLE / seconds_per_batch


class Regression(nn.Module):
    def __init__(self, on_forward, width=WIDTH):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(WIDTH, width), nn.Tanh(), nn.Linear(width, WIDTH))
        self.on_forward = on_forward

    def forward(self, inputs):
        if inputs.is_cuda and self.training:
            self.on_forward(len(inputs))
        return {"loss": (self.layers(inputs) - inputs).square().mean()}


def make_rows(steps):
    samples = torch.randn(steps * BATCH, WIDTH, generator=torch.Generator().manual_seed(0))
    return [{"inputs": sample} for sample in samples]


def make_optimizer(model):
    return torch.optim.AdamW(model.parameters(), lr=1e-3)


def own_loop(strategy, steps, on_forward, width=WIDTH):
    model = Regression(on_forward, width).cuda()
    optimizer = make_optimizer(model)
    loader = DataLoader(make_rows(steps), BATCH)
    job = gt.attach(model, optimizer, strategy=strategy, checkpoint_every=0) if strategy else None
    for batch in job.shard(loader) if job else loader:
        optimizer.zero_grad()
        loss = model(batch["inputs"].pin_memory().to("cuda", non_blocking=True))["loss"]
        if job:
            job.observe(loss)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    if job:
        job.finish()


def task_loop(strategy, steps, on_forward, width=WIDTH, *, reads_more=False, **options):
    """With `reads_more`, the host has to know of an overflow, of damaged statistics and of the number of items."""

    def build_model():
        model = Regression(on_forward, width)
        if reads_more:
            model.layers.append(nn.BatchNorm1d(WIDTH))
        return model

    def loss(model, batch):
        mean = model(**batch)["loss"]
        return (mean, (batch["inputs"] != 0).sum()) if reads_more else mean

    task = gt.Task(
        model=build_model,
        train_data=make_rows(steps),
        loss=loss,
        optimizer=make_optimizer,
        max_grad_norm=1.0,
        autocast=torch.float16 if reads_more else None,
        coupled_loss=False,
    )
    with tempfile.TemporaryDirectory() as out:
        gt.train(task, strategy=strategy, steps=steps, batch=BATCH, out=out, progress=False, **options)


def trainer_loop(strategy, steps, on_forward):
    with tempfile.TemporaryDirectory() as out:
        arguments = transformers.TrainingArguments(
            output_dir=out,
            report_to=[],
            disable_tqdm=True,
            save_strategy="no",
            max_steps=steps,
            per_device_train_batch_size=BATCH,
            dataloader_pin_memory=False,
        )
        options = {"model": Regression(on_forward), "args": arguments, "train_dataset": make_rows(steps)}
        trainer = GeartrainTrainer(strategy=strategy, **options) if strategy else transformers.Trainer(**options)
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()


class RegressionModule(lightning.LightningModule):
    def __init__(self, on_forward):
        super().__init__()
        self.model = Regression(on_forward)

    def training_step(self, batch, index):
        return self.model(**batch)["loss"]

    def configure_optimizers(self):
        return make_optimizer(self)


def lightning_loop(strategy, steps, on_forward):
    trainer = lightning.Trainer(
        accelerator="cuda",
        devices=1,
        strategy=GeartrainStrategy(strategy) if strategy else "auto",
        max_epochs=1,
        enable_checkpointing=False,
        enable_model_summary=False,
        enable_progress_bar=False,
        logger=False,
    )
    trainer.fit(RegressionModule(on_forward), DataLoader(make_rows(steps), BATCH))


LOOPS = {"attach": own_loop, "train": task_loop, "Trainer": trainer_loop, "Lightning": lightning_loop}
