"""Tests of the digits task: its data, seeding and reference accuracy."""

import pytest
import torch

from geartrain.tasks.digits import Digits, load_digit_splits

TASK = Digits()


def train(steps, seed=0):
    model = TASK.build_model(seed)
    optimizer = TASK.build_optimizer(model)
    batches = TASK.batches(0, 1, 64, seed)
    for _ in range(steps):
        optimizer.zero_grad()
        TASK.batch_loss(model, batches.take()).backward()
        optimizer.step()
    return model


def test_train_test_split_covers_all_images():
    images, labels, test_images, test_labels = load_digit_splits()
    assert (len(images), len(test_images)) == (1437, 360)
    assert images.shape[1:] == (1, 8, 8) and images.dtype == torch.float32 and float(images.max()) == 1.0
    assert set(labels.tolist()) == set(test_labels.tolist()) == set(range(10))


def test_model_is_seeded_and_preserves_global_rng():
    state = torch.random.get_rng_state()
    first, again, other = (TASK.build_model(seed).state_dict() for seed in (3, 3, 4))
    assert torch.equal(torch.random.get_rng_state(), state)
    assert all(torch.equal(first[name], again[name]) for name in first)
    assert not torch.equal(first["head.weight"], other["head.weight"])
    assert sum(tensor.numel() for tensor in first.values()) == 38_282


def test_split_points_compose_to_full_model():
    model = TASK.build_model(0)
    images = load_digit_splits()[2][:5]
    out = images
    for name in TASK.split_points():
        out = model.get_submodule(name)(out)
    assert torch.equal(out, model(images))


@pytest.mark.extended
def test_training_reaches_reference_accuracy():
    model = train(200)
    # Measured 0.981; one image is 0.003, and other processors add up in another order.
    assert TASK.evaluate(model)["accuracy"] == pytest.approx(0.981, abs=0.02)
    assert model.training


def test_meta_model_has_no_metrics():
    assert TASK.evaluate(TASK.build_model(0).to("meta")) == {}
