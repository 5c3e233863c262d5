"""A script that knows nothing of geartrain. It trains twice, and writes a file after each training.

    python unchanged_script.py LIBRARY

`CRASH_STEP` kills it in its first training. `rows` gets the step and the samples of each forward pass.
"""

import importlib
import json
import os
import signal
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader

torch.manual_seed(0)
INPUTS = torch.randn(48, 4)


def counts():
    """Return whether this pass reaches the model. Another node also runs some for its tests."""
    registry = sys.modules.get("geartrain.attach.registry")
    loops = registry.ATTACHED_LOOPS.loops_of_this_thread() if registry else []
    return not any(loop.shield.is_extra or loop.assigned_weight == 0 for loop in loops)


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))

    def forward(self, labels):
        if self.training and counts():
            with open("rows", "a") as file:
                print(json.dumps(labels.tolist()), file=file)
        return {"loss": (self.layers(INPUTS[labels]) - INPUTS[labels].sin()).square().mean()}


def on_step(step):
    if str(step) == os.environ.get("CRASH_STEP"):
        signal.raise_signal(signal.SIGKILL)


def with_trainer(model, epochs):
    import transformers

    class OwnTrainer(transformers.Trainer):
        def __init__(self, strategy, **options):
            super().__init__(**options)
            self.factor = strategy

        def compute_loss(self, model, inputs, **options):
            on_step(self.state.global_step)
            return self.factor * model(**inputs)["loss"]

    args = transformers.TrainingArguments(
        output_dir="output",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        learning_rate=0.02,
        num_train_epochs=epochs,
        per_device_train_batch_size=12,
        save_strategy="epoch",
    )
    OwnTrainer(2.0, model=model, args=args, train_dataset=[{"labels": row} for row in range(48)]).train()


def with_lightning(model, epochs):
    lightning = importlib.import_module(sys.argv[1])

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, rows, index):
            on_step(self.global_step)
            return self.model(rows)["loss"]

        def validation_step(self, rows, index):
            self.log("held_out", self.model(rows)["loss"])

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.02)

    trainer = lightning.Trainer(accelerator="cpu", max_epochs=epochs, enable_progress_bar=False, logger=False)
    module = Module()
    held_out = DataLoader(range(48), 24)
    trainer.validate(module, held_out, verbose=False)
    trainer.fit(module, DataLoader(range(48), 12, shuffle=True), held_out)
    trainer.validate(module, held_out, verbose=False)


def main():
    if sys.argv[1] != "transformers":
        importlib.import_module(sys.argv[1]).seed_everything(1)
    model = Regression()
    train = with_trainer if sys.argv[1] == "transformers" else with_lightning
    try:
        train(model, epochs=3)
    finally:
        torch.save(model.state_dict(), "first.pt")
    train(model, epochs=1)
    torch.save(model.state_dict(), "second.pt")


if __name__ == "__main__":
    main()
