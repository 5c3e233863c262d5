"""The Trainer resumes from the checkpoint before a damaged one, and ends with the model of a run without a break."""

import os
import shutil
from pathlib import Path

import pytest
import torch
from torch import nn

from geartrain.common.errors import ConfigurationError
from geartrain.integrations.unchanged.transformers import run_trainer

pytestmark = pytest.mark.extended


class Regression(nn.Linear):
    def forward(self, labels):
        return {"loss": super().forward(labels).square().mean()}


def train(*, seed=0, **options):
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(seed)
    args = transformers.TrainingArguments(
        output_dir="output",
        use_cpu=True,
        report_to=[],
        max_steps=7,
        save_steps=2,
        logging_steps=1,
        learning_rate=0.1,
        disable_tqdm=True,
    )
    rows = [{"labels": row} for row in torch.randn(64, 2)]
    trainer = transformers.Trainer(model=Regression(2, 2), args=args, train_dataset=rows)
    run_trainer(transformers.Trainer.train, trainer, **options)
    return trainer.model.weight


def truncate(name):
    path = Path("output", name)
    os.truncate(path, path.stat().st_size - 5)


@pytest.fixture
def expected(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GEARTRAIN_POOL", str(tmp_path))
    weight = train()
    monkeypatch.setenv("GEARTRAIN_POOL", str(tmp_path / "other"))  # only `run` notes checkpoints in its record
    return weight


@pytest.mark.parametrize("name", ["model.safetensors", "optimizer.pt", "trainer_state.json"])
@pytest.mark.parametrize("is_asked_by_script", [False, True])
def test_the_last_whole_checkpoint_is_used(name, is_asked_by_script, expected, monkeypatch, caplog):
    truncate(f"checkpoint-7/{name}")
    Path("output/checkpoint-6/trainer_state.json").unlink()
    if not is_asked_by_script:
        monkeypatch.setenv("GEARTRAIN_RESUME", "1")
    torch.testing.assert_close(train(resume_from_checkpoint=is_asked_by_script), expected)
    assert f"{name} is incomplete or damaged, so the training continues from checkpoint-4" in caplog.text


def test_a_checkpoint_that_the_script_names_is_not_replaced(expected):
    truncate("checkpoint-6/model.safetensors")
    with pytest.raises(ConfigurationError, match=r"(?s)6/model.safetensors is incomplete.*resume from .*checkpoint-4"):
        train(resume_from_checkpoint="output/checkpoint-6")


def test_the_checkpoints_of_another_experiment_are_not_used(expected):
    shutil.move("output/checkpoint-7", "last")
    train(seed=1)
    shutil.copytree("last", "output/checkpoint-7", dirs_exist_ok=True)
    truncate("checkpoint-7/model.safetensors")
    with pytest.raises(ConfigurationError, match="no earlier checkpoint that is whole"):
        train(resume_from_checkpoint=True)
