"""`geartrain.plan` for rented GPUs: time, cost, the choice of hardware, and the files that it writes."""

import json
import re
import shlex
import tomllib
from dataclasses import replace
from importlib import import_module

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError, InsufficientMemoryError
from geartrain.common.options import Option
from geartrain.planning.timeline import step_timeline_figure
from geartrain.simulator.cluster import typical_cluster
from tests.planning.cli.test_plan import run

LLAMA = "llama3-8b:num_layers=8,seq_len=4096"
LARGE_LORA = {"workload": "llama3-70b:tuning=lora,seq_len=2048", "tokens": "20M", "framework": "transformers"}


@pytest.fixture(scope="module")
def result():
    return gt.plan(workload=LLAMA, gpu="h100", workers=2, batch=8, tokens="10B", price=2.5)


def test_summary_fits_one_screen(result):
    lines = str(result).splitlines()
    assert len(lines) <= 12 and max(map(len, lines)) <= 80
    assert {"Layout", "Batch", "Memory", "Speed", "Time", "Cost", "Assumes", "Accuracy"} <= {
        line[:9].strip() for line in result.details().splitlines()
    }


def test_time_and_cost_follow_from_the_step_time(result):
    answer = result.as_json()
    hours = 10e9 / (8 * 4096) * result.run.predict().step_time / 3600
    # At 1 GB/s, one worker writes the model, and each its part of the weights and of two moments.
    trained_gigabytes = result.plan.request.workload.gradient_bytes / 1e9
    assert 2.49 < answer["saving_time"] / trained_gigabytes < 4.01
    hours += (300 + answer["saving_time"]) / 3600
    assert answer["total_time"] == pytest.approx(3600 * hours, rel=1e-4)
    assert answer["cost"] == pytest.approx(2 * 2.5 * hours, rel=1e-4)
    assert answer["cost_range"][0] < answer["cost"] < answer["cost_range"][1]


def test_the_time_of_a_task_includes_its_evaluation_and_the_clusters_start(result):
    length = replace(result.job.length, eval_samples=80)
    plan = replace(result.plan, request=replace(result.plan.request, gpu=None))
    job = replace(result.job, length=length, plan=plan)
    assert job.startup_seconds == plan.request.cluster.recovery.restart == 60
    forward_of_ten_batches = 10 * plan.best.step_time / 3
    assert 0.5 < job.evaluation_seconds / forward_of_ten_batches <= 2  # one worker may evaluate for both
    parts = job.num_steps * plan.best.step_time + 60 + job.evaluation_seconds + job.saving_seconds
    assert job.seconds == pytest.approx(parts, rel=1e-9)


def test_language_model_is_planned_in_bf16_and_says_so():
    plan = gt.plan(workload="llama2-7b:num_layers=2", cluster="dgx-h100", workers=1, batch=2)
    usual = gt.Run(
        workload="llama2-7b:num_layers=2,dtype=bf16_mixed,attention=fused", cluster="dgx-h100", workers=1, batch=2
    )
    assert plan.run.predict().step_time <= usual.predict().step_time
    assert "bf16 mixed precision, fused attention" in str(plan)


def test_megatron_alternative_uses_its_own_kernels(result):
    emitted = gt.plan(workload=LLAMA, gpu="h100", workers=2, batch=8, emit="megatron")
    assert emitted.run.to_spec().framework_profile.name == "megatron"
    assert emitted.job.throughput > result.job.throughput


def test_saved_files_reproduce_the_plan(result, tmp_path, capsys):
    folder, step_time = result.save(tmp_path), result.plan.best.step_time
    _, output = run([*shlex.split(json.loads((folder / "plan.json").read_text())["command"])[1:], "--json"], capsys)
    assert json.loads(output.out)["predictions"][0]["step_time"] == step_time
    page = (folder / "plan.html").read_text()
    assert all(text in page for text in ("CUDA context", 'class="timeline"', "Alternatives", "bf16 mixed precision"))


def test_timeline_of_a_pipeline_starts_with_the_bubble(result):
    pipeline = next(item for item in (result.plan.best, *result.plan.runners_up) if item.layout and item.layout.pp == 2)
    data = step_timeline_figure(pipeline).timeline.data
    first, second = (row["bands"][0] for row in data["rows"])
    assert data["kinds"][first[0][2]] == "compute"
    assert "wait" in [data["kinds"][interval[2]] for interval in second[:2]]
    assert max(sum(interval[1] for interval in row) for row in (first, second)) == pytest.approx(
        pipeline.step_time * 1e9
    )


@pytest.mark.parametrize(("a100_price", "cheapest"), [(0.5, "a100"), (3, "h100")])
def test_prices_decide_the_gpu(a100_price, cheapest):
    plan = gt.plan(
        workload=LLAMA, gpu="h100,a100,rtx-3090", workers=1, price={"h100": 3, "a100": a100_price, "3090": 9}
    )
    assert plan.job.hardware.startswith(f"1 x {cheapest}")


def test_rows_that_look_better_than_the_choice_are_explained():
    options = {"workload": LLAMA, "workers": 1, "batch": 1, "tokens": "1B", "framework": "transformers"}
    deadline = 1.01 * max(gt.plan(**options, gpu=gpu).job.time_range[1] for gpu in ("h100", "mi300x"))
    plan = gt.plan(**options, gpu="h100,a100,mi300x", price={"h100": 9, "a100": 1}, max_time=deadline)
    assert plan.job.hardware == "1 x h100-sxm5"
    assert plan.skipped == {
        "exceeds max_time": ["1 x a100-sxm4-80gb"],
        "no list price; give price": ["1 x mi300x"],
    }


@pytest.mark.extended
def test_survey_of_all_gpus_does_not_join_pcie_servers(monkeypatch):
    gpus = ["rtx-3090", "b200-sxm"]
    monkeypatch.setattr(import_module("geartrain.planning.plan"), "list_priced_gpus", lambda price: gpus)
    plan = gt.plan(workload="llama3-70b:num_layers=32,seq_len=512", framework="transformers", batch=8)
    assert plan.plan.request.gpu == "b200-sxm" and "more than one server" in plan.infeasible["rtx-3090"]


def test_survey_of_all_gpus_offloads_within_one_pcie_server(monkeypatch):
    monkeypatch.setattr(import_module("geartrain.planning.plan"), "list_priced_gpus", lambda price: ["rtx-3090"])
    best = gt.plan(**LARGE_LORA).plan.best
    assert best.ranks <= 8 and best.layout.cpu_offload


def test_tight_layout_gives_way_to_faster_offloading():
    two = gt.plan(**LARGE_LORA, gpu="a6000", workers=2).job
    four = gt.plan(**LARGE_LORA, gpu="a6000", workers=4).job
    assert four.seconds < two.seconds


@pytest.mark.parametrize("batch", [6, 24])
def test_deadline_is_met_with_a_count_that_divides_the_batch(batch):
    workload = "llama3-8b:tuning=lora,seq_len=2048"
    options = {"workload": workload, "gpu": "a100", "tokens": "50M", "batch": batch, "framework": "transformers"}
    deadline = 1.01 * gt.plan(**options, workers=batch).job.time_range[1]
    assert gt.plan(**options, max_time=deadline).plan.best.ranks == batch


@pytest.mark.extended
def test_memory_is_found_with_a_count_that_divides_the_batch():
    plan = gt.plan("qwen3-32b", seq_len=2048, gpu="b200", batch=10, tokens="50M", framework="transformers").plan
    assert plan.best.ranks == 5


def test_max_time_adds_gpus():
    options = {"workload": LLAMA, "gpu": "h100", "tokens": "1B", "framework": "transformers"}
    relaxed = gt.plan(**options).job
    hurried = gt.plan(**options, max_time=relaxed.seconds / 3).job
    assert hurried.plan.best.ranks > relaxed.plan.best.ranks and hurried.time_range[1] <= relaxed.seconds / 3
    with pytest.raises(ConfigurationError) as caught:
        gt.plan(**options, workers=1, max_time="1 min")
    assert caught.value.options == (Option("max_time"), Option("workers"))


def test_suggested_device_count_fits():
    options = {"workload": "llama3-8b", "gpu": "a100-40gb", "framework": "transformers"}
    with pytest.raises(InsufficientMemoryError) as caught:
        gt.plan(**options, workers=1)
    assert caught.value.missing_bytes > 2**30
    enough = int(re.search(r'gpu="(\d+)x', str(caught.value))[1])
    best = gt.plan(**options, workers=enough).plan.best
    assert best.analytical.fits and not best.layout.cpu_offload and enough <= 16


@pytest.mark.extended
def test_one_rented_gpu_cannot_offload_to_the_whole_host():
    with pytest.raises(InsufficientMemoryError):
        gt.plan(workload="llama3-70b:num_layers=24", gpu="h100", workers=1, batch=1, framework="deepspeed")


@pytest.mark.extended
def test_one_command_finds_gpus_and_writes_a_lora_config(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    command = "plan --workload llama3-8b:tuning=lora,seq_len=2048 --tokens 50M --emit accelerate --json"
    code, output = run(command.split(), capsys)
    answer = json.loads(output.out)
    costs = [job["cost"] for job in answer["compared"] if job["verdict"] == "fits"]
    assert code == 0 and len(costs) > 7 and answer["cost"] <= 1.02 * min(costs)
    assert (tmp_path / "plan-accelerate" / "lora_config.json").is_file()


def test_emitted_deepspeed_config_is_read_back_as_the_same_run(tmp_path):
    plan = gt.plan(workload=LLAMA, gpu="h100", workers=4, batch=32, emit="deepspeed")
    (tmp_path / "ds.json").write_text(plan.config_files["deepspeed.json"])
    checkpointing = plan.plan.best.layout.activation_checkpoint
    (step,) = gt.predict(
        workload=LLAMA, gpu="h100", strategies=f"{tmp_path}/ds.json:activation_checkpoint={checkpointing}"
    )
    assert (step.spec.ranks, step.spec.batch) == (4, 32)
    assert step.step_time == pytest.approx(plan.plan.best.step_time)


@pytest.mark.extended
def test_emitted_config_trains_the_planned_run(tmp_path, capsys):
    plan = gt.plan(task="digits", gpu="h100", workers=2, emit="geartrain")
    (tmp_path / "train.toml").write_text(plan.config_files["train.toml"])
    script = plan.config_files["train.sh"].replace("$here", str(tmp_path))
    words = shlex.split(script[script.index(" geartrain train") :].replace("\\\n", ""))[1:-1]
    assert run([*words, "--steps=2", f"--out={tmp_path}", "--engine=simulated", "--cluster=dgx-h100"], capsys)[0] == 0
    trained = tomllib.loads((tmp_path / "run.toml").read_text())
    best = plan.plan.best
    assert (trained["strategy"], trained["workers"], trained["batch"]) == (str(best.strategy), 2, best.batch)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"emit": "accelerate", "workload": f"{LLAMA},optimizer=sgd"}, "optimizer=sgd"),
        ({"emit": "torchtitan"}, "qwen3-8b"),
        ({"emit": "megatron", "workload": f"{LLAMA},tuning=lora"}, "tuning=lora"),
        ({"emit": "accelerate", "framework": "transformers:compile=true"}, "compile=true"),
        ({"emit": "deepspeed", "batch": 3}, "batch of 3"),
    ],
)
def test_what_the_target_cannot_express_is_rejected(options, message):
    with pytest.raises(ConfigurationError, match=message):
        gt.plan(**{"workload": LLAMA, "gpu": "h100", "workers": 2, **options})


def test_small_cluster_needs_no_worker_count():
    servers = typical_cluster("h100", 2, gpus_per_node=2)
    workstation = servers.model_copy(update={"nodes": (servers.nodes[0].model_copy(update={"count": 1}),)})
    plan = gt.plan(workload=LLAMA, cluster=workstation, framework="deepspeed", tokens="1B", max_time="7d")
    assert plan.run.workers == 2


def test_one_hint_leads_to_the_config_of_an_image_model():
    options = {"gpu": "h100", "workers": 1, "batch": 8, "emit": "accelerate"}
    with pytest.raises(ConfigurationError) as caught:
        gt.plan(workload="alexnet", **options)
    advised = re.search(r"options (\S+),", str(caught.value))[1]
    files = gt.plan(workload=f"alexnet:{advised}", **options).config_files
    assert json.loads(files["training_args.json"])["dataloader_num_workers"] > 0


def test_many_pcie_cards_lose_to_a_slightly_dearer_but_certain_plan():
    options = {"workload": "llama3-8b:seq_len=2048", "tokens": "20M", "batch": 32, "framework": "deepspeed"}
    plan = gt.plan(**options, gpu="4090,h100", workers=[4, 16])
    assert plan.job.hardware == "4 x h100-sxm5" and set(plan.as_json()["skipped"]) == {"4 x rtx-4090", "16 x rtx-4090"}


@pytest.mark.extended
def test_card_without_a_price_is_planned_alone_unless_a_deadline_needs_more():
    job = {"workload": "gpt2-medium", "gpu": "1080ti", "tokens": "50M"}
    alone = gt.plan(**job)
    assert alone.plan.best.ranks == 1
    assert gt.plan(**job, max_time=alone.job.seconds).plan.best.ranks > 1
