"""Tests of `geartrain list`."""

import json
import re
from dataclasses import fields

import pytest

from geartrain.cli.main import main
from geartrain.cli.strategy_description import REQUIREMENT_DESCRIPTIONS, describe_strategy
from geartrain.common.errors import UnknownNameError, closest_name
from geartrain.core.strategy import Requirements
from geartrain.strategies import STRATEGY_REGISTRY
from tests.cli.calls import rejection, run_cli
from tests.printed_text import unwrapped


def run(words, code=0):
    with pytest.raises(SystemExit) as system_exit:
        main(words)
    assert system_exit.value.code == code


@pytest.mark.parametrize("name", STRATEGY_REGISTRY)
def test_every_strategy_documents_rule_cost_use_and_options(name):
    shown = describe_strategy(STRATEGY_REGISTRY[name].kind())
    for key in ("summary", "paper", "rule", "cost", "when to use"):
        assert shown[key], f"the docstring of {name} lacks: {key}"
    unexplained = [setting for setting, words in shown["options"].items() if not words["meaning"]]
    assert not unexplained, f"options of {name} that `Args:` leaves out: {unexplained}"


def test_every_requirement_has_a_description():
    assert list(REQUIREMENT_DESCRIPTIONS) == [field.name for field in fields(Requirements)]


def test_given_options_are_shown(capsys):
    run(["list", "strategies", "parameter_server:servers=4", "--details"])
    shown = capsys.readouterr().out
    assert "servers = 4" in shown and "overlap = false" in shown
    assert "w_s <- w_s - lr" in shown and "parameter_server and ddp" in shown


def test_details_end_with_the_paper(capsys):
    run(["list", "strategies", "local_sgd", "--details"])
    source = unwrapped(capsys.readouterr().out.partition("\nSource\n")[2])
    assert source.startswith("Sebastian U. Stich") and "the default period is our choice)" in source


def test_as_json(capsys):
    run(["list", "strategies", "ddp:bucket_size=none", "--json"])
    shown = json.loads(capsys.readouterr().out)
    assert shown["options"]["bucket_size"]["value"] == "none"
    assert shown["needs"] == ["attachable"]
    assert shown["lost worker"].endswith("the others continue") and shown["resize"] == "resumes from a checkpoint"


@pytest.mark.extended
@pytest.mark.parametrize("name", ["strategies", "clusters", "tasks", "workloads"])
def test_lists_give_a_line_and_a_source_each(name, capsys):
    code, out, _ = run_cli(capsys, "list", name, "--json")
    rows = json.loads(out)
    assert code == 0 and rows == sorted(rows, key=lambda row: (row["summary"].startswith("device: "), row["name"]))
    keys = ["name", "summary", "source", *(["effect", "lost worker"] if name == "strategies" else [])]
    assert all(list(row) == keys and all(row.values()) for row in rows)
    listed = re.findall(r"^  (\S+)", run_cli(capsys, "list", name)[1], re.MULTILINE)
    assert sorted(listed) == sorted(row["name"] for row in rows)
    details = unwrapped(run_cli(capsys, "list", name, "--details")[1])
    assert all(unwrapped(f"source: {row['source']}") in details for row in rows)


def test_strategy_list_shows_lost_worker_behavior(capsys):
    rows = {row["name"]: row["lost worker"] for row in json.loads(run_cli(capsys, "list", "strategies", "--json")[1])}
    assert rows["adpsgd"] == "the run ends and can be resumed; in a simulation, the others continue"
    assert rows["fsdp"] == "the run ends and can be resumed"


def test_a_size_in_place_of_a_gpu_is_answered_with_the_cards_of_that_size(capsys):
    code, _, error = run_cli(capsys, "list", "gpus", "24GB")
    assert code and "rtx-4090" in error and "a10g" in error and "rtx-5090" not in error


def test_gpus_are_listed_by_memory(capsys):
    devices = unwrapped(run_cli(capsys, "list", "gpus")[1])
    assert devices.index(" t4 ") < devices.index(" rtx-4090 ") < devices.index(" b300 ")
    assert " t4 15 GiB at 320 GB/s, fp32 8.1 TFLOP/s, fp16 65 TFLOP/s, 70 W" in devices


def test_a_device_shows_its_constants_and_how_a_cluster_file_names_it(capsys):
    lines = run_cli(capsys, "list", "clusters", "t4", "--details")[1].splitlines()
    assert lines[0] == 't4  a device; a cluster file names it: device = "t4"'
    assert lines[1].startswith("source: NVIDIA T4 data sheet")
    assert ["memory_bandwidth", "320", "GB/s"] in [line.split() for line in lines]
    shown = json.loads(run_cli(capsys, "list", "gpus", "T4", "--json")[1])
    assert {"key": "memory_bandwidth", "value": "320 GB/s"} in shown["constants"]


def test_workload_list_shows_parameter_count(capsys):
    assert "25.6M parameters" in run_cli(capsys, "list", "workloads")[1]


@pytest.mark.parametrize(("kind", "name"), [("tasks", "digits"), ("workloads", "resnet50")])
def test_a_name_selects_one_row(kind, name, capsys):
    (row,) = [row for row in json.loads(run_cli(capsys, "list", kind, "--json")[1]) if row["name"] == name]
    assert json.loads(run_cli(capsys, "list", kind, name, "--json")[1]) == row


def test_an_alias_shows_its_strategy(capsys):
    assert json.loads(run_cli(capsys, "list", "strategies", "ring", "--json")[1])["strategy"] == "ddp:exchange=ring"


@pytest.mark.parametrize(
    ("args", "intended"),
    [(["task"], "tasks"), (["tasks", "digit"], "digits"), (["strategies", "local_sdg"], "local_sgd")],
)
def test_unknown_name_is_rejected_with_the_closest(args, intended):
    error = rejection("list", *args)
    assert isinstance(error, UnknownNameError) and closest_name(error.given, error.known) == intended
