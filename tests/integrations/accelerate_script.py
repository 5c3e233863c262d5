"""An Accelerate script that knows nothing of geartrain, in the style of diffusers' examples.

    python accelerate_script.py [OPTION=VALUE ...]

It writes `result.pt`, with the weights, their moving average and what it has logged. `rows` gets each pass's rows.
"""

import math
import os
import random
import signal
import sys
from pathlib import Path

import numpy as np
import torch
from accelerate import Accelerator
from accelerate.tracking import GeneralTracker
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

OPTIONS = {"batch": 1, "accumulation": 4, "steps": 16, "rows": 26, "style": "", "resume": 0, "crash": 0, "workers": 0}


class Notes(GeneralTracker):
    name = "notes"
    requires_logging_directory = False
    tracker = None

    def __init__(self):
        super().__init__()
        self.entries = []

    def start(self):
        pass

    def store_init_configuration(self, values):
        pass

    def log(self, values, step=None):
        self.entries.append({"step": step, **{name: float(value) for name, value in values.items()}})


class Shuffler:
    """It keeps its list or its count, or else only draws from a global generator."""

    def __init__(self, rows, style):
        self.indices = list(range(rows))
        self.num_passes = 0
        self.style = style

    def __len__(self):
        return len(self.indices)

    def __iter__(self):
        self.num_passes += 1
        if "counts" in self.style:
            return iter(random.Random(self.num_passes).sample(self.indices, len(self.indices)))
        if "batch by batch" in self.style:
            return (random.choice(self.indices) for _ in self.indices)
        indices = self.indices if "in place" in self.style else list(self.indices)
        (np.random if "NumPy" in self.style else random).shuffle(indices)
        return iter(indices)


class Stream(Shuffler, IterableDataset):
    pass


class Pairs(Shuffler):
    def __len__(self):
        return len(self.indices) // 2

    def __iter__(self):
        rows = super().__iter__()
        return map(list, zip(rows, rows, strict=True))


def note_rows(rows):
    """Another node also runs some passes for its tests."""
    registry = sys.modules.get("geartrain.attach.registry")
    loops = registry.ATTACHED_LOOPS.loops_of_this_thread() if registry else []
    if not any(loop.shield.is_void or loop.assigned_weight == 0 for loop in loops):
        with open("rows", "a") as file:
            print(*rows.tolist(), file=file)
        return True
    return False


def evaluate(accelerator, model, loader, inputs):
    model.eval()
    errors = []
    for rows in loader:
        with torch.no_grad():
            errors.append(accelerator.gather_for_metrics((model(inputs[rows]) - inputs[rows].sin()).abs().mean(1)))
    model.train()
    return torch.cat(errors)


def main(batch, accumulation, steps, rows, style, resume, crash, workers):
    torch.manual_seed(0)
    random.seed(0)
    np.random.seed(0)
    inputs = torch.randn(rows, 4)
    notes = Notes()
    is_manual = style == "manual"
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=1 if is_manual else accumulation, log_with=notes)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 40)
    loader = DataLoader(
        range(rows), batch, shuffle="capped" not in style, num_workers=workers, persistent_workers=workers > 0
    )
    if "sampler" in style:
        loader = DataLoader(range(rows), batch, sampler=Shuffler(rows, style))
    elif "pairs" in style:
        loader = DataLoader(range(rows), batch_sampler=Pairs(rows, style))
    elif "stream" in style:
        loader = DataLoader(Stream(rows, style), batch)
    tests = DataLoader(range(7), batch_size=3)
    model, optimizer, tests, loader, scheduler = accelerator.prepare(model, optimizer, tests, loader, scheduler)
    decay = torch.optim.lr_scheduler.ExponentialLR(optimizer.optimizer, 0.5) if style == "epochs" else None
    average = [parameter.detach().clone() for parameter in model.parameters()]
    if accelerator.is_main_process:
        accelerator.init_trackers("script")
        Path("is-main").touch()

    steps_per_epoch = math.ceil(len(loader) / accumulation)
    global_step = resume
    if resume:
        accelerator.load_state(f"checkpoint-{resume}")
    first_epoch, skipped = divmod(global_step, steps_per_epoch)
    accelerator.log({"error": evaluate(accelerator, model, tests, inputs).mean()}, step=global_step)
    next(iter(loader))
    printed = []
    running_loss = 0.0

    for epoch in range(first_epoch, math.ceil(steps / steps_per_epoch)):
        train_loss = train_penalty = 0.0
        epoch_loss = 0
        epoch_weight = epoch / 2
        active = accelerator.skip_first_batches(loader, skipped * accumulation) if skipped else loader
        skipped = 0
        for index, samples in enumerate(active):
            if style == "capped before" and index == 40:
                break
            with accelerator.accumulate(model):
                if note_rows(samples) and os.environ.get("LAST_STEP") == str(global_step):
                    signal.raise_signal(signal.SIGKILL)
                output = model(inputs[samples])
                penalty = output.square().mean()
                weight = epoch_weight if style == "epochs" else global_step / steps
                loss = (output - inputs[samples].sin()).square().mean() + 0.1 * weight * penalty
                train_loss += accelerator.gather(loss.repeat(batch)).mean().item() / accumulation
                accelerator.backward(loss / accumulation if is_manual else loss)
                train_penalty += penalty.item()
                epoch_loss += loss.detach()
                running_loss += loss.item()
                if is_manual and (index + 1) % accumulation:
                    continue
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                if decay is None:
                    scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients or style == "averages":
                for mean, parameter in zip(average, model.parameters(), strict=True):
                    mean.lerp_(parameter.detach(), 0.3)
            if accelerator.sync_gradients:
                global_step += 1
                values = {"loss": train_loss, "penalty": train_penalty, "lr": optimizer.param_groups[0]["lr"]}
                accelerator.log(values, step=global_step)
                train_loss = train_penalty = 0.0
                if global_step % 3 == 0:
                    accelerator.save_state(f"checkpoint-{global_step}")
                if global_step == crash:
                    signal.raise_signal(signal.SIGTERM)
            if global_step >= steps or (style == "capped" and index == 39):
                break
        printed.append([epoch_loss.item() / len(loader), epoch_loss.item() / (index + 1), running_loss])
        if decay is not None:
            decay.step()
        # Only the main node evaluates, so only its sampler would count that pass.
        evaluated = [tests] if "in place" in style or "counts" in style else [tests, loader]
        errors = torch.cat([evaluate(accelerator, model, each, inputs) for each in evaluated])
        accelerator.log({"error": errors.sum(), "epoch loss": epoch_loss.item() / len(loader)}, step=global_step)

    accelerator.wait_for_everyone()
    if accelerator.is_main_process:
        weights = [parameter.detach() for parameter in model.parameters()]
        torch.save({"weights": weights, "average": average, "logs": notes.entries, "printed": printed}, "result.pt")
    if style:
        accelerator.end_training()


if __name__ == "__main__":
    given = dict(word.split("=") for word in sys.argv[1:])
    main(**{name: type(default)(given.get(name, default)) for name, default in OPTIONS.items()})
