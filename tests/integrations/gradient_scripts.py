"""Scripts whose weights depend on the size of every gradient, since they use plain SGD.

Each is a function of a `Recipe`, a model, and a strategy. Without a strategy, it uses no geartrain.
"""

import time
from dataclasses import dataclass

import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

import geartrain as gt
from tests.script_nodes import is_extra_step
from tests.trainer.example_loops import INPUTS, TARGETS, Unattached, flat_weights, make_model

ROWS = 60
BATCH = 8  # so an epoch has seven whole batches and a half one
EPOCHS = 2
SECONDS_PER_SAMPLE = 0.004  # so that the nodes are about equally fast


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """`clip_by` is "norm" or "value". With `reads_accumulation`, the loss and the learning rate depend on that."""

    accumulation: int = 1
    clip_by: str = "norm"
    limit: float | None = None
    reads_accumulation: bool = False


class Regression(nn.Module):
    """It records how many samples it has trained, and its weights after each update."""

    def __init__(self):
        super().__init__()
        self.layers = make_model()
        self.num_samples = 0
        self.history = []
        self.batch_ends = []

    def forward(self, labels):
        self.work(labels)
        return {"loss": mse_loss(self.layers(INPUTS[labels]), TARGETS[labels])}

    def work(self, rows):
        if not is_extra_step():
            self.num_samples += len(rows)
            time.sleep(SECONDS_PER_SAMPLE * len(rows))

    def build_optimizer(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.5)
        optimizer.register_step_post_hook(lambda *_: is_extra_step() or self.history.append(flat_weights(self)))
        return optimizer


class SameGradients(Regression):
    """All shares of a batch have the same gradient."""

    def forward(self, labels):
        self.work(labels)
        return {"loss": mse_loss(self.layers(INPUTS), TARGETS)}


class SummedItems(Regression):
    """Like a language model, it lets the Trainer divide its loss by the labels of the whole step."""

    accepts_loss_kwargs = True

    def forward(self, labels, num_items_in_batch):
        return {"loss": super().forward(labels)["loss"] * len(labels) / num_items_in_batch}


class IgnoredItems(Regression):
    """Like BERT, it accepts the labels of the whole step, but returns a mean. So the Trainer adds up the means."""

    accepts_loss_kwargs = True

    def forward(self, labels, **options):
        return super().forward(labels)


class IgnoredTokens(IgnoredItems):
    """Its batches have different numbers of labels, which must not make them count differently."""

    def forward(self, labels, **options):
        return super().forward(labels[:, 0])

    @staticmethod
    def labels_of(row):
        return [row] + [0 if row % 24 < 8 else -100] * 3


class PartlySummedItems(SummedItems):
    """Like a mixture of experts, it adds a mean to a loss that is divided by those labels."""

    def forward(self, labels, num_items_in_batch):
        mean = self.layers(INPUTS[labels]).square().mean()
        return {"loss": super().forward(labels, num_items_in_batch)["loss"] + 0.5 * mean}


def own_loop(recipe, model, strategy=None, **shard_options):
    """It clips scaled gradients with a scaled limit, and divides even a short step by the full accumulation."""
    optimizer = model.build_optimizer()
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=3)
    clip = {"norm": nn.utils.clip_grad_norm_, "value": nn.utils.clip_grad_value_}[recipe.clip_by]
    attach = gt.attach if strategy else Unattached
    job = attach(model, optimizer, strategy=strategy, scaler=scaler, num_microbatches=recipe.accumulation)
    loader = job.shard(DataLoader(range(ROWS), BATCH), **shard_options)
    for _ in job.epochs(EPOCHS):
        for count, rows in enumerate(loader, 1):
            scaler.scale(model(rows)["loss"] / recipe.accumulation).backward()
            if count % recipe.accumulation == 0 or count == len(loader):
                if recipe.limit is not None:
                    clip(model.parameters(), recipe.limit * scaler.get_scale())
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
    job.finish()


def trainer(recipe, model, strategy=None):
    import transformers

    from geartrain.integrations.transformers import GeartrainTrainer

    args = transformers.TrainingArguments(
        output_dir="output",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        save_strategy="no",
        lr_scheduler_type="constant",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=recipe.accumulation,
        max_grad_norm=recipe.limit or 0,
    )
    rows = [{"labels": getattr(model, "labels_of", int)(row)} for row in range(ROWS)]
    options = {"model": model, "args": args, "train_dataset": rows, "optimizers": (model.build_optimizer(), None)}

    class Reading(transformers.Trainer):
        def compute_loss(self, *args, **options):
            count = self.args.gradient_accumulation_steps + self.current_gradient_accumulation_steps
            return super().compute_loss(*args, **options) / count

    class Slowing(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, optimizer, **options):
            optimizer.param_groups[0]["lr"] = 1 / args.gradient_accumulation_steps

    base = Reading if recipe.reads_accumulation else transformers.Trainer
    options["callbacks"] = [Slowing] if recipe.reads_accumulation else []
    if strategy:
        type("Shared", (GeartrainTrainer, base), {})(strategy=strategy, **options).train()
    else:
        base(**options).train()


def lightning(recipe, model, strategy=None):
    from lightning import LightningModule, Trainer

    from geartrain.integrations.lightning import GeartrainStrategy

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, rows):
            count = self.trainer.accumulate_grad_batches if recipe.reads_accumulation else 1
            return {"loss": self.model(rows)["loss"] / count}

        def on_train_batch_end(self, outputs, batch, batch_idx):
            if not is_extra_step():
                self.model.batch_ends.append(flat_weights(self.model) * bool(outputs["loss"] > 0))

        def configure_optimizers(self):
            optimizer = self.model.build_optimizer()
            if recipe.reads_accumulation:
                optimizer.param_groups[0]["lr"] = 1 / self.trainer.accumulate_grad_batches
            return optimizer

    Trainer(
        accelerator="cpu",
        strategy=GeartrainStrategy(strategy) if strategy else "auto",
        max_epochs=EPOCHS,
        accumulate_grad_batches=recipe.accumulation,
        gradient_clip_val=recipe.limit,
        gradient_clip_algorithm=recipe.clip_by,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(Module(), DataLoader(range(ROWS), BATCH))
