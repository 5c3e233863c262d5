"""Fine-tunes causal language models, and checks the saved result with Transformers alone."""

import json
import random
import re
import subprocess
import sys
import time

import pytest
import torch
import torch.nn.functional as F

import geartrain as gt
from geartrain.checkpoint.final_model import save_model
from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.tasks.causal_lm.records import read_records
from geartrain.tasks.registry import get_task
from tests.cli.calls import run_cli
from tests.tasks.chats import CHAT_MODEL, capital_chats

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

    tokenizer = AutoTokenizer.from_pretrained(model)
    pieces = torch.tensor(tokenizer(text.read_text() + (tokenizer.eos_token or ""))["input_ids"]).split(SEQ_LEN)
    pieces = [piece for piece in pieces if len(piece) > 1]
    return mean_loss(
        AutoModelForCausalLM.from_pretrained(model), [(p, p) for p in pieces[-(len(pieces) // 20) :]]
    ).item()


def mean_loss(model, documents):
    """Return the loss over all labels, with each document in a forward pass of its own."""
    losses = []
    for tokens, labels in documents:
        logits = model(tokens[None]).logits[0]
        losses.append(F.cross_entropy(logits[:-1], labels[1:], reduction="none")[labels[1:] != -100])
    return torch.cat(losses).mean()


@pytest.mark.extended
@pytest.mark.parametrize(("strategy", "lora_rank"), [("fsdp", 0), ("fsdp", 2), ("diloco:period=3", 2)])
def test_saved_model_has_the_reported_loss(strategy, lora_rank, tiny_model, text, tmp_path):
    pytest.importorskip("peft")
    task = f"causal-lm:model={tiny_model},data={text},seq_len={SEQ_LEN},lr=1e-2,warmup_steps=2,lora_rank={lora_rank}"
    options = {"workers": 2, "batch": 4, "steps": 4, "engine": "simulated", "cluster": "ethernet-10g"}
    loss = gt.train(task, strategy=strategy, out=tmp_path / "run", **options).quality.metrics["loss"]
    assert held_out_loss(tmp_path / "run" / "model", text) == pytest.approx(loss, rel=1e-5)
    assert loss < held_out_loss(tiny_model, text) - 0.01


@pytest.mark.extended
def test_tied_weights_groups_and_schedule_survive_changes_of_layout(tiny_model, text, tmp_path):
    task = get_task(f"causal-lm:model={tiny_model},data={text},seq_len={SEQ_LEN},lr=1e-2,warmup_steps=2,decay_steps=6")
    options = {"batch": 8, "engine": "simulated", "cluster": "ethernet-10g", "evaluate": False}
    for steps, strategy in enumerate(["ddp", "pipeline", "tensor_parallel", "ddp"], start=1):
        result = gt.train(task, strategy=strategy, workers=2, steps=steps, out=tmp_path / "run", resume=True, **options)
    expected = gt.train(task, workers=1, steps=4, **options).model
    torch.testing.assert_close(result.model.state_dict(), expected.state_dict(), atol=1e-4, rtol=0)


CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message.role }} {{ message.content }} <end> {% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)
CHAT_WORDS = ["<end>", "user", "assistant", "system", "?", *sorted(set(SENTENCE.split()))]


@pytest.mark.extended
@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("targets", ["all-linear", "c_attn"])
def test_gpt2_with_lora_gives_the_libraries_no_reason_to_warn(targets, tiny_model, text, tmp_path, monkeypatch):
    from transformers import GPT2Config, GPT2LMHeadModel

    GPT2LMHeadModel(GPT2Config(vocab_size=10, n_embd=8, n_layer=1, n_head=1)).save_pretrained(tiny_model)
    task = get_task(f"causal-lm:model={tiny_model},data={text},seq_len={SEQ_LEN},lora_rank=2,lora_targets={targets}")
    model = task.build_model(0)
    assert model.loss_type == "ForCausalLM"
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    model.peft_config["default"].base_model_name_or_path = "on-the/hub"
    save_model(task, model, tmp_path / "adapters")


def save_chat_model(folder, config=None):
    transformers = pytest.importorskip("transformers")
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = Tokenizer(models.WordLevel({word: index for index, word in enumerate(CHAT_WORDS)}))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<end>")
    tokenizer.chat_template = CHAT_TEMPLATE
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = config or transformers.LlamaConfig(max_position_embeddings=32, **sizes)
    config.vocab_size = 14
    torch.manual_seed(0)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def chat_model(tmp_path_factory):
    return save_chat_model(tmp_path_factory.mktemp("chat"))


def chat(*contents):
    return [{"role": ["user", "assistant"][index % 2], "content": text} for index, text in enumerate(contents)]


UNWANTED_ANSWER = {"role": "assistant", "content": "turns", "weight": 0}


def text_part(text):
    return {"type": "text", "text": text}


def write_jsonl(path, records):
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def random_chats(count):
    generator = random.Random(0)
    chats = []
    for _ in range(count):
        turns = range(generator.choice([2, 4]))
        chats.append(chat(*(" ".join(generator.choices(CHAT_WORDS[4:], k=generator.randint(1, 5))) for _ in turns)))
    return chats


def labeled_by_hand(messages):
    tokens = []
    labels = []
    for message in messages:
        turn = [CHAT_WORDS.index(word) for word in f"{message['role']} {message['content']} <end>".split()]
        tokens += turn
        labels += [-100, *turn[1:]] if message["role"] == "assistant" else [-100] * len(turn)
    return torch.tensor(tokens), torch.tensor(labels)


def trained_words(task):
    (batch,) = task.eval_batches()
    return " ".join(CHAT_WORDS[label] for label in batch.data["labels"].flatten() if label != -100)


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({"messages": chat("the gear", "turns", "and", "the wheel")}, "turns <end> the wheel <end>"),
        ({"messages": [{"role": "system", "content": "small"}, *chat("gear", "turns", "and")]}, "turns <end>"),
        ({"messages": chat("gear", "gear"), "prompt": "gear"}, "gear <end>"),
        ({"conversations": [{"from": "human", "value": "gear"}, {"from": "gpt", "value": "turns"}]}, "turns <end>"),
        ({"prompt": chat("gear", "turns", "and"), "completion": chat("", "wheel")[1:]}, "wheel <end>"),
        ({"messages": [*chat("gear"), UNWANTED_ANSWER, *chat("and", "wheel")]}, "wheel <end>"),
        ({"messages": chat([text_part("gear")], [text_part("the "), text_part("wheel")])}, "the wheel <end>"),
        ({"prompt": "the gear ", "completion": "turns "}, "turns <end>"),
        ({"text": "the gear turns "}, "gear turns <end>"),
    ],
)
@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_loss_covers_the_answers(record, expected, suffix, chat_model, tmp_path):
    data = write_jsonl(tmp_path / "data[1].jsonl", [record])
    if suffix == "parquet":
        import pyarrow.json
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.json.read_json(data), data := tmp_path / "data.parquet")
    assert trained_words(get_task(f"causal-lm:model={chat_model},data={data},eval_data={data}")) == expected


@pytest.mark.parametrize(
    ("turn", "expected"),
    [
        # Only the last answer keeps its reasoning, as with Qwen3.
        (
            "{% if loop.last and m.role == 'assistant' %}small {% endif %}{{ m.content }} <end> ",
            "turns <end> small wheel <end>",
        ),
        # A turn ends where the next one starts, as with GLM.
        ("{{ m.content }}{% if not loop.last or add_generation_prompt %} {% endif %}", "turns user wheel user"),
        (
            "{% if m.role == 'user' %}{% generation %}{{ m.content }}{% endgeneration %}"
            "{% else %}{{ m.content }}{% endif %} <end> ",
            "gear and",
        ),
    ],
)
def test_turns_are_found_in_other_templates(turn, expected, chat_model, tmp_path):
    template = "{% for m in messages %}{{ m.role }} " + turn + "{% endfor %}{{ 'assistant ' * add_generation_prompt }}"
    (tmp_path / "chat.jinja").write_text(template)
    data = write_jsonl(tmp_path / "data.jsonl", [{"messages": chat("gear", "turns", "and", "wheel")}])
    task = get_task(f"causal-lm:model={chat_model},data={data},eval_data={data},chat_template={tmp_path}/chat.jinja")
    assert trained_words(task) == expected


@pytest.mark.parametrize(
    ("strategy", "packing"),
    [("ddp", "true"), ("ddp", "false"), ("fsdp", "true"), ("pipeline", "true"), ("tensor_parallel", "true")],
)
def test_packed_training_equals_a_plain_loop_over_single_conversations(strategy, packing, chat_model, tmp_path):
    from transformers import AutoModelForCausalLM

    chats = random_chats(16)
    data = write_jsonl(tmp_path / "data.jsonl", [{"messages": messages} for messages in chats])
    options = f"data={data},eval_data={data},lr=1e-2,weight_decay=0,packing={packing}"
    task = get_task(f"causal-lm:model={chat_model},{options}")
    num_sequences = sum(batch.num_samples for batch in task.eval_batches())
    assert (num_sequences < 12) == (packing == "true")
    result = gt.train(
        task, strategy=strategy, workers=2, batch=num_sequences, epochs=3, engine="simulated", cluster="ethernet-10g"
    )

    model = AutoModelForCausalLM.from_pretrained(chat_model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2, weight_decay=0)
    documents = [labeled_by_hand(messages) for messages in chats]
    losses = []
    for _ in range(3):
        optimizer.zero_grad()
        loss = mean_loss(model, documents)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        losses.append(loss.item())
    assert list(result.quality.losses.values()) == pytest.approx(losses, rel=1e-4)
    assert result.quality.metrics["loss"] == pytest.approx(mean_loss(model, documents).item(), rel=1e-4)


@pytest.mark.parametrize("family", ["Mamba", "Bloom"])
def test_packing_is_refused_if_the_model_mixes_documents(family, tmp_path):
    transformers = pytest.importorskip("transformers")
    config = getattr(transformers, f"{family}Config")(hidden_size=16, num_hidden_layers=1)
    model = save_chat_model(tmp_path / "model", config)
    data = write_jsonl(tmp_path / "data.jsonl", [{"messages": messages} for messages in random_chats(4)])
    with pytest.raises(TaskError, match="packing=false"):
        gt.train(f"causal-lm:model={model},data={data}", steps=1, batch=1)
    get_task(f"causal-lm:model={model},data={data},packing=false").check_model()


@pytest.mark.extended
def test_resume_applies_a_new_learning_rate_but_no_other_data(tiny_model, text, tmp_path):
    task = f"causal-lm:model={tiny_model},data={text},seq_len={SEQ_LEN}"
    options = {"out": tmp_path / "run", "resume": True, "engine": "simulated", "cluster": "ethernet-10g"}
    before = gt.train(f"{task},lr=1e-2", steps=1, **options).model.state_dict()
    after = gt.train(f"{task},lr=1e-12", steps=2, **options)
    torch.testing.assert_close(after.model.state_dict(), before, atol=1e-8, rtol=0)
    assert any("1e-12" in note for note in after.notes)
    with pytest.raises(ConfigurationError):
        gt.train(f"{task},packing=false", steps=3, **options)


def test_result_says_what_was_not_trained_on(chat_model, tmp_path):
    chats = [chat("gear", "turns"), chat("gear", "the " * 11 + "wheel"), chat("gear")]
    data = write_jsonl(tmp_path / "data.jsonl", [{"messages": messages} for messages in chats])
    task = f"causal-lm:model={chat_model},data={data},seq_len=8"
    truncated, unanswered = gt.train(task, steps=1, batch=1, engine="simulated", cluster="ethernet-10g").notes
    assert re.findall(r"\d+ of \d+|\d+%", truncated) == ["1 of 3", "60%"]
    assert unanswered.startswith("1 of 3")


def test_options_name_the_columns_and_notes_show_what_is_learned(chat_model, tmp_path, capsys):
    (tmp_path / "faq.csv").write_text("Id;Rules;Title;Body;Reply;label\n" + "7;small;the;gear;turns;x\n" * 2)
    columns = "prompt_column=Title+body,answer_column=reply,system_column=rules,ignore_columns=label"
    task = get_task(f"Causal-LM:Model={chat_model},data={tmp_path}/faq.csv,{columns}")
    [unused] = task.notes
    assert task.sample_preview.splitlines()[1:] == [
        "  given   'system small <end> user the gear <end> assistant'",
        "  learned 'turns <end>'",
    ]
    assert unused.endswith("not used: 'id'")

    gt.train(task, steps=1, batch=1, engine="simulated", cluster="ethernet-10g", out=tmp_path / "run", progress=True)
    assert "learned 'turns <end>'" in capsys.readouterr().err
    assert not [path for path in (tmp_path / "run").rglob("*.json") if "turns <end>" in path.read_text()]


def test_weight_applies_in_a_template_that_marks_the_turns(chat_model, tmp_path):
    turn = "{{ m.content }} <end> "
    marked = "{% if m.role == 'user' %}" + turn + "{% else %}{% generation %}" + turn + "{% endgeneration %}{% endif %}"
    template = "{% for m in messages %}{{ m.role }} " + marked + "{% endfor %}"
    (tmp_path / "chat.jinja").write_text(template + "{{ 'assistant ' * add_generation_prompt }}")
    data = write_jsonl(tmp_path / "data.jsonl", [{"messages": [*chat("gear"), UNWANTED_ANSWER, *chat("and", "wheel")]}])
    task = get_task(f"causal-lm:model={chat_model},data={data},eval_data={data},chat_template={tmp_path}/chat.jinja")
    assert trained_words(task) == "wheel <end>"


def test_json_values_are_read_as_they_were_written(tmp_path):
    records = [{"completion": "2020-01-01", "x": 0.123456789012345}, {"completion": "2021-02-03", "x": "7"}]
    (tmp_path / "data.json").write_text(json.dumps(records, indent=2))
    assert list(read_records(tmp_path / "data.json")) == records
    assert list(read_records(write_jsonl(tmp_path / "data.jsonl", records))) == records


def test_steps_after_the_end_of_the_schedule_are_noted(tiny_model, text):
    task = f"causal-lm:model={tiny_model},data={text},seq_len={SEQ_LEN},decay_steps=1"
    [note] = gt.train(task, steps=3, engine="simulated", cluster="ethernet-10g").notes
    assert "decay_steps=3" in note


def test_invalid_options_and_data_raise(tiny_model, chat_model, text, tmp_path):
    def data(name, record):
        return write_jsonl(tmp_path / name, [record] * 2)

    (tmp_path / "broken.json").write_text('[{"text": "gear"},\n{"text": \n')
    (tmp_path / "empty.jsonl").touch()
    chats = data("chats.jsonl", {"messages": chat("gear", "turns")})
    rejected = {
        f"model={tiny_model}": "needs a model and data",
        f"model={tmp_path},data={text}": "cannot load model",
        f"model={tiny_model},data=missing.txt": "no file matches",
        f"model={tiny_model},data={text},seq_len=500": "one document of 450 tokens",
        f"model={tiny_model},data={text},seq_len=600": "give at most 512",
        f"model={tiny_model},data={text},lr=fast": "expected a number",
        f"model={tiny_model},data={text},lora_dropout=0.1": "add lora_rank",
        f"model={tiny_model},data={chats}": "chat_template=FILE",
        f"model={chat_model},data={chats},lora_rank=2,lora_targets=q_proj+value": "no layer 'value'",
        f"model={chat_model},data={chats},prompt_column=a": "give both",
        f"model={chat_model},data={chats},text_column=a,messages_column=b": "only one of",
        f"model={chat_model},data={chats},seq_len=4": "drops 100%",
        f"model={chat_model},data={data('a.xlsx', {})}": "cannot tell the format",
        f"model={chat_model},data={tmp_path}/broken.json": "cannot read",
        f"model={chat_model},data={tmp_path}/empty.jsonl": "it is empty",
        f"model={chat_model},data={data('a.jsonl', {'question': 'gear'})}": "record 1 of .*question",
        f"model={chat_model},data={data('b.jsonl', {'messages': [{'role': 'bot', 'content': 'gear'}]})}": "'bot'",
    }
    for options, message in rejected.items():
        with pytest.raises(TaskError, match=message):
            get_task(f"causal-lm:{options}").check_model()


def logged_losses(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    if not folder.exists():
        return {}
    events = EventAccumulator(str(folder)).Reload()
    if "loss" not in events.Tags()["scalars"]:
        return {}
    return {event.step: event.value for event in events.Scalars("loss")}


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.timeout(1800)
def test_chat_model_is_fine_tuned_across_a_preemption(object_store, tmp_path, capsys):
    import fsspec
    from peft import AutoPeftModelForCausalLM
    from transformers import AutoTokenizer

    records = capital_chats(6)
    write_jsonl(tmp_path / "chats.jsonl", records)
    (tmp_path / "config.toml").write_text(f"""
        workers = 2
        batch = 2
        steps = 10
        out = "{object_store}/run"
        log_to = "tensorboard:{tmp_path}/curves"
        log_every = 1

        [task]
        name = "causal-lm"
        model = "{CHAT_MODEL}"
        data = "{tmp_path}/chats.jsonl"
        seq_len = 64
        lora_rank = 4
        lr = 3e-3
    """)
    arguments = ["train", "--config", str(tmp_path / "config.toml")]
    curves = tmp_path / "curves" / "run"
    with subprocess.Popen([sys.executable, "-m", "geartrain", *arguments]) as process:
        try:
            while not logged_losses(curves):
                assert process.poll() is None, "the run ended before it logged a step"
                time.sleep(0.2)
        finally:
            process.terminate()
    assert process.returncode == 75
    store, root = fsspec.url_to_fs(f"{object_store}/run")
    assert store.du(f"{root}/checkpoints") < 30e6  # the base model has 540 MB

    code, out, err = run_cli(capsys, *arguments, "--resume", "--json")
    assert code == 0, err
    result = json.loads(out)
    assert 0 < result["resumed_from"] < 10
    assert logged_losses(curves) == pytest.approx(
        {step: result["quality"]["losses"][str(step)] for step in range(1, 11)}
    )

    store.invalidate_cache()
    store.get(f"{root}/model", str(tmp_path / "model"), recursive=True)
    model = AutoPeftModelForCausalLM.from_pretrained(tmp_path / "model", dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "model")
    prompt = tokenizer.apply_chat_template(records[1]["messages"][:2], add_generation_prompt=True, return_tensors="pt")
    answer = model.generate(**prompt, max_new_tokens=10, do_sample=False)[0, prompt["input_ids"].shape[1] :]
    assert tokenizer.decode(answer).startswith("Arr, ") and answer[-1] == tokenizer.eos_token_id
