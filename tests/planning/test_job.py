"""One description of a job gives the same answers in `plan`, `predict` and sweeps, and all advice can be followed."""

import json
import os
import runpy
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

import geartrain as gt
from geartrain.auto.layout_search.space import LAYOUTS_BY_FRAMEWORK
from geartrain.common.errors import ConfigurationError, InsufficientMemoryError
from geartrain.planning.summary import time_and_cost_table
from geartrain.simulator.models.hf_download import load_hf_config
from geartrain.tasks.causal_lm.documents import load_documents
from geartrain.tasks.hf_config_file import block_hf_hub_requests
from tests.planning.cli.test_plan import run
from tests.planning.test_job_length import LAYERS, write_records
from tests.printed_text import unwrapped
from tests.runtime.launch.launching import free_port

LORA = {"workload": "qwen3-8b", "lora": True, "seq_len": 2048}

JOBS = st.fixed_dictionaries(
    {
        "workload": st.sampled_from(["llama3.2-1b", "qwen3-4b", "llama3-8b"]),
        "seq_len": st.sampled_from([2048, 4096]),
        "gpu": st.builds("{}x{}".format, st.sampled_from([1, 2, 3, 8]), st.sampled_from(["4090", "l40s", "h100"])),
        "framework": st.sampled_from(["transformers", "deepspeed"]),
    },
    optional={
        "lora": st.booleans(),
        "qlora": st.booleans(),
        "micro_batch": st.sampled_from([1, 2]),
        "batch": st.just(48),
        "gradient_checkpointing": st.booleans(),
        "fused_loss": st.booleans(),
    },
)


def assert_short(answer):
    lines = str(answer).splitlines()
    assert len(lines) <= 22 and max(map(len, lines)) <= 80


@pytest.mark.extended
@settings(
    max_examples=25,
    deadline=None,
    derandomize=True,
    phases=[Phase.explicit, Phase.generate],
    report_multiple_bugs=False,
)
@given(JOBS)
@example({"workload": "qwen3-4b", "seq_len": 2048, "framework": "transformers", "gpu": "3x4090", "fused_loss": True})
@example({"workload": "llama3.2-1b", "qlora": True, "seq_len": 4096, "framework": "deepspeed", "gpu": "3xl40s"})
def test_random_job_gets_an_answer_and_its_advice_holds(job):
    (step,) = gt.predict(**job)
    assert_short(step)
    for remedy in step.remedies:
        (changed,) = gt.predict(**job | remedy.options)
        promised = remedy.steps[-1]
        assert (changed.verdict, changed.peak_memory.required) == ("fits", promised.memory_required)
        assert changed.step_time == pytest.approx(promised.step_time)
    try:
        result = gt.plan(**job)
    except InsufficientMemoryError:
        assert step.verdict != "fits" or "batch" not in job
        return
    assert_short(result)
    json.dumps(result.as_json())
    best = result.plan.best
    chosen = {
        "micro_batch": best.layout.microbatch_size,
        "batch": best.batch,
        "gradient_checkpointing": best.activation_checkpoint is not None,
        "fused_loss": "use_liger_kernel" in result.config_files["training_args.json"],
    }
    assert all(job.get(name, value) == value for name, value in chosen.items())
    if result.path:
        assert result.path.steps[-1].memory_required == best.analytical.peak_memory.required
    if result.safe_fit:
        assert_advice_cures_tight_plan(result, job)


@pytest.mark.extended
def test_table_of_gpus_gives_the_range_of_memory_of_the_headline():
    result = gt.plan(**LORA, gpu="1xh100")
    low, high = result.job.as_json()["memory_range"]
    shown = f"{low / 2**30:.3g} to {high / 2**30:.3g} of 80 GiB"
    (cell,) = time_and_cost_table([result.job], result.job).columns[-1].cells
    assert high > low and str(cell) == shown and shown in str(result).splitlines()[0]


def assert_advice_cures_tight_plan(result, job):
    advice = {name: value for name, value in result.safe_fit.options.items() if name not in ("strategies", "batch")}
    assert result.job.is_memory_tight and not gt.plan(**job | advice).job.is_memory_tight


@pytest.mark.extended
def test_a_plan_that_may_not_fit_offers_one_that_does(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "phi3", "sliding_window": 2047}))
    job = {"gpu": "1xa6000", "optimizer": "adamw8bit", "seq_len": 4096, "dtype": "bf16", "examples": 10_000}
    job["workload"] = str(tmp_path)
    assert_advice_cures_tight_plan(gt.plan(**job), job)


@pytest.mark.extended
@pytest.mark.parametrize(("gpu", "kv_heads", "is_needed"), [("t4", 8, True), ("t4", 32, False), ("l4", 8, False)])
def test_grouped_attention_before_ampere_needs_a_new_pytorch(gpu, kv_heads, is_needed):
    result = gt.plan(f"llama3.2-1b:num_layers=2,num_kv_heads={kv_heads}", lora=True, seq_len=512, gpu=f"1x{gpu}")
    assert ("2.14 " in str(result)) == is_needed


def test_flags_arguments_and_workload_options_agree(capsys):
    _, output = run(["predict", "qwen3-8b", "--lora", "--seq-len=2048", "--gpu=2xh100", "--batch=2", "--json"], capsys)
    spelled_out = gt.Run(workload="qwen3-8b:tuning=lora,seq_len=2048", gpu="2xh100", batch=2, framework="transformers")
    expected = spelled_out.predict().step_time
    assert json.loads(output.out)["predictions"][0]["step_time"] == expected
    assert gt.predict(**LORA, gpu="h100", workers=2, batch=2)[0].step_time == expected
    one = LORA | {"gpu": "1xh100", "batch": 4, "micro_batch": 2, "gradient_checkpointing": True}
    assert gt.plan(**one).plan.best.step_time == gt.predict(**one)[0].step_time


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("seq_len", [2048, 4096]),
        ("gpu", ["1x4090", "2xh100"]),
        ("micro_batch", [1, 2]),
        ("gradient_checkpointing", [False, True]),
        ("fused_loss", [False, True]),
        ("framework", ["transformers", "deepspeed"]),
        ("workload", ["qwen3-4b", "llama3-8b"]),
    ],
)
def test_point_of_a_sweep_is_the_prediction_of_that_job(name, values):
    job = LORA | {"gpu": "1xh100", "batch": 2}
    swept = [point.fastest.step_time for point in gt.sweep({name: values}, **job).grid.points]
    assert swept == [gt.predict(**job | {name: value})[0].step_time for value in values]
    assert swept[0] != swept[1]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("job", "argument", "ruled_out"),
    [
        ({"workload": "qwen3-14b", "qlora": True, "seq_len": 8192}, "use_liger_kernel", {"fused_loss": False}),
        ({"workload": "Qwen/Qwen3-1.7B", "seq_len": 2048, "batch": 1}, "optim", {"optimizer": "adamw"}),
    ],
)
def test_search_turns_on_what_the_job_needs(job, argument, ruled_out):
    assert argument in json.loads(gt.plan(**job, gpu="1x4090").config_files["training_args.json"])
    with pytest.raises(InsufficientMemoryError):
        gt.plan(**job, gpu="1x4090", **ruled_out)


@pytest.mark.extended
@pytest.mark.parametrize(("model", "flag"), [("Qwen/Qwen3-8B", "--lora"), ("Qwen/Qwen3-14B", "--qlora")])
def test_each_way_out_of_a_failed_plan_leads_to_a_plan(model, flag, capsys):
    command = ["plan", model, "--seq-len", "2048", "--gpu", "1x4090"]
    code, output = run(command, capsys)
    ways = [line.partition("fits with ")[2].split() for line in output.err.splitlines() if "fits with " in line]
    assert code == 2 and [way[0] for way in ways] == [flag, "--gpu"]
    assert [run([*command, *way], capsys)[0] for way in ways] == [0, 0]


@pytest.mark.extended
def test_trainer_keeps_the_state_of_embeddings_in_32_bits():
    # Simulating this job's files, with bitsandbytes 0.51, gave 2.42 GiB.
    job = {"seq_len": 2048, "optimizer": "adamw_bnb_8bit", "framework": "transformers", "batch": 1}
    (step,) = gt.predict("llama3.2-1b:num_layers=4", gpu="1x4090", **job)
    assert step.peak_memory.kinds["optimizer"] / 2**30 == pytest.approx(2.42, rel=0.01)


def test_faster_device_is_not_promised_to_a_step_that_waits_for_the_host():
    (step,) = gt.predict("qwen3-0.6b", lora=True, seq_len=2048, gpu="1xh100", batch=1)
    assert step.explanation.bound == "launches"
    assert all(item.gain < 0.2 for item in step.explanation.helps if "devices" in item.change)


@pytest.mark.parametrize("command", ["plan", "predict"])
@pytest.mark.parametrize(
    "words", ["gpt2 --dpo", "gpt2:tuning=grpo", "gpt2 --framework verl", "axolotl.yaml", "train.py", "./unet"]
)
def test_unsupported_jobs_are_advised_to_use_a_task(command, words, workdir, capsys):
    (workdir / "unet").mkdir()
    (workdir / "unet/config.json").write_text('{"_class_name": "UNet2DConditionModel"}')
    code, output = run([command, *words.split(), "--gpu", "2xl40s"], capsys)
    assert code == 2 and "--task FILE.py:NAME" in unwrapped(output.err)


@pytest.mark.parametrize(
    "job",
    [
        {**LORA, "gpu": "2xh100", "workers": 4},
        {**LORA, "gpu": "0xh100"},
        {**LORA, "micro_batch": 0},
        {"task": "digits", "lora": True},
        {"workload": "gpt2", "framework": "transformers", "fused_loss": True},  # Liger has no GPT-2
    ],
)
def test_setting_that_cannot_apply_is_rejected(job):
    for function in (gt.plan, gt.predict):
        with pytest.raises(ConfigurationError):
            function(**{"gpu": "1xh100", **job})


@pytest.fixture
def tokenizer():
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = ["<end>", "user", "assistant", *"abcde"]
    backend = Tokenizer(models.WordLevel({word: index for index, word in enumerate(words)}, "e"))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    template = "{% for m in messages %}{{ m.role }} {{ m.content }} <end> {% endfor %}"
    template += "{% if add_generation_prompt %}assistant {% endif %}"
    return PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<end>", chat_template=template)


QUESTION = {"role": "user", "content": "a b"}
ANSWER = {"role": "assistant", "content": "c"}


@pytest.mark.extended
@pytest.mark.parametrize(
    "record",
    [
        {"instruction": "a", "input": "b", "output": "c", "text": "d"},
        {"instruction": "a b", "input": "", "chosen": "c", "rejected": "d"},
        {"prompt": "a b", "chosen": "c", "rejected": "d"},
        {"prompt": [QUESTION], "chosen": [ANSWER], "rejected": []},
        {"prompt": "a b", "chosen": [QUESTION, ANSWER], "rejected": []},
        {"conversations": [{"from": "human", "value": "a b"}], "chosen": {"from": "gpt", "value": "c"}},
    ],
)
def test_alpaca_and_preference_records_are_read_as_their_conversation(record, tokenizer, tmp_path):
    (document,), notes = load_documents(str(write_records(tmp_path, [record])), tokenizer, 64)
    assert tokenizer.decode(document.tokens) == "user a b <end> assistant c <end>"
    assert tokenizer.decode(document.tokens[document.trained]) == "c <end>"
    assert bool(notes) == ("chosen" in record)


@pytest.fixture
def write_job(tokenizer, tmp_path, monkeypatch):
    """A function that plans LoRA of a model on some records, and returns the plan and the globals of its script."""
    from accelerate.state import AcceleratorState

    def write(model, records):
        model.save_pretrained(tmp_path)
        tokenizer.pad_token = tokenizer.eos_token
        tokenizer.save_pretrained(tmp_path)
        data = write_records(tmp_path, records)
        job = {"lora": True, "seq_len": 16, "dtype": "fp32", "epochs": 2, "batch": 4, "gpu": "1xh100"}
        result = gt.plan(str(tmp_path), data=data, **job)
        for name, text in result.config_files.items():
            (tmp_path / name).write_text(text)
        return result, runpy.run_path(str(tmp_path / "train.py"))

    monkeypatch.setattr("sys.argv", ["train.py"])
    yield write
    AcceleratorState._reset_state(reset_partial_state=True)


def tiny_model(head, model_type, vocab_size=8):
    import transformers

    config = transformers.AutoConfig.for_model(model_type, **LAYERS, vocab_size=vocab_size, decoder_start_token_id=0)
    return getattr(transformers, f"AutoModelFor{head}").from_config(config)


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("head", "model_type", "records"),
    [
        ("CausalLM", "llama", [{"instruction": "a b", "output": "c"}] * 16),
        ("Seq2SeqLM", "t5", [{"prompt": "a b ", "completion": "c d e"}] * 8),
        ("MaskedLM", "bert", [{"text": "a b", "label": label} for label in "xyzx" * 2]),
    ],
)
def test_written_script_trains_the_planned_steps_and_keeps_its_result(head, model_type, records, write_job, tmp_path):
    from safetensors.torch import load_file

    result, script = write_job(tiny_model(head, model_type), records)
    script["main"]()
    assert (tmp_path / f"trained/checkpoint-{result.job.num_steps}").is_dir()
    assert all(weight.any() for weight in load_file(tmp_path / "trained/adapter_model.safetensors").values())
    with pytest.raises(SystemExit):
        script["main"]()


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("model_type", "is_packed"), [("llama", True), ("bloom", False)])
def test_examples_of_the_written_script_do_not_see_each_other(model_type, is_packed, write_job, tokenizer):
    result, script = write_job(tiny_model("CausalLM", model_type), [{"text": "a b c"}] * 8)
    assert result.job.length.is_packed == is_packed == ("attention=padded" in result.plan.request.workload.name)
    job = script["read_settings"]("job.json")
    samples, collate = script["load_samples"](job, job["data"], tokenizer)
    assert len(samples) == result.job.length.samples
    logits = script["load_model"](job, job["model"])(**collate(list(samples))).logits.reshape(8, -1)
    assert logits.allclose(logits[0], atol=1e-5)


def test_plan_is_made_for_each_varied_value(capsys):
    _, output = run(["plan", "qwen3-8b", "--lora", "--seq-len=2048", "--vary=gpu=1xh100,1x3070", "--json"], capsys)
    large, small = json.loads(output.out)["plans"]
    assert large["step_time"] == gt.plan(**LORA, gpu="1xh100").plan.best.step_time
    assert "error" in small or small["layout"]["cpu_offload"]


def test_copy_that_cannot_be_downloaded_gets_the_dimensions_of_its_original():
    with block_hf_hub_requests():
        assert load_hf_config("somebody/Meta-Llama-3.1-8B-Instruct-bnb-4bit")["intermediate_size"] == 14336
        with pytest.raises(ConfigurationError):
            load_hf_config("somebody/Llama-3.1-8B-pruned")


def run_launch_script(folder, *arguments):
    """Run the plan's train.sh with its real launcher, on the CPU."""
    environ = {
        **os.environ,
        "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]]),
        "PYTHONPATH": str(Path(__file__).parents[2]),
        "PET_MASTER_PORT": str(free_port()),
        "CUDA_VISIBLE_DEVICES": "-1",
    }
    subprocess.run(["sh", "train.sh", *arguments], cwd=folder, env=environ, check=True)


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(300)
@pytest.mark.filterwarnings("ignore")
def test_dry_run_trains_without_weights_or_data_and_saves_nothing(write_job, tmp_path, capfd):
    _, script = write_job(tiny_model("CausalLM", "llama", vocab_size=100), [{"text": "a b c"}] * 8)
    (tmp_path / "model.safetensors").unlink()
    Path(script["read_settings"]("job.json")["data"]).unlink()
    run_launch_script(tmp_path, "--dry-run")
    assert "train_loss" in capfd.readouterr().out
    assert not list(tmp_path.glob("trained/*"))


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("framework", "lora"),
    [("transformers", True), ("transformers", False), pytest.param("deepspeed", False, marks=pytest.mark.newest_torch)],
)
def test_written_script_saves_whole_trained_weights_when_sharded(framework, lora, tokenizer, tmp_path, monkeypatch):
    from safetensors.torch import load_file

    space = LAYOUTS_BY_FRAMEWORK[framework]
    sharded = replace(space, shardings=("zero3",), supports=lambda layout: layout.dp_shard == 2)
    monkeypatch.setitem(LAYOUTS_BY_FRAMEWORK, framework, sharded)
    model = tiny_model("CausalLM", "llama")
    model.save_pretrained(tmp_path)
    tokenizer.save_pretrained(tmp_path)
    data = write_records(tmp_path, [{"text": "a b c"}] * 16)
    job = {"lora": lora, "seq_len": 16, "dtype": "fp32", "batch": 2, "gpu": "2xa100"}
    emit = "deepspeed" if framework == "deepspeed" else "accelerate"
    files = dict(gt.plan(str(tmp_path), data=data, emit=emit, **job).config_files)
    files["train.py"] = "import tests.planning.emit.cpu_backend\n" + files["train.py"]
    if framework == "deepspeed":
        monkeypatch.setenv("DS_ACCELERATOR", "cpu")
        shard_pattern = "*_optim_states.pt"
    else:
        files["accelerate.yaml"] += f"main_process_port: {free_port()}\n"
        shard_pattern = "optimizer_0/*.distcp"
    for name, text in files.items():
        (tmp_path / name).write_text(text)

    run_launch_script(tmp_path)

    assert len(list(tmp_path.rglob(shard_pattern))) == 2
    (path,) = tmp_path.glob("trained/*.safetensors")
    if lora:
        adapters = load_file(path)
        assert len(adapters) == 14 and all(weight.any() and min(weight.shape) == 16 for weight in adapters.values())
        return
    saved = load_file(path)
    assert all(0 < (saved[name] - weight).abs().max() < 1e-3 for name, weight in model.state_dict().items())
