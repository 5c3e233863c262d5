"""Follows docs/start/chat.md, with a folder for each machine and loopback between them."""

import json
import runpy
import shlex
import subprocess
import sys
from contextlib import chdir
from pathlib import Path

import pytest
import torch

from tests.docs.pages import PAGES, find_examples
from tests.job_server import require_nats_server
from tests.pool.machines import Machines
from tests.tasks.chats import CHAT_MODEL

pytestmark = [pytest.mark.multi, pytest.mark.timeout(1200)]

PAGE = PAGES["start/chat.md"]
EXAMPLES = list(find_examples(PAGE))


@pytest.fixture
def machines(workdir, monkeypatch):
    """Two folders. The first is the current one, and has the page's files and the chats."""
    pytest.importorskip("peft")
    require_nats_server()
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    folders = [workdir / "first", workdir / "second"]
    for folder in folders:
        folder.mkdir()
    with chdir(folders[0]):
        for example in EXAMPLES:
            if example.kind == "file":
                Path(example.title).write_text(example.source)
        runpy.run_path("make_chats.py")
        yield folders


def train_on_both(machines):
    commands = [shlex.split(example.source)[1:] for example in EXAMPLES if example.kind == "command"]
    invite, join, train, status = commands
    with Machines(machines[0].parent) as pool:
        printed = pool.run("first", *invite, "--address", "127.0.0.1:0").invite
        pool.start("second", *join[:-1], printed).wait_for("Connected")
        assert "has joined" in pool.run("first", *train).output
        pool.run("first", *status)
    assert list(machines[1].iterdir()) == []


def save_tiny_model(machines):
    """Save a model with one token per byte in a folder that has the name of the one on the Hub."""
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    backend = Tokenizer(models.BPE({symbol: index for index, symbol in enumerate(alphabet)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<end>")
    tokenizer.chat_template = (
        "{% for message in messages %}{{ message.role }}:{{ message.content }}<end>{% endfor %}"
        "{% if add_generation_prompt %}assistant:{% endif %}"
    )
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=len(tokenizer), **sizes))
    tokenizer.save_pretrained(machines[0] / CHAT_MODEL)
    model.save_pretrained(machines[0] / CHAT_MODEL)
    return model


def held_out_loss(model, tokenizer):
    """Return the loss that Transformers computes on the last two answers, which are equally long."""
    chats = [json.loads(line)["messages"] for line in Path("chats.jsonl").read_text().splitlines()[-2:]]
    tokens = tokenizer.apply_chat_template(chats, return_tensors="pt")["input_ids"]
    prompt = tokenizer.apply_chat_template(chats[0][:1], add_generation_prompt=True)["input_ids"]
    labels = tokens.clone()
    labels[:, : len(prompt)] = -100
    return model(tokens, labels=labels).loss.item()


@pytest.mark.extended
def test_loaded_model_has_the_loss_that_training_reported(machines):
    base_model = save_tiny_model(machines)
    train_on_both(machines)
    script = runpy.run_path("ask.py")
    loss = held_out_loss(script["model"], script["tokenizer"])
    result = json.loads(Path("runs/chat/run.json").read_text())
    assert loss == pytest.approx(result["quality"]["metrics"]["loss"], rel=1e-4)
    assert loss < held_out_loss(base_model, script["tokenizer"]) - 0.03


@pytest.mark.slow
def test_pretrained_model_learns_the_style_of_the_chats(machines):
    train_on_both(machines)
    answer = subprocess.check_output([sys.executable, "ask.py"], text=True)
    assert "matey" in answer
