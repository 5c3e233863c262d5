"""A resumed script stops at the same step, and has the same best checkpoint, as one that was not interrupted."""

from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from geartrain.integrations.unchanged.lightning import fit_with_lightning
from geartrain.integrations.unchanged.transformers import run_trainer

pytestmark = pytest.mark.extended

SCORES = [3.0, 1.0, 2.0, 2.5, 2.6, 2.7, 2.8, 2.9]


@pytest.fixture(autouse=True)
def own_folders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GEARTRAIN_POOL", str(tmp_path))


def test_the_trainer_keeps_its_count_of_evaluations_without_an_improvement(monkeypatch):
    transformers = pytest.importorskip("transformers")

    class Model(nn.Linear):
        def forward(self, labels):
            return {"loss": super().forward(labels).square().mean()}

    def make_trainer(max_steps):
        rows = [{"labels": torch.ones(1)}]
        args = transformers.TrainingArguments(
            output_dir="output",
            use_cpu=True,
            report_to=[],
            max_steps=max_steps,
            eval_strategy="epoch",
            save_strategy="epoch",
            metric_for_best_model="score",
            greater_is_better=False,
        )
        trainer = transformers.Trainer(
            model=Model(1, 1),
            args=args,
            train_dataset=rows,
            eval_dataset=rows,
            callbacks=[transformers.EarlyStoppingCallback(early_stopping_patience=4)],
        )
        trainer.compute_metrics = lambda _: {"score": SCORES[trainer.state.global_step - 1]}
        return trainer

    make_trainer(max_steps=4).train()
    monkeypatch.setenv("GEARTRAIN_RESUME", "1")
    resumed = make_trainer(max_steps=8)
    run_trainer(transformers.Trainer.train, resumed)
    assert resumed.state.global_step == 6
    assert Path(resumed.state.best_model_checkpoint).name == "checkpoint-2"

    stopped = make_trainer(max_steps=8)
    run_trainer(transformers.Trainer.train, stopped)
    assert stopped.state.global_step == 6


@pytest.mark.filterwarnings("ignore")
def test_lightning_keeps_the_best_checkpoint_of_an_earlier_version(monkeypatch):
    lightning = pytest.importorskip("lightning.pytorch")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(1, 1)

        def training_step(self, batch, index):
            self.log("score", SCORES[self.current_epoch])
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def make_trainer(max_epochs, *callbacks):
        return lightning.Trainer(
            accelerator="cpu",
            max_epochs=max_epochs,
            logger=lightning.loggers.CSVLogger("logs"),
            callbacks=[lightning.callbacks.ModelCheckpoint(monitor="score"), *callbacks],
            enable_progress_bar=False,
        )

    loader = DataLoader(torch.ones(1, 1))
    first = make_trainer(max_epochs=3)
    first.fit(Module(), loader)
    best_path = first.checkpoint_callback.best_model_path
    monkeypatch.setenv("GEARTRAIN_RESUME", best_path)
    resumed = make_trainer(max_epochs=5)
    fit_with_lightning(lightning.Trainer.fit, resumed, Module(), loader)
    assert resumed.global_step == 5
    assert resumed.checkpoint_callback.best_model_score == 1.0
    assert resumed.checkpoint_callback.best_model_path == best_path
    assert Path(best_path).exists()

    early = make_trainer(8, lightning.callbacks.EarlyStopping("score", patience=2))
    early.fit(Module(), loader)
    early.save_checkpoint("stopped.ckpt")
    monkeypatch.setenv("GEARTRAIN_RESUME", "stopped.ckpt")
    stopped = make_trainer(8, lightning.callbacks.EarlyStopping("score", patience=2))
    fit_with_lightning(lightning.Trainer.fit, stopped, Module(), loader)
    assert stopped.global_step == early.global_step == 4


@pytest.mark.parametrize("has_left", [False, True])
def test_an_interrupted_epoch_is_saved_but_not_evaluated(has_left):
    transformers = pytest.importorskip("transformers")
    from geartrain.integrations.transformers import GeartrainTrainer

    args = transformers.TrainingArguments(output_dir="output", use_cpu=True, report_to=[])
    trainer = GeartrainTrainer(model=nn.Linear(1, 1), args=args)
    trainer._loop.job = mock.Mock(**{"ctx.elastic.has_left": has_left})
    trainer.control = transformers.TrainerControl(should_evaluate=True, should_save=True)
    with mock.patch.object(transformers.Trainer, "_maybe_log_save_evaluate"):
        trainer._maybe_log_save_evaluate()
    assert (trainer.control.should_evaluate, trainer.control.should_save) == (not has_left, True)
