"""Tests of `geartrain.sweep` called with Python values."""

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError, UnitError
from geartrain.planning.sweep.summary import summarize_sweep
from geartrain.simulator.cluster import load_cluster
from tests.compare.test_targets import make_task

ALEXNET = {"workload": "alexnet", "cluster": "ethernet-10g"}


@pytest.fixture(scope="module")
def found():
    return gt.sweep(
        {"links.bandwidth": ["1Gbit/s", "10Gbit/s"], "workers": [2, 4]}, **ALEXNET, strategies=["dear", "single"]
    )


def test_sweep_points_match_predict(found):
    assert [dict(point.coords) for point in found.grid.points] == [
        {"links.bandwidth": rate, "ranks": workers} for rate in (1.25e8, 1.25e9) for workers in (2, 4)
    ]
    alone = gt.Run(**ALEXNET, strategy="dear", workers=4).predict()
    assert found.grid.points[-1].predictions[0].step_time == alone.step_time


def test_report_shows_winners_and_failures(found):
    text = repr(found)
    assert text.startswith("At ranks 2: fastest") and "single: single trains in one process" in text
    assert [(one["workers"], one["strategy"], one["wins"]) for one in found.records()][:2] == [
        (2, "dear", True),
        (4, "dear", True),
    ]


def test_save_and_report(found, tmp_path):
    names = {path.name for path in found.save(tmp_path / "out").glob("[!.]*")}
    assert names == {"curves.svg", "map.svg", "index.html", "sweep.csv", "sweep.json"}
    assert "Fastest strategy" in found.report(tmp_path / "page.html").read_text()


@pytest.mark.parametrize(
    ("vary", "more", "error", "message"),
    [
        (5, {}, ConfigurationError, "vary is 5, of type int; give what varies and its values"),
        ({"links.bandwidth": [1, 2]}, {}, UnitError, "takes a bandwidth with its unit"),
        ({"batch": [8, 16]}, {"batch": 8}, ConfigurationError, "leave out batch and batch_per_worker"),
        (
            {"workers": [2, 4]},
            {"cluster": [load_cluster("ethernet-1g"), "ethernet-10g"]},
            ConfigurationError,
            "one cluster",
        ),
        ({"workers": [2, 4]}, {"workers": 16}, ConfigurationError, "leave out workers"),
        ({"strategy.period": [2, 4]}, {"strategies": "diloco:period=7"}, ConfigurationError, "diloco:period=7"),
        ({"strategy.periods": [2, 4]}, {}, ConfigurationError, "has an option 'periods'"),
    ],
)
def test_invalid_arguments_raise(vary, more, error, message):
    with pytest.raises(error) as caught:
        gt.sweep(vary, **{**ALEXNET, **more})
    assert message in str(caught.value)


def test_two_values_find_the_same_winners_as_many():
    def crossovers(count):
        vary = f"links.bandwidth=10Gbit/s..400Gbit/s:{count}"
        strategies = ["ddp", "powersgd:offload_state=false", "top_k:offload_state=false"]
        found = gt.sweep(vary, workload="vgg16", strategies=strategies).grid.crossovers
        return {item.faster_above: item.value for item in found}

    assert list(crossovers(2)) == ["top_k:offload_state=false", "ddp"]
    assert crossovers(2) == pytest.approx(crossovers(6), rel=1e-3)


def test_one_node_trains_a_fixed_global_batch_in_parts_that_fit():
    for batch in (128, 512):
        (point,) = gt.sweep("workers=32", workload="vgg16", strategies="ddp", batch=batch).grid.points
        assert point.single_node_baseline.spec.batch == 128


def test_first_line_names_tied_strategies_and_a_faster_single_node():
    line = summarize_sweep(gt.sweep("workers=2,4", **ALEXNET, strategies="fsdp,zero3").grid)[0]
    assert "fsdp, zero3" in line and "2 of 2" in line


def test_summary_says_that_clipping_prevents_overlap():
    task = make_task(max_grad_norm=1.0)
    grid = gt.sweep("workers=2", task=task, strategies="ddp,dear").grid
    (warning,) = grid.task_warnings
    assert "dear" in warning and warning in summarize_sweep(grid)


def test_lead_that_alternates_within_a_tie_is_not_reported():
    found = gt.sweep("workers=1..32", cluster="dgx-a100", workload="resnet50", batch=256, strategies="ddp,fsdp")
    assert "fsdp" not in str(found).splitlines()[0]


def test_long_curve_prints_a_sample_of_its_points_with_both_ends():
    found = gt.sweep("links.bandwidth=1Gbit/s..400Gbit/s", workload="vgg16", strategies="ddp,stanza")
    rows = [line.split()[0] for line in str(found).splitlines() if line[:1].isdigit()]
    assert (len(found.grid.points), len(rows), rows[0], rows[-1]) == (25, 9, "1", "400")
