"""Tests of the on-disk trace cache: hits, invalidation and corrupt entries."""

import pytest

from geartrain.common.op_cost import EmbeddingLookup
from geartrain.core.model.analysis.structure import Block
from geartrain.simulator.models import trace_cache as module
from geartrain.simulator.models.trace_cache import cached_workload
from geartrain.simulator.workload.spec import Kernel, Layer, ParameterSpec, StepMemory, Workload

KERNEL = Kernel(
    op="aten.embedding.default",
    shapes=(((8, 0), (4, 0)), ((0, 1), (4, 0))),
    dtypes=("float32", "int64"),
    flop=(0.0, 0.1),
    nbytes=(1e300, 1 / 3),
    lookup=EmbeddingLookup(rows=8, width=4, per_sample=1.5, skew=0.5),
)
LAYER = Layer(
    name="l", parameters=(ParameterSpec("l.weight", (8, 4), 0),), forward_flop=3, forward_kernels=(KERNEL, KERNEL)
)
MEMORY = StepMemory(
    buffers=1, forward=((1.0, 2.0),), backward_fresh=((3.0, 4.0), (5.0, 6.0)), backward_kept=(), update=7
)
WORKLOAD = Workload(
    name="w", source="chosen", layers=(LAYER,), memory=MEMORY, blocks=(Block(modules=("l",), shape=(4,)),)
)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(module, "MIN_TRACE_SECONDS", 0.0)
    return tmp_path / "geartrain" / "traces"


def fail_if_traced():
    raise AssertionError("traced, though it was cached")


def test_changed_number_is_detected(folder):
    cached_workload("w", lambda: WORKLOAD)
    (path,) = folder.iterdir()
    path.write_text(path.read_text().replace('"update":7', '"update":8'))
    assert cached_workload("w", lambda: WORKLOAD) is WORKLOAD


def test_second_request_hits_cache(folder):
    assert cached_workload("w", lambda: WORKLOAD) is WORKLOAD
    assert cached_workload("w", fail_if_traced) == WORKLOAD
    with pytest.raises(AssertionError):
        cached_workload("w:dtype=bf16", fail_if_traced)


def test_cache_use_is_logged_with_the_file(folder, caplog):
    cached_workload("w", lambda: WORKLOAD)
    caplog.clear()
    with caplog.at_level("INFO", logger=module.__name__):
        cached_workload("w", fail_if_traced)
    assert [record.args for record in caplog.records] == [("w", *folder.iterdir())]


def test_source_change_invalidates_cache(folder, monkeypatch):
    cached_workload("w", lambda: WORKLOAD)
    monkeypatch.setattr(module, "source_digest", lambda: "others")
    with pytest.raises(AssertionError):
        cached_workload("w", fail_if_traced)


@pytest.mark.parametrize("broken", ["", "{}", "[1, 2]", "[]", "null", '"w"'])
def test_corrupt_entry_is_retraced(folder, broken):
    cached_workload("w", lambda: WORKLOAD)
    (path,) = folder.iterdir()
    path.write_text(broken)
    assert cached_workload("w", lambda: WORKLOAD) is WORKLOAD
    assert cached_workload("w", fail_if_traced) == WORKLOAD


def test_unwritable_cache_folder_is_ignored(tmp_path, monkeypatch):
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    monkeypatch.setattr(module, "MIN_TRACE_SECONDS", 0.0)
    assert cached_workload("w", lambda: WORKLOAD) is WORKLOAD


def test_fast_trace_is_not_cached(folder, monkeypatch):
    monkeypatch.setattr(module, "MIN_TRACE_SECONDS", 10.0)
    cached_workload("w", lambda: WORKLOAD)
    assert not folder.exists()
