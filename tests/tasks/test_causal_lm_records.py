"""Records in the formats of other trainers are read as conversations."""

import json

import pytest

from geartrain.tasks.causal_lm.documents import load_documents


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
    path = tmp_path / "data.jsonl"
    path.write_text(json.dumps(record) + "\n")
    (document,), notes = load_documents(str(path), tokenizer, 64)
    assert tokenizer.decode(document.tokens) == "user a b <end> assistant c <end>"
    assert tokenizer.decode(document.tokens[document.trained]) == "c <end>"
    assert bool(notes) == ("chosen" in record)
