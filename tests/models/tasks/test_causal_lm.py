"""Fine-tunes causal language models, and checks the saved result with Transformers alone."""

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch
from typer.testing import CliRunner

import geartrain as gt
from geartrain.cli.app import app
from geartrain.common.errors import TaskError
from geartrain.models.tasks.registry import get_task

SEQ_LEN = 8
SENTENCE = "the small gear turns the large gear and the large gear turns the wheel . "


@pytest.fixture
def text(tmp_path):
    (tmp_path / "text.txt").write_text(SENTENCE * 30)
    return tmp_path / "text.txt"


@pytest.fixture
def tiny_model(tmp_path):
    transformers = pytest.importorskip("transformers")
    from tokenizers import Tokenizer, models, pre_tokenizers

    tokenizer = Tokenizer(models.WordLevel({word: index for index, word in enumerate(sorted(set(SENTENCE.split())))}))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(tmp_path / "tiny")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=10, max_position_embeddings=512, tie_word_embeddings=True, **sizes)
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path / "tiny")
    return tmp_path / "tiny"


@torch.no_grad()
def held_out_loss(model, text):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokens = torch.tensor(AutoTokenizer.from_pretrained(model)(text.read_text())["input_ids"])
    sequences = tokens.unfold(0, SEQ_LEN, SEQ_LEN)
    held_out = sequences[-(len(sequences) // 20) :]
    return AutoModelForCausalLM.from_pretrained(model)(held_out, labels=held_out).loss.item()


@pytest.mark.parametrize(("strategy", "lora_rank"), [("fsdp", 0), ("fsdp", 2), ("diloco:period=3", 2)])
def test_saved_model_has_the_reported_loss(strategy, lora_rank, tiny_model, text, tmp_path):
    pytest.importorskip("peft")
    task = f"causal-lm:model={tiny_model},text={text},seq_len={SEQ_LEN},lr=1e-2,warmup_steps=2,lora_rank={lora_rank}"
    options = {"workers": 2, "batch": 4, "steps": 4, "engine": "simulated", "cluster": "ethernet-10g"}
    loss = gt.train(task, strategy=strategy, out=tmp_path / "run", **options).metrics["loss"]
    assert held_out_loss(tmp_path / "run" / "model", text) == pytest.approx(loss, rel=1e-5)
    assert loss < held_out_loss(tiny_model, text) - 0.01


@pytest.mark.extended
def test_tied_weights_groups_and_schedule_survive_changes_of_layout(tiny_model, text, tmp_path):
    task = get_task(f"causal-lm:model={tiny_model},text={text},seq_len={SEQ_LEN},lr=1e-2,warmup_steps=2,decay_steps=6")
    options = {"batch": 8, "engine": "simulated", "cluster": "ethernet-10g", "evaluate": False}
    for steps, strategy in enumerate(["ddp", "pipeline", "tensor_parallel", "ddp"], start=1):
        result = gt.train(task, strategy=strategy, workers=2, steps=steps, out=tmp_path / "run", resume=True, **options)
    expected = gt.train(task, workers=1, steps=4, **options).model
    torch.testing.assert_close(result.model.state_dict(), expected.state_dict(), atol=1e-4, rtol=0)


def test_invalid_options_raise(tiny_model, text, tmp_path):
    rejected = {
        f"model={tiny_model}": "needs a model and a text",
        f"model={tmp_path},text={text}": "cannot load model",
        f"model={tiny_model},text=missing.txt": "cannot read text file",
        f"model={tiny_model},text={text},seq_len=400": "has 450 tokens",
        f"model={tiny_model},text={text},seq_len=600": "give at most 512",
        f"model={tiny_model},text={text},lr=fast": "expected a number",
    }
    for options, message in rejected.items():
        with pytest.raises(TaskError, match=message):
            get_task(f"causal-lm:{options}")


def kill_when_exists(command, path):
    # Huge pages: with so few tokens, page faults would dominate a step.
    with subprocess.Popen(command, env={**os.environ, "THP_MEM_ALLOC_ENABLE": "1"}) as process:
        try:
            while not path.exists():
                assert process.poll() is None, "the run ended before its first checkpoint"
                time.sleep(0.05)
        finally:
            children = psutil.Process(process.pid).children(recursive=True) if process.poll() is None else []
            for victim in (process, *children):
                with suppress(psutil.NoSuchProcess):
                    victim.kill()


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("strategy", ["fsdp", "diloco:period=2"])
def test_distilgpt2_is_fine_tuned_across_a_kill(strategy, text):
    pytest.importorskip("transformers")
    model = "distilbert/distilgpt2"
    try:
        pretrained_loss = held_out_loss(model, text)
    except OSError:
        pytest.skip(f"{model} is not installed and cannot be downloaded")
    with tempfile.TemporaryDirectory() as folder:  # unlike tmp_path, this frees the gigabytes of checkpoints at once
        out = Path(folder)
        task = f"causal-lm:model={model},text={text},seq_len={SEQ_LEN}"
        flags = ["--strategy", strategy, "--workers", "2", "--batch", "2", "--steps", "2", "--out", folder, "--json"]
        command = [sys.executable, "-m", "geartrain", "train", "--task", task, *flags]
        kill_when_exists([*command, "--checkpoint-every", "1"], out / "checkpoints" / "step-00000001")
        assert not (out / "model").exists()
        resumed = CliRunner().invoke(app, [*command[3:], "--resume", "--checkpoint-every", "0"], catch_exceptions=False)
        result = json.loads(resumed.stdout)
        saved_loss = held_out_loss(result["model"], text)
    print(f"pretrained {pretrained_loss}, reported {result['metrics']['loss']}, from_pretrained {saved_loss}")
    assert result["resumed_from"] == 1 and list(result["losses"]) == ["1", "2"]
    assert saved_loss == pytest.approx(result["metrics"]["loss"], rel=1e-5) and saved_loss < pretrained_loss
