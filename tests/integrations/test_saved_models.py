"""Checks on two processes that the Trainer and Lightning save the model that they evaluated, mid-period in DiLoCo."""

import importlib.util
import sys

import pytest
import torch

from tests.runtime.launch.forked_programs import run_forked_torchrun

pytestmark = [pytest.mark.multi, pytest.mark.timeout(300)]

STRATEGY = "diloco:period=50"
TOKENS = (torch.arange(8) + torch.arange(64).view(-1, 1)) % 32


def trainer_losses(folder):
    from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments, set_seed

    from geartrain.integrations.transformers import GeartrainTrainer

    set_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=8, n_embd=16, n_layer=1, n_head=2))
    schedule = {"max_steps": 4, "save_steps": 2, "eval_steps": 2, "eval_strategy": "steps"}
    args = TrainingArguments(
        folder, use_cpu=True, per_device_train_batch_size=2, learning_rate=0.05, load_best_model_at_end=True, **schedule
    )
    rows = [{"input_ids": row, "labels": row} for row in TOKENS]
    trainer = GeartrainTrainer(strategy=STRATEGY, model=model, args=args, train_dataset=rows, eval_dataset=rows)
    trainer.train()
    return trainer.state.best_metric, trainer.evaluate()["eval_loss"]


def lightning_losses(folder):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    from geartrain.integrations.lightning import GeartrainStrategy

    class Bigram(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.logits = torch.nn.Embedding(32, 32)

        def training_step(self, batch):
            return torch.nn.functional.cross_entropy(self.logits(batch[:, 0]), batch[:, 1])

        def validation_step(self, batch):
            self.log("loss", self.training_step(batch), sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), lr=0.1)

    best, data = ModelCheckpoint(folder, monitor="loss"), torch.utils.data.DataLoader(TOKENS, 8)
    options = {"accelerator": "cpu", "devices": 2, "max_epochs": 2, "logger": False}
    lightning.Trainer(strategy=GeartrainStrategy(STRATEGY), callbacks=[best], **options).fit(Bigram(), data, data)
    return best.best_model_score.item(), Bigram.load_from_checkpoint(best.best_model_path).training_step(TOKENS).item()


LIBRARIES = {"transformers": trainer_losses, "lightning": lightning_losses}


@pytest.mark.extended
@pytest.mark.parametrize("library", LIBRARIES)
def test_best_checkpoint_has_the_best_metric(library, tmp_path):
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed; the extra 'libraries' has it")
    done = run_forked_torchrun(__file__, [library, tmp_path], tmp_path, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr


def check_on_rank(library, folder):
    reported, of_saved_model = LIBRARIES[library](folder)
    assert reported == pytest.approx(of_saved_model, rel=1e-5), (reported, of_saved_model)


if __name__ == "__main__":
    check_on_rank(*sys.argv[1:])
