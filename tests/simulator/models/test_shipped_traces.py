"""Tests that the traces that come with the package are current, complete, and equal to fresh ones."""

import json
import multiprocessing
import re
import zipfile
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder

from geartrain.cli.catalog import CATALOG_FILE
from geartrain.simulator.models import shipped_traces
from geartrain.simulator.models.presets import PRESETS
from geartrain.simulator.models.shipped_traces import (
    INDEX_FILE,
    TRACES_FOLDER,
    TRACES_SUFFIX,
    current_index,
    describe_presets,
    evaluate_polynomials,
    load_shipped_trace,
)
from geartrain.simulator.models.workload_options import parse_workload_spec, resolve_workload_options
from tests.shipped_traces import fit_polynomials, library_versions, trace, tunings

ROOT = Path(__file__).parents[3]
REWRITE = "run `python -m tests.shipped_traces`"

same_libraries = pytest.mark.skipif(
    json.loads((TRACES_FOLDER / INDEX_FILE).read_bytes())["libraries"] != library_versions(),
    reason="the traces were made with other versions of the libraries",
)


def load(name):
    spec = parse_workload_spec(name)
    return load_shipped_trace(spec.model, resolve_workload_options(spec), name=name)


def test_traces_were_made_from_these_sources_and_the_pinned_libraries():
    index = current_index()
    assert index is not None, f"the sources that affect tracing have changed; {REWRITE}"
    assert index.presets == describe_presets(), REWRITE
    pins = (ROOT / "constraints.txt").read_text() + (ROOT / "Makefile").read_text()
    for library, version in index.libraries.items():
        assert re.search(rf"(?:^|TORCH \?= ){library}==(\S+)", pins, re.MULTILINE)[1] == version, REWRITE


def test_every_preset_has_its_traces():
    assert {path.name.removesuffix(TRACES_SUFFIX) for path in TRACES_FOLDER.glob("*.xz")} == set(PRESETS), REWRITE


def test_only_polynomials_of_the_length_are_accepted():
    text = fit_polynomials(lambda length: f"[{3 * length**2 + 5},7]", 31, 131_101)
    assert evaluate_polynomials(text, 10) == "[305,7]"
    for size in (lambda length: -(-length // 32) * 32, lambda length: min(length, 4096)):
        assert fit_polynomials(lambda length, size=size: f"[{size(length)}]", 31, 131_101) is None


@pytest.mark.extended
@same_libraries
@pytest.mark.parametrize(
    "name",
    [
        "resnet18",
        "dlrm",
        "gpt2:dtype=bf16_mixed,seq_len=700,attention=auto",
        "llama3.2-1b:tuning=lora,seq_len=3000,optimizer=adamw8bit,activation_checkpoint=blocks",
        "qwen3-0.6b:tuning=qlora,lora_rank=16,activation_checkpoint=0-3",
    ],
)
def test_shipped_trace_equals_a_fresh_one(name):
    assert load(name) == trace(name)


def stale_traces(preset):
    assert load(preset) is not None
    names = [preset]
    for tuning in tunings(preset) if "seq_len" in PRESETS[preset].options else ():
        names += [f"{preset}:tuning={tuning},{options}" for options in ("seq_len=3000", "seq_len=333,autocast=false")]
    return [name for name in names if load(name) and load(name) != trace(name)]


@pytest.fixture(scope="module")
def seeded_process():
    """A process with the hash seed of the shipped traces, on which the order of Llama 4's kernels depends."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONHASHSEED", "0")
        pool = multiprocessing.get_context("spawn").Pool(1)
    with pool:
        yield pool


@same_libraries
@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.parametrize("preset", PRESETS)
def test_all_shipped_traces_equal_fresh_ones(preset, seeded_process):
    assert seeded_process.apply(stale_traces, [preset]) == []


@pytest.mark.parametrize(
    "options",
    ["seq_len=8", "dtype=fp16", "optimizer=sgd", "attention=explicit", "num_layers=2", "tuning=lora,lora_rank=3"],
)
def test_no_trace_is_used_for_other_options(options):
    assert load("llama3-8b") is not None
    assert load(f"llama3-8b:{options}") is None


def test_traces_of_other_sources_are_not_used(monkeypatch):
    monkeypatch.setattr(shipped_traces, "source_digest", lambda: "other")
    monkeypatch.setattr(shipped_traces, "current_index", current_index.__wrapped__)
    assert load("llama3-8b") is None


@pytest.mark.extended
def test_wheel_holds_the_traces_and_the_catalog(tmp_path):
    (wheel,) = WheelBuilder(str(ROOT)).build(directory=str(tmp_path), versions=["standard"])
    with zipfile.ZipFile(wheel) as archive:
        names = set(archive.namelist())
    expected = {path.relative_to(ROOT).as_posix() for path in (CATALOG_FILE, *TRACES_FOLDER.iterdir())}
    assert len(expected) == len(PRESETS) + 2
    for pattern in ("README.md", "record.json", "entry_points.toml", "catalog.json"):
        expected |= {path.relative_to(ROOT).as_posix() for path in ROOT.glob(f"geartrain/papers/*/{pattern}")}
    assert expected <= names
