"""Tests that the built-in profiles are up to date, cite their sources and are plausible."""

import json

import pytest

from benchmarks.accuracy.device_profiles import DEVICES, make, to_json
from geartrain.common.op_cost import EmbeddingLookup, OpCost
from geartrain.simulator.compute.device_profile import ProfiledCompute, list_profiles, load_profile
from geartrain.simulator.compute.models import step_times
from geartrain.simulator.compute.parser import parse_compute
from geartrain.simulator.models.workloads import get_workload


def test_profile_files_match_generator():
    """After changing constants, regenerate them with `python -m benchmarks.accuracy.device_profiles`."""
    assert list_profiles() == sorted(DEVICES)
    for name in DEVICES:
        assert load_profile(name) == make(name), name


@pytest.mark.parametrize("name", list_profiles())
def test_every_constant_has_an_origin(name):
    profile = load_profile(name)
    data = json.loads(to_json(profile))
    parts = {"device", "curves", "fits", "overheads", "cache", "cache_rate"}
    keys = [f"{part}.{key}" for part in parts if isinstance(data[part], dict) for key in data[part]]
    keys += [part for part in parts if isinstance(data[part], (int, float))]
    assert {place for place in keys if not {place, place.partition(".")[0]} & profile.origins.keys()} == set()
    assert all(text.startswith(("measured: ", "given: ", "default: ")) for text in profile.origins.values())


@pytest.mark.parametrize(("batch", "seconds"), [(16, 66.6e-3), (64, 214.5e-3)])
def test_v100_profile_gives_the_steps_that_it_was_fitted_to(batch, seconds):
    model = ProfiledCompute(load_profile("v100"))
    times = step_times(get_workload("resnet50"), model.profile.device, batch, model)
    assert times.total == pytest.approx(seconds, rel=1e-3)


def test_matmul_fit_reaches_memory_and_compute_limits():
    profile = load_profile("v100")
    fit = profile.fits["product/fp32"]
    memory_rate = profile.device.memory_bandwidth
    assert fit.seconds(1, 8192, 8192) == pytest.approx(4 * 8192**2 / memory_rate, rel=0.1)
    assert fit.seconds(8192, 8192, 8192) == pytest.approx(2 * 8192**3 / fit.rate, rel=0.02)


def test_skewed_lookups_are_faster_with_cache_model():
    def seconds(name, skew):
        model = parse_compute(f"profile:{name}")
        lookup = EmbeddingLookup(rows=1_000_000, width=64, per_sample=400_000.0, skew=skew)
        key = ("aten.embedding.default", ((1_000_000, 64), (400_000,), (400_000, 64)), ("float32", "int64", "float32"))
        work = OpCost("aten.embedding.default", 0.0, 2.08e8, key=key, lookup=lookup)
        (launch,) = model.launches(work, model.profile.device)
        return launch.device

    for name in DEVICES:
        known = ProfiledCompute(load_profile(name)).models_embedding_cache
        assert known == (name != "p100")
        assert (seconds(name, 1.2) < 0.9 * seconds(name, 0.0)) == known
