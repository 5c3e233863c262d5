"""Input formats and error messages of sparse linear tasks."""

import pickle

import numpy as np
import pytest

import geartrain as gt
from geartrain.common.errors import TaskError
from geartrain.tasks.registry import get_task
from tests.graphs import SIMULATED
from tests.sparse_tasks import random_sparse_data


def test_libsvm_files_of_different_widths_stay_aligned(workdir):
    (workdir / "a.svm").write_text("+1 0:1 1:1\n-1 2:1\n-1\n")
    (workdir / "b.svm").write_text("+1 1:3 9:5\n-1 2:1\n")
    result = gt.train("sparse-linear:train=a.svm,test=b.svm,loss=hinge", steps=20, out="run", **SIMULATED)
    assert result.quality.metrics["accuracy"] == 1
    assert (workdir / "run/model/classes.json").read_text() == "[-1.0, 1.0]"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1 a:1", "cannot read the LIBSVM file"),
        ("1 3:1 2:1", "ascending order"),
        ("", "at least one sample"),
        ("1 1:nan\n0 1:1", "NaN"),
        ("1 1:1", "at least two classes"),
        ("0.5 1:1\n1 1:2", "loss=squared"),
    ],
)
def test_malformed_files_are_rejected(text, message, workdir):
    (workdir / "a.svm").write_text(text)
    with pytest.raises(TaskError, match=message):
        get_task("sparse-linear:train=a.svm")


def test_inconsistent_matrices_are_rejected():
    features, labels = random_sparse_data()
    with pytest.raises(TaskError, match="same vectorizer"):
        gt.SparseLinearTask((features, labels), eval_data=(features[:, :5], labels))
    with pytest.raises(TaskError, match="labels other than"):
        gt.SparseLinearTask((features, labels), eval_data=(features, 2 * labels - 1))
    features.indices[0] = 99
    with pytest.raises(TaskError, match="not a valid matrix"):
        gt.SparseLinearTask((features, labels))


def test_predict_returns_the_original_labels():
    features, labels = random_sparse_data(classes=3)
    names = np.array(["red", "green", "blue"])[labels]
    model = gt.train(gt.SparseLinearTask((features.tocsc(), names)), steps=30, **SIMULATED).model
    assert np.mean(model.predict(features) == names) > 0.9


def test_loaded_data_is_not_copied_to_workers():
    assert len(pickle.dumps(get_task("sparse-linear"))) < 20_000


def test_differently_encoded_classes_are_rejected():
    features, labels = random_sparse_data(classes=3)
    with pytest.raises(TaskError, match="labels other than"):
        gt.SparseLinearTask((features, labels), eval_data=(features, np.array(["a", "b", "c"])[labels]))


def test_column_of_labels_and_wrong_width_in_predict():
    features, labels = random_sparse_data()
    model = gt.SparseLinearTask((features, labels[:, None])).build_model(0)
    with pytest.raises(ValueError, match=r"expected \(samples, 30\)"):
        model.predict(features[:, :5])


def test_default_step_is_an_epoch_unless_weight_decay_is_strong():
    data = random_sparse_data(samples=5000)
    task = gt.SparseLinearTask(data)
    assert (
        gt.train(task, steps=1, **SIMULATED).quality.losses
        == gt.train(task, steps=1, batch=5000, **SIMULATED).quality.losses
    )
    assert gt.train(gt.SparseLinearTask(data, lr=0.1, l2=2), steps=1, **SIMULATED).quality.losses[1] < 1
