"""Checks on the launched processes that the Trainer and Lightning follow the plain rule of `ddp:delay=1`.

The argument is an output folder.
"""

import sys
from pathlib import Path

import lightning
import torch
import torch.distributed as dist
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

from geartrain.integrations.lightning import GeartrainStrategy
from geartrain.integrations.transformers import GeartrainTrainer
from tests.comm.gradients import plain_look_ahead as plain

INPUTS = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
MAX_NORM = 0.2


class Regression(lightning.LightningModule):
    """Both libraries can train it. It records the rows of its training batches."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 4))
        self.batches = []

    def forward(self, labels):
        if self.training:
            self.batches.append(labels)
        inputs = INPUTS[labels]
        return {"loss": nn.functional.mse_loss(self.layers(inputs), inputs.roll(1, 1).sin())}

    def training_step(self, rows, index):
        return self(rows)

    def validation_step(self, rows, index):
        self(rows)

    def build_optimizer(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.05)
        return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)

    def configure_optimizers(self):
        optimizer, scheduler = self.build_optimizer()
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def train_with_trainer(folder, checkpoint=None):
    model = Regression()
    args = transformers.TrainingArguments(
        output_dir=str(folder),
        use_cpu=True,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        num_train_epochs=2,
        max_grad_norm=MAX_NORM,
        eval_strategy="steps",
        eval_steps=5,
        save_steps=4,
        report_to=[],
        disable_tqdm=True,
    )
    rows = [{"labels": row} for row in range(len(INPUTS))]
    data = {"train_dataset": rows, "eval_dataset": rows[:4]}
    trainer = GeartrainTrainer(
        strategy="ddp:delay=1", model=model, args=args, optimizers=model.build_optimizer(), **data
    )
    trainer.train(resume_from_checkpoint=checkpoint)
    return model


def train_with_lightning(folder, checkpoint=None):
    model = Regression()
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=GeartrainStrategy("ddp:delay=1"),
        max_epochs=2,
        accumulate_grad_batches=2,
        gradient_clip_val=MAX_NORM,
        val_check_interval=8,
        callbacks=[ModelCheckpoint(folder, "{epoch}", save_top_k=-1, save_on_train_epoch_end=True)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, DataLoader(range(len(INPUTS)), 2), DataLoader(range(4), 2), ckpt_path=checkpoint)
    return model


def assert_follows_the_rule(trained, resumed, pauses):
    by_rank = [None, None]
    dist.all_gather_object(by_rank, trained.batches)
    steps = [[(0.5, torch.cat(batches[first : first + 2])) for batches in by_rank] for first in range(0, 24, 2)]
    model = Regression()
    optimizer, scheduler = model.build_optimizer()
    history = plain.train(
        model,
        [optimizer],
        [scheduler],
        steps,
        loss=lambda model, rows: model(rows)["loss"],
        clip=lambda model: nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM),
        pauses=pauses,
    )
    assert len(resumed.batches) < len(trained.batches)
    for result in (trained, resumed):
        torch.testing.assert_close([parameter.detach() for parameter in result.parameters()], history[-1])


def main():
    folder = Path(sys.argv[1])
    trained = train_with_trainer(folder / "trainer")
    resumed = train_with_trainer(folder / "trainer resumed", str(folder / "trainer" / "checkpoint-4"))
    assert_follows_the_rule(trained, resumed, pauses=[3, 4, 5, 7, 9])

    trained = train_with_lightning(folder / "lightning")
    resumed = train_with_lightning(folder / "lightning resumed", folder / "lightning" / "epoch=0.ckpt")
    assert_follows_the_rule(trained, resumed, pauses=[3, 5, 9])


if __name__ == "__main__":
    main()
