"""Runs a script that evaluates, logs, saves and stops early, once without geartrain and once as an elastic job.

    python -m tests.integrations.restarted_job SCRIPT INVITE FOLDER

Both runs are killed at `KILL_STEP`, and resume from the checkpoint of `RESUME_STEP`. Two nodes join the job late, with
other settings. One of them gets Ctrl-C. A loop cannot repeat a step, so that happens in the steps that the kill undoes.
Each launch is a fork of this process, which imports the library once.
"""

import importlib
import json
import multiprocessing
import os
import signal
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, DistributedSampler

import geartrain as gt
from tests.script_nodes import is_extra_step, is_filler
from tests.trainer.example_loops import INPUTS, TARGETS, Unattached, make_model

ROWS = 60
BATCH = 12  # five steps per epoch
EPOCHS = 12
JOIN_STEP = 2
RESUME_STEP = 10
INTERRUPT_STEP = 12
KILL_STEP = 13


@dataclass
class Launch:
    name: str
    resumes: bool
    invite: str | None = None

    @property
    def is_helper(self):
        return self.name in ("interrupted", "lasting")

    def on_batch(self, step, rows):
        if is_extra_step():
            return
        if not is_filler():
            with open(f"../{self.name}.rows", "a") as file:
                print(json.dumps([step, self.resumes, rows.tolist()]), file=file)
        time.sleep(0.004 * len(rows))
        if self.name == "interrupted" and step >= INTERRUPT_STEP:
            signal.raise_signal(signal.SIGINT)
        if self.is_helper:
            return
        if step == KILL_STEP and not self.resumes:
            signal.raise_signal(signal.SIGKILL)
        if self.invite and step == (RESUME_STEP if self.resumes else JOIN_STEP):
            Path("../may-join").touch()
            node = gt.init().elastic
            while len(node.record.members) + len(node.waiting_nodes()) < (2 if self.resumes else 3):
                time.sleep(0.02)


def held_out_targets(rows):
    """The model passes these on its way, so the held-out loss falls and then rises."""
    return 0.4 * TARGETS[rows]


def training_loader(batch_size):
    return DataLoader(range(ROWS), batch_size, sampler=DistributedSampler(range(ROWS), num_replicas=1, rank=0))


def transformers_script(launch):
    import transformers

    from geartrain.integrations.transformers import GeartrainTrainer

    class Regression(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = make_model()

        def forward(self, input_ids, labels):
            if self.training:
                launch.on_batch(trainer.state.global_step, input_ids[:, 0])
            return {"loss": mse_loss(self.layers(INPUTS[input_ids[:, 0]]), labels)}

        def num_parameters(self, exclude_embeddings):
            return 76

    args = transformers.TrainingArguments(
        output_dir="output",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        optim="sgd",
        learning_rate=0.5 if launch.is_helper else 0.15,
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs={"patience": 0, "factor": 0.5},
        num_train_epochs=1 if launch.is_helper else EPOCHS,
        per_device_train_batch_size=3 if launch.is_helper else BATCH // 2,
        gradient_accumulation_steps=2,
        logging_steps=2,
        include_num_input_tokens_seen="all",
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=2,
        load_best_model_at_end=True,
    )
    options = {
        "model": Regression(),
        "args": args,
        "train_dataset": [{"input_ids": torch.tensor([row]), "labels": TARGETS[row]} for row in range(ROWS)],
        "eval_dataset": [{"input_ids": torch.tensor([row]), "labels": held_out_targets(row)} for row in range(ROWS)],
        "callbacks": [transformers.EarlyStoppingCallback(3)],
    }
    trainer = GeartrainTrainer(strategy="ddp", **options) if launch.invite else transformers.Trainer(**options)
    result = trainer.train(resume_from_checkpoint=launch.resumes)
    trainer.save_model()
    trainer.save_metrics("train", result.metrics)
    trainer.save_state()
    return trainer.model


def lightning_script(launch):
    import lightning
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
    from lightning.pytorch.loggers import CSVLogger
    from torchmetrics import MeanMetric

    from geartrain.integrations.lightning import GeartrainStrategy

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = make_model()
            self.mean_loss = MeanMetric()

        def training_step(self, rows, index):
            launch.on_batch(self.global_step, rows)
            loss = mse_loss(self.layers(INPUTS[rows]), TARGETS[rows])
            self.log("loss", loss, on_step=True, on_epoch=True)
            self.mean_loss(loss)
            self.log("mean_loss", self.mean_loss, on_step=True, on_epoch=True)
            self.log("samples", float(len(rows)), on_step=False, on_epoch=True, reduce_fx="sum")
            return loss

        def validation_step(self, rows, index):
            assert not launch.is_helper
            self.log("held_out", mse_loss(self.layers(INPUTS[rows]), held_out_targets(rows)))

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.15)
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.5)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "held_out"}}

    model = Regression()
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=GeartrainStrategy("ddp") if launch.invite else "auto",
        max_epochs=1 if launch.is_helper else EPOCHS,
        logger=CSVLogger("output"),
        log_every_n_steps=2,
        callbacks=[ModelCheckpoint("output", monitor="held_out", save_last=True), EarlyStopping("held_out")],
        enable_model_summary=False,
        enable_progress_bar=False,
    )
    loader = training_loader(3 if launch.is_helper else BATCH)
    trainer.fit(model, loader, DataLoader(range(ROWS), 30), ckpt_path="output/last.ckpt" if launch.resumes else None)
    trainer.save_checkpoint("output/final.ckpt")
    return model


def accelerate_script(launch):
    import accelerate

    accelerator = accelerate.Accelerator(cpu=True)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.15)
    loader = training_loader(BATCH // 2 if launch.is_helper else BATCH)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    history = []
    if Path("output/history.json").exists():
        history = json.loads(Path("output/history.json").read_text())
        accelerator.load_state("output/last")

    job = gt.attach(model, optimizer, strategy="ddp") if launch.invite else Unattached()
    loader = job.shard(loader)
    for epoch in job.epochs(len(history), 1 if launch.is_helper else EPOCHS):
        loader.set_epoch(epoch)
        losses = []
        for index, rows in enumerate(loader):
            launch.on_batch(job.step if launch.invite else epoch * len(loader) + index, rows)
            loss = mse_loss(model(INPUTS[rows]), TARGETS[rows])
            optimizer.zero_grad()
            accelerator.backward(loss)
            optimizer.step()
            losses.append(job.mean(loss.item(), weight=len(rows)))
        if job.is_main:
            held_out = mse_loss(model(INPUTS[:ROWS]), held_out_targets(slice(ROWS))).item()
            history.append({"losses": losses, "held_out": held_out})
            accelerator.save_state("output/last")
            Path("output/history.json").write_text(json.dumps(history))
            if len(history) > 3 and held_out > history[-3]["held_out"]:
                break
    job.finish()
    return model


SCRIPTS = {"transformers": transformers_script, "lightning": lightning_script, "accelerate": accelerate_script}
PRELOADED = {
    "transformers": "geartrain.integrations.transformers",
    "lightning": "geartrain.integrations.lightning",
    "accelerate": "accelerate",
}


def run_launch(script, launch):
    os.makedirs(launch.name, exist_ok=True)
    os.chdir(launch.name)
    if launch.invite:
        os.environ.update(GEARTRAIN_JOIN=launch.invite, GEARTRAIN_MAIN="0" if launch.is_helper else "1")
    while launch.is_helper and not Path("../may-join").exists():
        time.sleep(0.02)
    with suppress(KeyboardInterrupt):
        model = script(launch)
        torch.save(model.state_dict(), f"../{launch.name}.pt")


def main(name, invite, folder):
    for module in (PRELOADED[name], "torch._dynamo", "geartrain.elastic.node"):
        importlib.import_module(module)
    torch.set_num_threads(1)
    os.chdir(folder)
    context = multiprocessing.get_context("fork")

    def start(launch):
        process = context.Process(target=run_launch, args=(SCRIPTS[name], launch), daemon=True)
        process.start()
        return process

    def expect(process, exit_code):
        process.join(90)
        assert process.exitcode == exit_code, process

    expect(start(Launch("plain", resumes=False)), -signal.SIGKILL)
    expect(start(Launch("plain", resumes=True)), 0)
    # They have no checkpoint, although their command says to resume.
    _, lasting = [start(Launch(helper, resumes=True, invite=invite)) for helper in ("interrupted", "lasting")]
    expect(start(Launch("main", resumes=False, invite=invite)), -signal.SIGKILL)
    Path("lasting.rows").rename("lasting-before.rows")
    expect(start(Launch("main", resumes=True, invite=invite)), 0)
    expect(lasting, 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
