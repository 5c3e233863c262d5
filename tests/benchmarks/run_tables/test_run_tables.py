"""Tests the command that scores tables of runs, on small hand-written tables."""

import csv
import json

import pytest

import geartrain as gt
from benchmarks.accuracy.run_tables.__main__ import main
from benchmarks.accuracy.run_tables.predictions import RowPrediction, predict_row
from benchmarks.accuracy.run_tables.scores import accuracy_by_data_source, rows_with_reliable_measurements
from geartrain.simulator.cluster import typical_cluster

ROW = {
    "id": "a",
    "framework": "torchtitan",
    "model": "gpt2",
    "device": "h100-sxm5",
    "gpus": "8",
    "zero": "3",
    "micro_batch": "16",
    "global_batch": "256",
}


@pytest.fixture
def run_cli(tmp_path, capsys):
    def call(rows):
        with open(tmp_path / "runs.csv", "w", newline="", encoding="utf-8-sig") as file:
            writer = csv.DictWriter(file, list({column: None for row in rows for column in row}))
            writer.writeheader()
            writer.writerows(rows)
        code = main([str(tmp_path / "runs.csv")])
        return code, json.loads(capsys.readouterr().out)

    return call


def test_row_gets_the_same_answer_as_an_ordinary_prediction(run_cli):
    code, report = run_cli([ROW])
    expected = gt.Run(
        workload="gpt2",
        cluster=typical_cluster("h100", 8),
        strategy="fsdp:num_microbatches=2",
        workers=8,
        batch=256,
        framework="torchtitan",
    ).predict()
    assert code == 0 and "recompute is empty" in str(report["assumptions"])
    assert report["scores"] == {} and report["scoring_error"] is None
    assert report["rows"] == [
        {
            "id": "a",
            "step_time": expected.step_time,
            "step_time_low": expected.step_time_range[0],
            "step_time_high": expected.step_time_range[1],
            "peak_memory": expected.memory[0].reserved,
            "peak_memory_allocated": expected.memory[0].total,
            "fits": True,
            "verdict": "fits",
        }
    ]


@pytest.mark.extended
def test_fine_tuning_columns_get_the_same_answer_as_options():
    cells = {"framework": "trl", "model": "llama3.2-1b", "seq": "64", "recompute": "none", "tuning": "qlora"}
    cells |= {"lora_rank": "4", "lora_targets": "q_proj, v_proj", "lora_dropout": "0.1", "quantizer": "GPTQ"}
    row = predict_row(ROW | cells | {"optimizer": "paged_adamw_8bit", "loss_kernel": "liger", "offload": "parameters"})
    expected = gt.Run(
        workload="llama3.2-1b:seq_len=64,tuning=qlora,lora_rank=4,lora_targets=q+v,lora_dropout=0.1,quantizer=gptq,"
        "optimizer=adamw8bit",
        cluster=typical_cluster("h100", 8),
        strategy="fsdp:num_microbatches=2,cpu_offload=true",
        workers=8,
        batch=256,
        framework="transformers:fused=loss",
    ).predict()
    assert (row.step_time, row.allocated) == (expected.step_time, expected.memory[0].total)


def test_unfused_adamw_holds_a_fifth_copy_of_the_weights():
    row = {"id": "a", "framework": "trl", "model": "gpt2", "device": "a100", "gpus": "1", "global_batch": "1"}
    row |= {"seq": "16", "precision": "bf16", "recompute": "none"}
    unfused, fused = (predict_row(row | {"optimizer": name}) for name in ("adamw", "adamw_torch_fused"))
    assert unfused.allocated / (2 * 124.4e6) == pytest.approx(5, rel=0.02)
    assert fused.allocated < unfused.allocated


def test_measurements_and_spelling_do_not_change_a_prediction(run_cli):
    measured = ROW | {"source": "x", "step_s": "junk", "oom": "yes", "memory_kind": "allocated"}
    respelled = ROW | {"framework": "TorchTitan", "device": "H100", "gpus": " 8.0", "attention": "SDPA", "tp": "n/a"}
    first, *others = run_cli([ROW, measured, respelled])[1]["rows"]
    assert others == [first, first]


@pytest.mark.parametrize(
    ("cells", "message"),
    [
        ({"gpus": "many"}, "column gpus"),
        ({"global_batch": ""}, "required"),
        ({"device": "abacus"}, "abacus"),
        ({"dp": "3"}, "but gpus is 8"),
        ({"model": "evil.py:model"}, "built-in model"),
        ({"precision": "fp3"}, "fp3"),
        ({"lora_rank": "8"}, "tuning is full"),
        ({"optimizer": "shampoo"}, "shampoo"),
        ({"offload": "nvme"}, "nvme"),
        ({"tuning": "lora", "lora_targets": "q embed_tokens"}, "embed_tokens"),
        ({"loss_kernel": "liger", "precision": "fp32"}, "loss_kernel"),
    ],
)
def test_bad_row_gets_an_error_and_the_others_an_answer(run_cli, cells, message):
    code, report = run_cli([ROW | cells, ROW])
    bad, good = report["rows"]
    assert code == 1 and set(bad) == {"id", "error"} and message in bad["error"] and good["fits"]


@pytest.mark.parametrize(("name", "profile"), [("Megatron-LM 23.04", "megatron"), ("in-house", "torchtitan")])
def test_unknown_framework_borrows_a_profile_and_says_so(name, profile):
    prediction = predict_row(ROW | {"framework": name})
    assert prediction.step_time == predict_row(ROW | {"framework": profile}).step_time
    assert any(name in text and profile in text for text in prediction.assumptions)


def test_recomputing_some_blocks_lies_between_none_and_all():
    none, some, full = (predict_row(ROW | {"recompute": mode}) for mode in ("none", "some_blocks", "full"))
    assert some.step_time == pytest.approx((none.step_time + full.step_time) / 2, rel=0.02)
    assert none.allocated > some.allocated > full.allocated


@pytest.mark.extended
def test_unknown_recomputation_is_the_least_that_fits():
    row = ROW | {"attention": "explicit", "micro_batch": "56", "global_batch": "448"}
    unknown, none, full = (predict_row(row | cell) for cell in ({}, {"recompute": "none"}, {"recompute": "full"}))
    assert unknown.fits and not none.fits and unknown.allocated > full.allocated


def test_table_without_the_required_columns_exits_with_2(run_cli):
    with pytest.raises(SystemExit) as caught:
        run_cli([{"model": "gpt2"}])
    assert caught.value.code == 2


def test_only_rows_with_measurements_are_scored(run_cli):
    rows = [ROW | {"id": "a", "step_s": ""}, ROW | {"id": "b", "step_s": 2 * predict_row(ROW).step_time}]
    code, report = run_cli(rows)
    score = report["scores"]["all"]
    assert (code, score["runs"]) == (0, 1)
    assert (score["bias"], score["median_error"]) == pytest.approx((-0.5, 0.5))

    code, report = run_cli([*rows, ROW | {"id": "c", "step_s": "fast"}])
    assert code == 0 and not report["scores"] and "step_s" in report["scoring_error"]


def test_scores_match_a_hand_calculation():
    cells = [
        {"step_s": "1", "tp": "4", "memory_gib": "10", "memory_kind": "allocated"},
        {"step_s": "2", "tp": "2", "memory_gib": "10", "memory_kind": "reserved"},
        {"step_s": "4", "tp": "1", "mfu": "0.2"},
        {"step_s": "5", "pp": "8", "memory_gib": "1", "memory_kind": "one_rank"},
        {"oom": "yes"},
        {"step_s": "99", "grade": "C"},
    ]
    rows = rows_with_reliable_measurements([ROW | {"group": "g"} | row for row in cells])
    predictions = [
        RowPrediction(id="a", step_time=seconds, verdict=verdict, allocated=11 * 2**30, reserved=13 * 2**30)
        for seconds, verdict in [(1, "does not fit"), (2.2, "fits"), (2.8, "tight"), (2.5, "fits"), (1, "does not fit")]
    ]
    score = accuracy_by_data_source(rows, predictions)["all"]
    assert (score.bias, score.median_error, score.baseline_median_error) == pytest.approx((-0.15, 0.2, 0.5))
    assert (score.regret, score.rule_of_thumb_regret) == pytest.approx((1, 3))
    assert (score.ran_and_fit, score.oom_detected, score.memory_error) == pytest.approx((0.75, 1, 0.2))


@pytest.mark.parametrize(("framework", "zero"), [("megatron", "1"), ("deepspeed", "3"), ("torchtitan", "3")])
def test_more_ranks_than_experts_need_less_memory(framework, zero):
    row = ROW | {"model": "mixtral-8x7b", "seq": "128", "framework": framework, "zero": zero, "recompute": "full"}
    few, many = (predict_row(row | {"gpus": gpus, "global_batch": gpus}) for gpus in ("8", "64"))
    # Master weights and Adam's moments take 12 bytes for each of the 46.7 billion parameters.
    assert few.allocated - many.allocated > 0.99 * 12 * 46.7e9 * (1 / 8 - 1 / 64)


def test_unknown_microbatch_is_the_largest_that_fits():
    row = ROW | {"global_batch": "4096", "recompute": "none"}
    unknown = predict_row({column: cell for column, cell in row.items() if column != "micro_batch"})
    assert unknown.fits and unknown.allocated > 35e9


def test_network_and_memory_columns_take_effect():
    row = ROW | {"gpus": "16", "recompute": "none"}
    assert predict_row(row | {"network": "Ethernet"}).step_time > 1.1 * predict_row(row).step_time
    assert not predict_row(row | {"device_gib": "10"}).fits


@pytest.mark.parametrize(
    "cells", [{"grad_accum": "4"}, {"micro_batch": "24"}, {"caveat": "ran with DeepEP"}], ids=lambda cells: str(*cells)
)
def test_cell_that_is_ignored_or_interpreted_is_reported(cells):
    assert len(predict_row(ROW | cells).assumptions) == len(predict_row(ROW).assumptions) + 1


def test_caveat_that_denies_a_setting_does_not_switch_it_on():
    assert predict_row(ROW | {"caveat": "slow host; without Unsloth kernels"}) == predict_row(ROW)
