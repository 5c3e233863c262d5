"""Tests of the packages-text task: its data, first layer, sparse gradients and reference accuracy."""

import numpy as np
import pytest
import torch

from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.tasks.debian_packages import (
    DEBIAN_PACKAGES_FILE,
    BagOfWordsLayer,
    PackagesText,
    _load_packages,
    _load_split,
)

TASK = PackagesText()


def train(task, steps):
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    batches = task.batches(0, 1, 64, 0)
    for _ in range(steps):
        optimizer.zero_grad()
        task.batch_loss(model, batches.take()).backward()
        optimizer.step()
    return model


def test_bags_of_words_match_data_file():
    bags, section, split = _load_packages()
    assert bags.shape == (63_681, 2, 24) and section.max() == 57
    assert split.bincount().tolist() == [44_722, 6_202, 12_757]
    with np.load(DEBIAN_PACKAGES_FILE) as data:
        starts = data["indptr"]
        words = data["indices"]
        counts = data["counts"]
        lengths = np.diff(starts)
    for package in (0, 1000, int(lengths.argmin()), int(lengths.argmax())):
        kept = min(int(lengths[package]), 24)
        first = starts[package]
        assert bags[package, 0].tolist() == [*words[first : first + kept].tolist(), *[3627] * (24 - kept)]
        assert bags[package, 1].tolist() == [*counts[first : first + kept].tolist(), *[0] * (24 - kept)]
    assert (lengths > 24).sum() == 6


def test_train_and_test_splits_have_expected_sizes():
    assert [len(_load_split(which)[0]) for which in (0, 2)] == [44_722, 12_757]


def test_bag_of_words_layer_equals_matmul():
    layer = BagOfWordsLayer(5, 3, sparse=False)
    bags = torch.tensor([[[0, 4, 5], [2, 1, 0]], [[5, 5, 5], [0, 0, 0]]])
    matrix = torch.tensor([[2.0, 0, 0, 0, 1, 0], [0, 0, 0, 0, 0, 0]])
    torch.testing.assert_close(layer(bags), matrix @ layer.words.weight + layer.bias)


def test_split_points_compose_to_full_model():
    model = TASK.build_model(0)
    out = _load_split(2)[0][:5]
    expected = model(out)
    for name in TASK.split_points():
        out = model.get_submodule(name)(out)
    assert torch.equal(out, expected)
    assert sum(p.numel() for p in model.parameters()) == 471_994


def test_sparse_and_dense_gradients_give_same_weights():
    with torch.sparse.check_sparse_tensor_invariants():  # PyTorch warns unless this is set explicitly
        sparse = train(PackagesText(sparse=True), 4)
    assert sparse.words.words.weight.grad.is_sparse
    for one, other in zip(sparse.parameters(), train(TASK, 4).parameters(), strict=True):
        torch.testing.assert_close(one, other)


def test_traced_workload_matches_model():
    workload = task_workload(TASK)
    assert workload.num_parameters == 471_994 and workload.optimizer_state == 1
    assert {layer.name for layer in workload.layers} >= {"words.words", "relu", "head", "(loss)"}


@pytest.mark.extended
def test_training_reaches_reference_accuracy():
    model = train(TASK, 300)
    # Measured 0.677; a package is 0.0001, and other processors add up in another order.
    assert TASK.evaluate(model)["accuracy"] == pytest.approx(0.677, abs=0.01)
    assert model.training and TASK.evaluate(model.to("meta")) == {}
