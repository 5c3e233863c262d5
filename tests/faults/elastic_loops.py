"""The nodes of `elastic_scenarios.py` that have their own training loops."""

import time

import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import geartrain as gt
from benchmarks.faults.elastic_reference import (
    BATCH,
    INPUTS,
    TARGETS,
    build_model,
    build_optimizer,
    build_scheduler,
    load_batch,
    loss,
)

STEPS = 60
STEP_SECONDS = 0.2


def random_model(ctx):
    """Each node starts from other weights."""
    model = build_model()
    nn.init.normal_(model[0].weight, std=0.1, generator=torch.Generator().manual_seed(ctx.elastic.seed))
    return model


def save(ctx, model, optimizer, out):
    state = {name: getattr(value, "full_tensor", value.clone)() for name, value in model.state_dict().items()}
    state["learning rate"] = torch.tensor(optimizer.param_groups[0]["lr"])
    if ctx.rank == 0:
        (out / "model").mkdir(parents=True)
        save_file(state, out / "model" / "model.safetensors")


def plain(tracer, strategy, out, batch_seconds=2 * STEP_SECONDS):
    """Several workers shard the model."""
    from torch.distributed.fsdp import fully_shard

    ctx = gt.init()
    model = random_model(ctx)
    if ctx.num_workers > 1:
        fully_shard(model, mesh=ctx.mesh(("shard", ctx.num_workers)))
    optimizer = build_optimizer(model)
    scheduler = build_scheduler(optimizer)
    with gt.attach(model, optimizer, strategy=strategy, ctx=ctx, schedulers=[scheduler]) as job:
        for step in job.steps(STEPS, batch_size=BATCH):
            time.sleep(batch_seconds * tracer.share)
            optimizer.zero_grad()
            loss(model, [values[job.share] for values in load_batch(step)]).backward()
            optimizer.step()
            scheduler.step()
    save(ctx, model, optimizer, out)


def trainer(tracer, strategy, out):
    from transformers import TrainingArguments

    from geartrain.integrations.transformers import GeartrainTrainer

    class Regression(nn.Module):
        def __init__(self):
            super().__init__()
            self.model = random_model(ctx)

        def forward(self, x, labels):
            time.sleep(STEP_SECONDS)
            return {"loss": loss(self.model, [x, labels])}

    ctx = gt.init()
    model = Regression()
    args = TrainingArguments(str(out), max_steps=STEPS, lr_scheduler_type="inverse_sqrt", warmup_steps=2, use_cpu=True)
    rows = [{"x": x, "labels": labels} for x, labels in zip(INPUTS, TARGETS, strict=True)]
    fitted = GeartrainTrainer(model, args, train_dataset=rows, strategy=strategy)
    fitted.train()
    save(ctx, model, fitted.optimizer, out)


def lightning(tracer, strategy, out):
    from lightning.pytorch import LightningModule, Trainer

    from geartrain.integrations.lightning import GeartrainStrategy

    class Regression(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = random_model(ctx)

        def training_step(self, batch):
            time.sleep(STEP_SECONDS)
            return loss(self.model, batch)

        def configure_optimizers(self):
            optimizer = build_optimizer(self)
            return [optimizer], [{"scheduler": build_scheduler(optimizer), "interval": "step"}]

    ctx = gt.init()
    model = Regression()
    fitted = Trainer(
        strategy=GeartrainStrategy(strategy),
        accelerator="cpu",
        max_steps=STEPS,
        default_root_dir=out,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    fitted.fit(model, DataLoader(TensorDataset(INPUTS, TARGETS), batch_size=BATCH, shuffle=True))
    save(ctx, model, fitted.optimizers[0], out)
