"""Tests of the characters task: its corpus, its windows and a short reference run."""

import sys

import pytest
import torch

from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.tasks import character_lm
from geartrain.tasks.character_lm import (
    CharacterLMTask,
    _is_held_out,
    _load_corpus,
    _stdlib_source_files,
)

TASK = CharacterLMTask()


def test_corpus_has_only_stdlib_files_in_sorted_order(tmp_path):
    kept = ["abc.py", "json/__init__.py", "json/decoder.py", "re/_parser.py"]
    left_out = ["test/x.py", "idlelib/x.py", "unittest/test/x.py", "site-packages/json/x.py", "sitecustomize.py"]
    for name in (*reversed(kept), *left_out, "json/notes.txt"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert [name for name, _ in _stdlib_source_files(tmp_path)] == kept


def test_train_test_split_depends_only_on_file_name():
    parts = [_is_held_out(name) for name in ("ast.py", "bdb.py", "json/decoder.py")]
    assert parts == [_is_held_out(name) for name in ("ast.py", "bdb.py", "json/decoder.py")]
    share = sum(_is_held_out(f"{name}.py") for name in sys.stdlib_module_names) / len(sys.stdlib_module_names)
    assert 0.05 < share < 0.2


def test_corpus_is_size_limited_and_split():
    train, test = _load_corpus()
    assert len(train) + len(test) <= 4_000_000
    assert 0.05 < len(test) / (len(train) + len(test)) < 0.2
    assert b"def __init__(self" in bytes(train[:200_000].tolist())


def test_workers_get_the_windows_of_the_global_batch():
    whole = TASK.batches(0, 1, 5, 3).take()
    parts = [TASK.batches(rank, 2, 5, 3).take() for rank in range(2)]
    assert torch.equal(torch.cat([part.inputs for part in parts]), whole.inputs)
    assert torch.equal(whole.inputs[:, 1:], whole.targets[:, :-1])


def test_split_points_compose_to_full_model():
    model = TASK.build_model(0)
    out = TASK.batches(0, 1, 2, 0).take().inputs
    expected = model(out)
    for name in TASK.split_points():
        out = model.get_submodule(name)(out)
    assert torch.equal(out, expected)
    assert sum(p.numel() for p in model.parameters()) == 867_072
    assert len(list(model.children())) == len(TASK.split_points())


def test_traced_workload_matches_model():
    workload = task_workload(TASK)
    assert workload.gradient_bytes == 4 * 867_072
    assert workload.optimizer_state == pytest.approx(2, abs=1e-3)
    # Matmuls over 64 positions: 12 hidden_size^2 per block, attention, and the LM head.
    products = 64 * (4 * (12 * 128**2 + 2 * 64 * 128) + 128 * 256)
    assert sum(layer.forward_flop for layer in workload.layers) == pytest.approx(2 * products, rel=0.06)


@pytest.mark.slow
def test_training_reaches_reference_loss():
    model = TASK.build_model(0)
    optimizer = TASK.build_optimizer(model)
    batches = TASK.batches(0, 1, 16, 0)
    assert TASK.evaluate(model)["loss"] == pytest.approx(5.55, abs=0.1)  # log 256
    for _ in range(50):
        optimizer.zero_grad()
        TASK.batch_loss(model, batches.take()).backward()
        optimizer.step()
    metric = TASK.evaluate(model)
    # Measured 2.706 with Python 3.11.7; other versions have other text, and other processors add up in another order.
    assert metric["loss"] == pytest.approx(2.71, abs=0.15)
    assert metric["bits_per_byte"] == pytest.approx(metric["loss"] / 0.693147)
    assert list(metric) == ["bits_per_byte", "accuracy", "loss"] and 0.3 < metric["accuracy"] < 0.42
    assert model.training and TASK.evaluate(model.to("meta")) == {}


def test_too_small_corpus_raises(tmp_path, monkeypatch):
    monkeypatch.setattr(character_lm.sysconfig, "get_path", lambda name: str(tmp_path))
    with pytest.raises(character_lm.TaskError, match="0 bytes"):
        _load_corpus.__wrapped__()
