"""The hosts of `quorum_scenarios.py` that have a loop or a task of their own. Each starts from other weights."""

import time
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import geartrain as gt
from benchmarks.faults.quorum_worker import begin, build_model, log_step, loss

STEP_SECONDS = 0.05
inputs = torch.randn(4096, 6, generator=torch.Generator().manual_seed(0))
data = TensorDataset(inputs, inputs.flip(1))


def schedule(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 50 / (50 + step))


def plain(ctx, model, options):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    scheduler = schedule(optimizer)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0, growth_interval=3, enabled=ctx.num_workers == 1)
    generator = torch.Generator().manual_seed(ctx.quorum.seed + ctx.rank)
    batches = iter(DataLoader(data, batch_size=8, shuffle=True, generator=generator))
    with gt.attach(gt.strategies.parse(options["strategy"]), model, optimizer, ctx) as optimizer:
        job = gt.attached(optimizer)
        job.share(scheduler)
        while job.step < options["steps"]:
            optimizer.zero_grad()
            scaler.scale(loss(model, next(batches))).backward()
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            time.sleep(options.get("step_seconds", STEP_SECONDS))
            if ctx.rank == 0:
                log_step(job.step)
    return optimizer


def sharded(ctx, model, options):
    from torch.distributed.fsdp import fully_shard

    return plain(ctx, fully_shard(model, mesh=ctx.mesh(("shard", ctx.num_workers))), options)


def trainer(ctx, model, options):
    from transformers import TrainerCallback, TrainingArguments

    from geartrain.integrations.transformers import GeartrainTrainer

    class Regression(nn.Module):
        def __init__(self):
            super().__init__()
            self.model = model

        def forward(self, x, labels):
            return {"loss": loss(self.model, [x, labels])}

    class Log(TrainerCallback):
        def on_step_end(self, args, state, control, **options):
            time.sleep(STEP_SECONDS)
            log_step(state.global_step)

    args = TrainingArguments(
        options["out"], max_steps=options["steps"], lr_scheduler_type="inverse_sqrt", warmup_steps=2, use_cpu=True
    )
    rows = [{"x": x, "labels": labels} for x, labels in data]
    fitted = GeartrainTrainer(Regression(), args, train_dataset=rows, callbacks=[Log], strategy=options["strategy"])
    fitted.train()
    return fitted.optimizer


def lightning(ctx, model, options):
    from lightning.pytorch import LightningModule, Trainer

    from geartrain.integrations.lightning import GeartrainStrategy

    class Regression(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return loss(self.model, batch)

        def on_train_batch_end(self, *args):
            time.sleep(STEP_SECONDS)
            log_step(self.global_step)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.003)
            return [optimizer], [{"scheduler": schedule(optimizer), "interval": "step"}]

    fitted = Trainer(
        strategy=GeartrainStrategy(options["strategy"]),
        accelerator="cpu",
        max_epochs=1,
        limit_train_batches=options["steps"],
        default_root_dir=options["out"],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    fitted.fit(Regression(), DataLoader(data, batch_size=4, shuffle=True))
    return fitted.optimizers[0]


def token_data(size):
    """Return inputs, targets and a mask of the targets that count, of which larger data sets have fewer."""
    generator = torch.Generator().manual_seed(size)
    values = torch.randn(3, size, 6, generator=generator)
    return values[0], values[1], values[2] > size / 4 - 1.5


def token_model():
    model = nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 6))
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.3, generator=generator)
    return model


def token_loss(model, batch):
    errors = (model(batch[0]) - batch[1]).square()[batch[2]]
    return errors.sum() / max(len(errors), 1), len(errors)


def main(options):
    loop = options.pop("loop")
    if loop == "tokens":
        task = gt.Task(
            model=token_model,
            train_data=TensorDataset(*token_data(options["batch"])),
            loss=token_loss,
            optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
        )
        gt.train(task, **options)
        return
    ctx = gt.init(lighthouse=options["lighthouse"])
    torch.manual_seed(ctx.quorum.seed)
    model = build_model(16)
    torch.manual_seed(0)
    optimizer = globals()[loop](ctx, model, options)
    state = {name: getattr(value, "full_tensor", value.clone)() for name, value in model.state_dict().items()}
    if ctx.rank == 0:
        out = Path(options["out"])
        (out / "model").mkdir(parents=True)
        save_file(state, out / "model" / "model.safetensors")
        (out / "lr").write_text(str(optimizer.param_groups[0]["lr"]))


if __name__ == "__main__":
    try:
        main(begin())
    except gt.RunError as error:
        print(error, flush=True)
        raise
