"""The options of `predict` mean the same as flags and as arguments, and its advice can be followed."""

import json

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

import geartrain as gt
from geartrain.cli.main import main
from geartrain.common.errors import ConfigurationError
from geartrain.simulator.models.hf_download import load_hf_config
from geartrain.tasks.hf_config_file import block_hf_hub_requests
from tests.printed_text import unwrapped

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


def run(arguments, capsys):
    with pytest.raises(SystemExit) as caught:
        main(arguments)
    return caught.value.code, capsys.readouterr()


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


@pytest.mark.extended
@pytest.mark.parametrize(("gpu", "kv_heads", "is_needed"), [("t4", 8, True), ("t4", 32, False), ("l4", 8, False)])
def test_grouped_attention_before_ampere_needs_a_new_pytorch(gpu, kv_heads, is_needed):
    result = gt.predict(f"llama3.2-1b:num_layers=2,num_kv_heads={kv_heads}", lora=True, seq_len=512, gpu=f"1x{gpu}")
    assert any("2.14 " in caveat for caveat in result[0].caveats) == is_needed


def test_flags_arguments_and_workload_options_agree(capsys):
    _, output = run(["predict", "qwen3-8b", "--lora", "--seq-len=2048", "--gpu=2xh100", "--batch=2", "--json"], capsys)
    spelled_out = gt.Run(workload="qwen3-8b:tuning=lora,seq_len=2048", gpu="2xh100", batch=2, framework="transformers")
    expected = spelled_out.predict().step_time
    assert json.loads(output.out)["predictions"][0]["step_time"] == expected
    assert gt.predict(**LORA, gpu="h100", workers=2, batch=2)[0].step_time == expected


@pytest.mark.extended
def test_trainer_keeps_the_state_of_embeddings_in_32_bits():
    # Simulating the Trainer, with bitsandbytes 0.51, gave 2.42 GiB.
    job = {"seq_len": 2048, "optimizer": "adamw_bnb_8bit", "framework": "transformers", "batch": 1}
    (step,) = gt.predict("llama3.2-1b:num_layers=4", gpu="1x4090", **job)
    assert step.peak_memory.kinds["optimizer"] / 2**30 == pytest.approx(2.42, rel=0.01)


def test_faster_device_is_not_promised_to_a_step_that_waits_for_the_host():
    (step,) = gt.predict("qwen3-0.6b", lora=True, seq_len=2048, gpu="1xh100", batch=1)
    assert step.explanation.bound == "launches"
    assert all(item.gain < 0.2 for item in step.explanation.helps if "devices" in item.change)


@pytest.mark.parametrize(
    "words", ["gpt2 --dpo", "gpt2:tuning=grpo", "gpt2 --framework verl", "axolotl.yaml", "train.py", "./unet"]
)
def test_unsupported_jobs_are_advised_to_use_a_task(words, workdir, capsys):
    (workdir / "unet").mkdir()
    (workdir / "unet/config.json").write_text('{"_class_name": "UNet2DConditionModel"}')
    code, output = run(["predict", *words.split(), "--gpu", "2xl40s"], capsys)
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
    with pytest.raises(ConfigurationError):
        gt.predict(**{"gpu": "1xh100", **job})


def test_copy_that_cannot_be_downloaded_gets_the_dimensions_of_its_original():
    with block_hf_hub_requests():
        assert load_hf_config("somebody/Meta-Llama-3.1-8B-Instruct-bnb-4bit")["intermediate_size"] == 14336
        with pytest.raises(ConfigurationError):
            load_hf_config("somebody/Llama-3.1-8B-pruned")


@pytest.mark.extended
@pytest.mark.parametrize(("model", "limit"), [("gpt2:num_layers=1", 1024), ("bert-base:num_layers=1", 512)])
def test_sequence_longer_than_the_positions_of_a_preset_is_refused(model, limit):
    with pytest.raises(ConfigurationError, match=f"at most {limit}"):
        gt.predict(model, seq_len=limit + 1, gpu="1xh100")


@pytest.mark.extended
@pytest.mark.parametrize(("model_type", "limit"), [("opt", 32), ("roberta", 30), ("llama", None)])
def test_only_a_table_of_positions_limits_the_sequence_of_a_config(model_type, limit, tmp_path):
    config = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "max_position_embeddings": 32}
    (tmp_path / "config.json").write_text(json.dumps({"model_type": model_type, **config}))
    assert gt.predict(str(tmp_path), seq_len=limit or 64, gpu="1xh100", batch=1)[0].fits
    if limit:
        with pytest.raises(ConfigurationError, match=f"at most {limit}"):
            gt.predict(str(tmp_path), seq_len=limit + 1, gpu="1xh100", batch=1)
