"""What a `Prediction` derives from its numbers, and which of them it shows."""

import json
from dataclasses import replace

import pytest
from rich.table import Table

from geartrain.common.options import options_as_flags
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.prediction.bottleneck_types import BottleneckExplanation, FitStep, MemoryRemedy
from geartrain.simulator.prediction.error_range import error_range, load_error_widths
from geartrain.simulator.prediction.prediction import (
    describe_fit,
    prediction_display_items,
    predictions_table,
)
from tests.simulator.prediction.toy_setup import (
    GIBI,
    MEBI,
    cluster,
    gpu_cluster,
    language_model,
    make_memory,
    make_prediction,
    make_spec,
    workload,
)

ALONE = 0.096  # seconds for 8 samples on one device
TIGHT = [make_memory({"parameters": 100 * GIBI})]
TOO_LARGE = [make_memory({"parameters": 150 * GIBI})]
NUMBERS = {
    "compute": 8.0,
    "exposed_communication": 4.0,
    "wait": 2.0,
    "bubble": 1.5,
    "codec": 0.5,
    "hidden_communication": 3.0,
    "messages_per_rank": 7.0,
    "mfu": 0.25,
    "energy": 900.0,
}
FIRST_STEPS = (FitStep("as is", 9, 9, "tight", 1.0), FitStep("halfway", 8, 8, "tight", 2.0))
REMEDIES = [
    MemoryRemedy((*FIRST_STEPS, FitStep("changed", 5, 5, "fits", seconds)), {"batch": batch})
    for seconds, batch in [(3.0, 4), (7.0, 2)]
]


def explained(sentence):
    return BottleneckExplanation("wait", 0.5, sentence, ())


def paragraphs(*predictions, failed=(), details=False):
    items = prediction_display_items(predictions, failed, details=details)
    return [item for item in items if not isinstance(item, Table)]


def texts(*predictions, label="", **options):
    """Return the paragraphs that have this label."""
    return [item.text.strip() for item in paragraphs(*predictions, **options) if item.label == label and item.text]


def columns(table):
    return {column.header: list(column.cells) for column in table.columns}


@pytest.mark.parametrize(
    ("run", "fields", "efficiency"),
    [
        ({}, {"compute": 1.0, "wait": 1.0}, ALONE / 2),
        ({"framework": "eager:time_scale=3"}, {"compute": 1.0, "wait": 1.0}, 3 * ALONE / 2),
        ({"batch": 33}, {"compute": 2.0}, ALONE * 33 / 32 / 2),
        ({}, {"compute": 0.03, "wait": 0.01}, 0.75),
        ({}, {"compute": 2.5, "memory_pressure": 0.5}, ALONE / 2),
        ({}, {"compute": 0.05, "memory_pressure": 0.02, "wait": 0.01}, 0.75),
    ],
)
def test_efficiency_compares_with_one_worker_or_with_faster_compute(run, fields, efficiency):
    assert make_prediction(make_spec(**run), **fields).efficiency == pytest.approx(efficiency)


def test_single_worker_of_the_efficiency_has_the_largest_local_batch():
    spec = make_spec(batch=33, cluster=cluster(launch_overhead=0.01))
    alone = 9 * ALONE / 8 + 15 * 0.01
    assert make_prediction(spec).efficiency == pytest.approx((33 / 4 / 2.0) / (9 / alone))


def test_verdict_is_of_the_fullest_rank_unless_another_does_not_fit():
    assert make_prediction(memory=[make_memory(), *TIGHT]).verdict == "tight"
    assert make_prediction(fits=False).verdict == "does not fit"


@pytest.mark.parametrize(("memory", "count"), [([make_memory()], 0), (TIGHT, 2), (TOO_LARGE, 2)])
def test_remedies_are_sought_only_if_memory_is_short(memory, count):
    prediction = make_prediction(memory=memory, find_remedies=lambda: REMEDIES)
    assert [remedy["options"] for remedy in prediction.as_json()["remedies"]] == [{"batch": 4}, {"batch": 2}][:count]


@pytest.mark.parametrize(("host", "offload"), [({}, 0), ({"optimizer": 0}, 0), ({"optimizer": 5, "gradients": 0}, 1)])
def test_causes_of_error_are_fractions_of_the_step(host, offload):
    spec = make_spec(cluster=gpu_cluster())
    causes = make_prediction(spec, **NUMBERS, launch=2.0, memory=[make_memory(host=host)]).error_causes
    assert (causes["host"], causes["communication"], causes["offload"]) == (0.125, 0.25, offload)


def test_pcie_weighs_exposed_and_hidden_communication():
    spec = make_spec(cluster=load_cluster("l40s-pcie"))
    assert make_prediction(spec, **NUMBERS).error_causes["pcie"] == 7 / 16


@pytest.mark.parametrize(
    ("mfu", "hidden", "floor"), [(None, 1.0, 3 / 8), (0.25, 1.0, 3 / 8), (0.5, 1.0, 0.5), (0.5, 10.0, 1.0)]
)
def test_hardware_floor_is_the_busier_of_devices_and_links(mfu, hidden, floor):
    spec = make_spec(framework="eager:collective_efficiency=0.5")
    prediction = make_prediction(spec, mfu=mfu, exposed_communication=2.0, hidden_communication=hidden)
    assert prediction.hardware_floor == floor


def test_range_starts_at_the_hardware_floor():
    prediction = make_prediction(make_spec(cluster=gpu_cluster()), mfu=0.99)
    high = error_range(prediction.error_causes, load_error_widths(), 0.0).high
    assert prediction.step_time_range == pytest.approx((1.98, 2 * high))
    assert "likely 1.98 to" in texts(prediction)[0]
    assert make_prediction().step_time_range is None


def test_exports_carry_each_number_under_its_name():
    memory = make_memory(overhead={"allocator": GIBI})
    prediction = make_prediction(
        make_spec("ddp"), **NUMBERS, launch=5.0, bytes_per_rank=10.0, max_bytes_sent=20.0, memory=[memory], notes=("a",)
    )
    shared = {
        **NUMBERS,
        "workload": "small",
        "strategy": "ddp",
        "cluster": "c",
        "bandwidth": None,
        "batch": 32,
        "estimator": "analytical model",
        "step_time": 16.0,
        "throughput": 2.0,
        "efficiency": pytest.approx(ALONE / 16),
        "fits": True,
        "verdict": "fits",
        "memory_required": 26 * GIBI,
        "memory_required_high": 27 * GIBI,
    }
    in_row = {"workers": 4, "bytes_per_rank": 10.0, "memory": 25 * GIBI, "memory_limit": 100 * GIBI, "bound": None}
    assert prediction.records() == [shared | in_row]
    assert replace(prediction, explanation=explained("")).records()[0]["bound"] == "wait"
    in_json = shared | {
        "ranks": 4,
        "launch": 5.0,
        "bytes_sent_per_rank": 10.0,
        "busiest_rank_sends": 20.0,
        "notes": ["a"],
    }
    data = json.loads(prediction.files()["prediction.json"])
    assert {key: data[key] for key in in_json} == in_json


def test_json_merges_only_consecutive_ranks_that_are_alike():
    usual = make_memory(overhead={"allocator": GIBI}, cached=2 * GIBI, host={"optimizer": 7})
    ranks = [usual, replace(usual, rank=1)]
    for change in [{"role": "server"}, {"kinds": {"optimizer": 1}}, {"limit": 1}, {"host": {}}, {"host_limit": 9}]:
        ranks.append(replace(ranks[-1], rank=len(ranks), **change))
    entries = make_prediction(memory=ranks).as_json()["memory"]
    assert [(entry["rank"], entry["count"]) for entry in entries] == [(0, 2), (2, 1), (3, 1), (4, 1), (5, 1), (6, 1)]
    assert [entries[0][key] / GIBI for key in ("required", "required_high", "reserved")] == [26, 27, 28]
    assert [entries[0][key] for key in ("fits", "verdict", "unchecked_host_bytes")] == [True, "fits", 7]


@pytest.mark.parametrize(
    ("memory", "fit"),
    [
        (make_memory(), "Fits in 25 to 30 of 100 GiB"),
        (
            make_memory({"parameters": 1000 * MEBI}),
            "Fits in 1000 MiB to 1.17 of 100 GiB",
        ),
        (
            make_memory({"parameters": 90 * GIBI}),
            "Probably fits: needs 90 of 100 GiB, but at worst 108 GiB",
        ),
        (TIGHT[0], "May not fit: needs 100 to 120 of 100 GiB"),
        (TOO_LARGE[0], "Does not fit: needs 150 to 180 of 100 GiB"),
        (
            make_memory(limit=None, host={"optimizer": 9 * GIBI}, host_limit=8 * GIBI),
            "Does not fit: needs 9 of 8 GiB of host memory",
        ),
    ],
)
def test_verdict_gives_the_need_and_the_capacity(memory, fit):
    prediction = make_prediction(memory=[memory])
    assert describe_fit(prediction) == fit


def test_summary_shows_each_number_in_its_unit():
    memory = make_memory({"parameters": GIBI, "buckets": 0, "activations": 3 * GIBI}, overhead={"allocator": 2 * GIBI})
    prediction = make_prediction(
        make_spec("ddp", ranks=2, batch=16),
        **{**NUMBERS, "compute": 0.04, "exposed_communication": 0.06, "wait": 1e-12, "bubble": 0.0, "codec": 1e-6},
        bytes_per_rank=3e6,
        memory=[memory],
        explanation=explained("the limit"),
    )
    shown = {item.label: item.text for item in prediction.display_items(details=True)}
    assert shown[""] == "Fits in 6 to 7.2 of 100 GiB. A step takes 100 ms.\n"
    assert shown["Run"] == "ddp on c with 2 worker(s), global batch 16"
    assert shown["Step"] == "compute 40 ms, exposed communication 60 ms, codec 1 us"
    assert shown["Speed"] == "160 samples/s, 25% MFU, 40% scaling efficiency"
    assert shown["Memory"] == "activations 3 GiB, allocator 2 GiB, parameters 1 GiB"
    assert shown["Uses"] == "3 MB of traffic per worker and step, 900 J per step"
    assert shown["Limit"] == "the limit"
    assert set(shown) - {item.label for item in prediction.display_items()} == {"Uses", "Accuracy"}
    assert "900 J per step" in prediction.to_html()


def test_summary_leaves_out_what_is_unknown_and_counts_tokens():
    prediction = make_prediction(make_spec("single", ranks=1, workload=language_model(seq_len=100)))
    assert texts(prediction, label="Speed") == ["400 tokens/s"]
    assert texts(prediction, label="Uses", details=True) == ["0 B of traffic per worker and step"]


def test_tight_memory_and_offloading_are_warned_of_also_in_a_comparison():
    memory = replace(TIGHT[0], host={"optimizer": 2 * GIBI, "gradients": GIBI})
    fastest = make_prediction(memory=[memory], compute=1.0)
    for predictions in ([fastest], [make_prediction(), fastest]):
        _, tight, offloading = texts(*predictions)
        assert "104 GiB" in tight and "3 GiB of host" in offloading
    assert len(texts(make_prediction())) == 1


@pytest.mark.parametrize(
    ("memory", "remedies", "details", "has_step"),
    [
        (TOO_LARGE, REMEDIES, False, False),
        (TOO_LARGE, REMEDIES, True, True),
        (TOO_LARGE, [], False, True),
        (TIGHT, REMEDIES, False, True),
    ],
)
def test_remedies_replace_the_step_of_a_run_that_does_not_fit(memory, remedies, details, has_step):
    prediction = make_prediction(memory=memory, find_remedies=lambda: remedies)
    assert bool(texts(prediction, label="Step", details=details)) is has_step
    assert ("A step takes" in texts(prediction)[0]) is prediction.fits


def test_first_remedy_is_shown_in_full_and_each_with_its_time_and_options():
    prediction = make_prediction(memory=TOO_LARGE, find_remedies=lambda: REMEDIES)
    assert texts(prediction) == [
        "Does not fit: needs 150 to 180 of 100 GiB on c with 4 worker(s)",
        str(REMEDIES[0]).strip(),
        "It fits, at 3 s per step, with:",
        "batch=4",
        "Or, at 7 s per step, with:",
        "batch=2",
    ]


def test_long_options_stay_on_one_line_only_in_a_command():
    remedy = replace(REMEDIES[0], options={f"option_{index}": index + 2 for index in range(12)})
    prediction = make_prediction(memory=TOO_LARGE, find_remedies=lambda: [remedy])
    assert "\n" in texts(prediction)[-1].strip()
    with options_as_flags():
        assert "\n" not in texts(prediction)[-1].strip()


@pytest.mark.parametrize(
    ("strategy", "details", "notes"),
    [("ddp", False, ""), ("ddp", True, "abc"), ("local_sgd", False, "ab"), ("osdp", False, "ab")],
)
def test_brief_summary_has_notes_only_for_a_search_or_an_inexact_strategy(strategy, details, notes):
    prediction = make_prediction(make_spec(strategy), notes=("a", "b", "c"))
    assert texts(prediction, label="Note", details=details) == list(notes)


def test_several_runs_share_their_assumptions_and_name_their_notes():
    model = workload(unmodeled_ops=("a.b",))
    runs = [make_prediction(make_spec("local_sgd", ranks, workload=model), notes=("a",)) for ranks in (2, 4)]
    labels = [item.label for item in paragraphs(*runs, failed=["why"], details=True) if item.label]
    assert labels == ["Accuracy", "Assumes", "Caveat", "Note", "Note", "Failed"]
    assert texts(*runs, label="Note", details=True) == [f"{run.spec}: a" for run in runs]
    assert texts(*runs, label="Note") == []


def test_without_predictions_only_failures_are_shown():
    assert [item.text for item in paragraphs(failed=["why"])] == ["No run could be predicted.", "why"]


def test_fastest_run_has_the_most_throughput_of_those_that_fit():
    runs = [
        make_prediction(make_spec("ddp", batch=8), compute=1.0, explanation=explained("first")),
        make_prediction(make_spec("dear", batch=32), compute=2.0, explanation=explained("second")),
        make_prediction(make_spec("fsdp"), compute=0.1, memory=TOO_LARGE),
    ]
    assert texts(*runs) == [f"Fastest is {runs[1].spec}: 16 samples/s"]
    assert texts(*runs, label="Limit") == [f"{runs[1].spec}: second"]
    assert texts(*runs, label="Limit", details=True) == [f"{runs[0].spec}: first", f"{runs[1].spec}: second"]
    assert sum(isinstance(item, Table) for item in prediction_display_items(runs)) == 1


def test_first_run_is_summarized_beside_the_table_if_none_fits():
    runs = [make_prediction(make_spec(ranks=ranks), memory=TOO_LARGE) for ranks in (2, 4)]
    assert texts(*runs) == ["Does not fit: needs 150 to 180 of 100 GiB on c with 2 worker(s)"]
    assert sum(isinstance(item, Table) for item in prediction_display_items(runs)) == 1


@pytest.mark.parametrize(
    ("fast", "slow", "warnings"), [("local_sgd", "ddp", 1), ("ddp", "local_sgd", 0), ("local_sgd", "local_sgd", 0)]
)
def test_inexact_strategy_that_beats_another_is_warned_of(fast, slow, warnings):
    runs = [make_prediction(make_spec(slow)), make_prediction(make_spec(fast), compute=1.0)]
    assert len(texts(*runs, label="Inexact")) == warnings


def test_table_has_a_row_per_run_and_omits_empty_columns():
    elsewhere = cluster().model_copy(update={"name": "other"})
    known = {"mfu": 0.25, "energy": 900.0, "bytes_per_rank": 3e6}
    runs = [
        make_prediction(make_spec("ddp", 2), compute=0.04, exposed_communication=0.0101, **known),
        make_prediction(make_spec("dear"), compute=0.192, memory=TIGHT),
        make_prediction(
            make_spec("fsdp", cluster=elsewhere), compute=0.08, wait=0.3196, codec=0.0004, memory=TOO_LARGE
        ),
    ]
    brief = {
        "strategy": ["ddp", "dear", "fsdp"],
        "cluster": ["c", "c", "other"],
        "workers": ["2", "4", "4"],
        "batch": ["16", "32", "32"],
        "step\nms": ["50.1", "192", "400"],
        "samples\nper s": ["319", "167", "80"],
        "memory": ["25 GiB", "100 GiB", "150 GiB"],
        "fits": ["yes", "tight", "no"],
    }
    assert columns(predictions_table(runs, details=False)) == brief
    assert columns(predictions_table(runs, details=True)) == brief | {
        "compute\nms": ["40", "192", "80"],
        "comm.\nms": ["10.1", "0", "0"],
        "wait\nms": ["0", "0", "320"],
        "codec\nms": ["0", "0", "0.4"],
        "efficiency": ["80%", "50%", "20%"],
        "MFU": ["25%", "-", "-"],
        "sent": ["3 MB", "0 B", "0 B"],
        "energy\nJ": ["900", "-", "-"],
    }
    assert "cluster" not in columns(predictions_table(runs[:2], details=False))


def test_single_worker_of_the_efficiency_has_the_same_even_batch():
    spec = make_spec(cluster=cluster(launch_overhead=0.01))
    assert make_prediction(spec).efficiency == pytest.approx((ALONE + 15 * 0.01) / 2)


def test_search_for_remedies_does_not_make_predictions_differ():
    assert make_prediction(find_remedies=lambda: REMEDIES) == make_prediction()
