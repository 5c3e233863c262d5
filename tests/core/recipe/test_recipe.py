"""The recipe fingerprint names what changes the training, and ignores what belongs to a node."""

import math
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW
from torch.optim import lr_scheduler as schedulers
from torch.utils.data import Dataset, IterableDataset, TensorDataset

import geartrain as gt
from geartrain.common.job_record import JobSpec
from geartrain.core.recipe.description import describe_loop, describe_task, find_changes, undo_changes
from geartrain.elastic.checks import spec_differences

INPUTS = torch.randn(200, 8, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :4].argmax(1)
STEPS = 2000


def make_model(width=16, activation=nn.GELU, base_scale=1.0, dtype=torch.float32):
    model = nn.Sequential(nn.Linear(8, width), activation(), nn.Linear(width, 4))
    model[0].requires_grad_(False).weight.mul_(base_scale)
    return model.to(dtype)


def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0].to(model[0].weight.dtype)), batch[1])


def schedule(function):
    return lambda optimizer: schedulers.LambdaLR(optimizer, function)


def recipe_of(seed=0, **changes):
    arguments = {
        "model": make_model,
        "train_data": TensorDataset(INPUTS, LABELS),
        "loss": loss,
        "optimizer": lambda model: AdamW(model.parameters(), lr=0.01),
        "lr_scheduler": schedule(lambda step: 1.0),
    }
    return describe_task(gt.Task(**arguments | changes), seed=seed, steps=STEPS)


def differing_names(own, other):
    job = JobSpec.model_validate_json(JobSpec(strategy="ddp", recipe=other).encode())
    return [line.partition(":")[0] for line in spec_differences(JobSpec(strategy="ddp", recipe=own), job)]


class Files(Dataset):
    def __init__(self, folder="/data", noise_probability=0.0, labels=LABELS):
        self.folder = folder
        self.noise_probability = noise_probability
        self.labels = labels
        self.generator = np.random.default_rng()

    def __len__(self):
        return len(INPUTS)

    def __getitem__(self, index):
        noise = self.generator.normal() if self.generator.random() < self.noise_probability else 0.0
        return INPUTS[index] + noise, self.labels[index], f"{self.folder}/{index}.png"


class Stream(IterableDataset):
    def __init__(self, **options):
        self.files = Files(**options)

    def __iter__(self):
        return (self.files[index] for index in range(len(self.files)))


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"model": partial(make_model, width=17)}, "model's 0.weight"),
        ({"model": partial(make_model, activation=nn.ReLU)}, "model's layer types"),
        ({"model": partial(make_model, base_scale=1.001)}, "checksum of the frozen 0.weight"),
        ({"loss": lambda model, batch: 2 * loss(model, batch)}, "loss of the first samples"),
        ({"optimizer": lambda model: SGD(model.parameters(), lr=0.01)}, "optimizer"),
        ({"optimizer": lambda model: AdamW(model.parameters(), lr=0.011)}, "optimizer's lr"),
        ({"optimizer": lambda model: AdamW(model.parameters(), 0.01, weight_decay=0)}, "optimizer's weight_decay"),
        ({"lr_scheduler": None}, "lr_scheduler"),
        ({"lr_scheduler": schedule(lambda step: step < STEPS - 1)}, "lr_scheduler's mean factor in steps 1000 to 1999"),
        ({"max_grad_norm": 1.0}, "max_grad_norm"),
        ({"train_data": TensorDataset(INPUTS[1:], LABELS[1:])}, "length of train_data"),
        ({"train_data": TensorDataset(INPUTS.flip(1), LABELS)}, "checksum of train_data, field 0"),
        ({"train_data": TensorDataset(INPUTS, 3 - LABELS)}, "checksum of train_data, field 1"),
    ],
)
def test_a_difference_is_named(changes, named):
    assert named in differing_names(recipe_of(**changes), recipe_of())


@pytest.mark.parametrize(
    "changes",
    [
        {"autocast": torch.bfloat16},
        {"model": partial(make_model, dtype=torch.bfloat16)},
        {"model": partial(make_model, dtype=torch.float64)},
        {"train_data": TensorDataset(INPUTS.bfloat16(), LABELS)},
        {"optimizer": lambda model: AdamW(model.parameters(), lr=0.01, fused=True)},
        {"lr_scheduler": schedule(lambda step: math.cos(0))},
        {"name": "other", "loader_workers": 2, "eval_batch_size": 7},
    ],
)
def test_what_belongs_to_a_node_is_ignored(changes):
    assert differing_names(recipe_of(**changes), recipe_of()) == []


def test_initial_weights_may_differ_because_the_job_sends_them():
    recipes = [recipe_of(seed, model=lambda: make_model().requires_grad_(True)) for seed in range(2)]
    assert differing_names(*recipes) == []


@pytest.mark.parametrize("kind", [Files, Stream])
@pytest.mark.parametrize("probability", [0.02, 1.0])
def test_folders_and_random_augmentation_are_ignored_but_labels_are_not(kind, probability):
    def recipe(**options):
        return recipe_of(train_data=kind(noise_probability=probability, **options))

    assert differing_names(recipe(folder="/mnt/images"), recipe()) == []
    assert differing_names(recipe(labels=3 - LABELS), recipe()) == ["checksum of train_data, field 1"]


class HalveOnce(schedulers.LRScheduler):
    def __init__(self, optimizer, step):
        self.remaining = step
        super().__init__(optimizer)

    def get_lr(self):
        self.remaining -= 1
        return [group["lr"] / (2 if self.remaining == 0 else 1) for group in self.optimizer.param_groups]


@pytest.mark.parametrize(
    "create",
    [
        HalveOnce,
        schedulers.StepLR,
        schedulers.CosineAnnealingLR,
        schedulers.CosineAnnealingWarmRestarts,
        lambda optimizer, step: schedulers.MultiStepLR(optimizer, [step]),
        lambda optimizer, step: schedulers.CyclicLR(optimizer, 0.01, 0.1, step),
        lambda optimizer, step: schedulers.OneCycleLR(optimizer, 0.1, STEPS, pct_start=step / STEPS),
        lambda optimizer, step: schedulers.LambdaLR(optimizer, lambda now: min(1, step / (now + 1))),
        lambda optimizer, step: schedulers.SequentialLR(
            optimizer, [schedulers.LinearLR(optimizer), schedulers.StepLR(optimizer, step)], [3]
        ),
    ],
)
def test_a_loop_is_described_without_changing_it_and_wherever_it_is_in_its_schedule(create):
    model = make_model()

    def recipe(step, position):
        optimizer = AdamW(model.parameters())
        scheduler = create(optimizer, step)
        for _ in range(position):
            optimizer.step()
            scheduler.step()
        before = str((optimizer.state_dict(), scheduler.state_dict()))
        described = describe_loop(model, [optimizer], [scheduler], steps=STEPS)
        assert str((optimizer.state_dict(), scheduler.state_dict())) == before
        return described

    assert differing_names(recipe(1900, position=5), recipe(1900, position=0)) == []
    assert differing_names(recipe(1950, position=0), recipe(1900, position=0)) != []


def test_what_training_itself_has_changed_does_not_count_after_a_resume():
    model = make_model()
    optimizer = AdamW(model.parameters())
    original = describe_loop(model, [optimizer], [])
    optimizer.param_groups[0]["lr"] = 0.0  # a schedule by hand
    model[0].weight.mul_(2)  # a mean teacher
    changes = find_changes(original, model, [optimizer])
    model[0].bias.mul_(2)  # another base
    resumed = undo_changes(describe_loop(model, [optimizer], []), changes)
    assert differing_names(resumed, original) == ["checksum of the frozen 0.bias"]


@pytest.mark.parametrize(("name", "subject"), [("loss", "loss"), ("optimizer", "optimizer and schedule")])
def test_what_cannot_be_observed_is_reported(name, subject, caplog):
    recipe_of()
    assert not caplog.records
    recipe_of(**{name: lambda *arguments: 1 / 0})
    assert [record.args[0] for record in caplog.records] == [subject]
