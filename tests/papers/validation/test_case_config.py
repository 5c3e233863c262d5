"""Tests for parsing and expanding validation grid files."""

import pytest

from geartrain.common.errors import ConfigurationError, GeartrainError
from geartrain.models.tasks.registry import get_task
from geartrain.papers.validation.case_config import (
    STUDIES_DIR,
    VALIDATION_CONFIG_FILE,
    list_cases,
    load_validation_config,
)

TEXT = """
[[task]]
task = "digits:hidden_size=1536"
batch_per_worker = 4
flops = "1 GFLOP/s"
memory_bandwidth = "1 GB/s"

[[grid]]
name = "small"
tasks = ["digits:hidden_size=1536"]
strategies = ["ddp", "parameter_server:servers=2"]
workers = [2, 3]
bandwidths = ["50 Mbit/s", "100 Mbit/s"]
steps = 3
overrides = { links = [{ node = 1, bandwidth = "5 Mbit/s" }] }

[[grid]]
name = "here"
engine = "real"
quick = true
tasks = ["digits:hidden_size=1536"]
strategies = ["ddp"]
workers = [2]
batch_per_worker = 7
steps = 3
"""


@pytest.fixture
def file(tmp_path):
    path = tmp_path / VALIDATION_CONFIG_FILE

    def write(text):
        path.write_text(text)
        return path

    return write


def test_grid_expands_to_cartesian_product(file):
    found = list_cases(load_validation_config(file(TEXT)), "emulated", quick=False)
    assert len(found) == 8 == len({case.name for case in found})
    first = found[0]
    assert (first.batch, first.steps, first.seed, first.compute_model_name) == (8, 3, 0, "fitted")
    assert str(first) == "small: ddp, digits:hidden_size=1536, 2 workers, 50-Mbit-per-s"
    assert first.cluster.topology.link.bandwidth == 50e6 / 8
    assert first.cluster.overrides.links[0].bandwidth == 5e6 / 8
    assert first.cluster.nodes[0].device.flops == {"fp32": 1e9}
    assert len({case.key_without_strategy for case in found}) == 4


def test_a_real_grid_runs_on_this_machine(file):
    (only,) = list_cases(load_validation_config(file(TEXT)), "real", quick=True)
    assert (only.cluster.name, only.batch, only.compute_model_name) == ("local", 14, "measured")
    assert list_cases(load_validation_config(file(TEXT)), "real", quick=False) == []


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        ("steps = 3\noverrides", "step = 3\noverrides", r"grid\.0\.step"),
        ('"50 Mbit/s"', '"50"', r"grid\.0\.bandwidths\.0"),
        ("workers = [2, 3]", "workers = [1]", r"grid\.0\.workers\.0"),
        ('engine = "real"', 'engine = "virtual"', r"grid\.1\.engine"),
        ("[[task]]", "[[task", "is not valid TOML"),
        (
            'tasks = ["digits:hidden_size=1536"]',
            'tasks = ["digits"]',
            r"'digits'.*\[\[task\]\]",
        ),
        ('bandwidths = ["50 Mbit/s", "100 Mbit/s"]', "", "give the bandwidths"),
        ('engine = "real"', 'engine = "real"\nbandwidths = ["1 Gbit/s"]', "leave out its bandwidths"),
        ('"parameter_server:servers=2"', '"parameter_serve"', "did you mean 'parameter_server'"),
        ('"parameter_server:servers=2"', '"ddp"', "twice"),
    ],
)
def test_invalid_grid_raises_with_location(file, old, new, says):
    with pytest.raises(GeartrainError, match=says):
        loaded = load_validation_config(file(TEXT.replace(old, new, 1)))
        list_cases(loaded, "emulated", quick=False)
        list_cases(loaded, "real", quick=True)


def test_missing_grid_file_raises(tmp_path):
    with pytest.raises(ConfigurationError, match=r"cannot read .*grids"):
        load_validation_config(tmp_path / VALIDATION_CONFIG_FILE)


def test_bundled_grid_keeps_its_coverage_and_thresholds():
    """The grid covers both heterogeneous clusters, all strategies and sizes, and gradients of 3 MB or more."""
    loaded = load_validation_config(STUDIES_DIR / VALIDATION_CONFIG_FILE)
    emulated = list_cases(loaded, "emulated", quick=False)
    alike = [case for case in emulated if case.grid == "alike"]
    assert {case.workers for case in alike} == {4, 8}
    rates = {case.cluster.topology.link.bandwidth for case in alike}
    assert min(rates) == 50e6 / 8 and max(rates) == 1e9 / 8
    kinds = {
        "ddp:overlap=false",
        "ddp:bucket_size=1MiB",
        "parameter_server",
        "parameter_server:servers=4",
        "peer_to_peer",
        "peer_to_peer:kind=broadcast",
    }
    for grid in ("alike", "slow-link", "slow-device"):
        here = [case for case in emulated if case.grid == grid]
        assert {str(case.strategy) for case in here} == kinds and all(case.judged for case in here)
    for task in {case.task for case in emulated}:
        assert sum(4 * p.numel() for p in get_task(task).build_model(0).parameters()) >= 3e6
    slow_link = next(case for case in emulated if case.grid == "slow-link").cluster
    assert slow_link.overrides.links[0].bandwidth == slow_link.topology.link.bandwidth / 10
    slow_device = next(case for case in emulated if case.grid == "slow-device").cluster
    assert slow_device.overrides.nodes[0].speed == 0.5
    thresholds = loaded.thresholds
    assert (thresholds.trustworthy, thresholds.median, thresholds.worst) == (0.5, 0.05, 0.12)
    assert (loaded.trust.factor, loaded.trust.host_busy) == (5.0, 0.8)
    assert list_cases(loaded, "emulated", quick=True)
