"""What `causal-lm` learns from files in each layout and format, with a tokenizer that has one token per byte."""

import bz2
import csv
import gzip
import json
import lzma
import random

import pytest

from geartrain.common.errors import TaskError
from geartrain.pool.environment import END_FILE_VARIABLE
from geartrain.tasks.causal_lm import loading, records
from geartrain.tasks.causal_lm.layouts import Columns

PROMPT = "{% if add_generation_prompt %}<assistant>{% endif %}"
TEMPLATE = "{% for m in messages %}<{{ m.role }}>{{ m.content }}</s>{% endfor %}" + PROMPT
TOOL_TEMPLATE = (
    "{% for t in tools or [] %}{{ t.function.name }};{% endfor %}{% for m in messages %}<{{ m.role }}>{{ m.content }}"
    "{% for c in m.tool_calls %}{{ c.function.name }}{{ c.function.arguments | tojson }}{% endfor %}</s>{% endfor %}"
) + PROMPT


@pytest.fixture(autouse=True)
def empty_folder_and_cache(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def tokenizer():
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    backend = Tokenizer(models.BPE({letter: index for index, letter in enumerate(alphabet)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    return PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="</s>", chat_template=TEMPLATE)


@pytest.fixture
def read(tokenizer, tmp_path):
    """Return a function that saves records or a file's content. It returns each text, with the learned parts in []."""

    def read(content, name="data.jsonl", **columns):
        if isinstance(content, list):
            content = "".join(json.dumps(record) + "\n" for record in content)
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        documents, notes = loading.load_documents(name, Columns(**columns), tokenizer, 10**6)
        read.notes = "\n".join(notes)
        texts = []
        for document in documents:
            ids = []
            for token, trained, before in zip(document.tokens, document.trained, [0, *document.trained], strict=False):
                ids += [*tokenizer.encode("]["[int(trained)]), token] if trained != before else [token]
            texts.append(tokenizer.decode(ids) + "]" * int(document.trained[-1]))
        return texts

    return read


def say(role, content, **more):
    return {"role": role, "content": content, **more}


Q = say("user", "q")
A = say("assistant", "a")
BAD = say("assistant", "bad")
EXCHANGE = "<user>q</s><assistant>[a</s>]"
WITH_SYSTEM = f"<system>s</s>{EXCHANGE}"
WITH_CONTEXT = "<user>q\n\nc</s><assistant>[a</s>]"
SECOND_EXCHANGE = f"<user>q</s><assistant>bad</s>{EXCHANGE}"


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({"instruction": "q", "input": "c", "output": "a", "text": "q c a"}, WITH_CONTEXT),
        ({"instruction": "q", "context": "c", "response": "a"}, WITH_CONTEXT),
        ({"instruction": "q", "input": float("nan"), "output": "a", "system": None}, EXCHANGE),
        ({"instruction": "q", "output": "a", "history": [["q", "bad"]]}, SECOND_EXCHANGE),
        ({"Question": "q", "Answer": "a", "System Prompt": "s"}, WITH_SYSTEM),
        ({"question": "q", "answer": 0}, "<user>q</s><assistant>[0</s>]"),
        ({"question": "q", "answer": "a", "text": "Q: q A: a"}, "[Q: q A: a</s>]"),
        ({"messages": None, "prompt": None, "question": "q", "answer": "a", "response": None}, EXCHANGE),
        ({"input": "q", "output": "a"}, EXCHANGE),
        ({"messages": [Q, A], "system": "s", "prompt": "q"}, WITH_SYSTEM),
        ({"messages": [say("system", "s"), Q, A], "system": "s"}, WITH_SYSTEM),
        ({"messages": json.dumps([say("User", "q"), A])}, EXCHANGE),
        ({"messages": [Q, {**BAD, "train": False}, Q, A]}, SECOND_EXCHANGE),
        ({"messages": [Q, say("assistant", None), Q, A]}, f"<user>q</s><assistant></s>{EXCHANGE}"),
        ({"conversations": [{"from": "human", "value": "q"}, {"from": "gpt", "value": "a"}]}, EXCHANGE),
        ({"prompt": "q", "completion": "a", "input": "q"}, "q[a</s>]"),
        ({"prompt": "q", "completion": "a", "system": "s"}, "s\n\nq[a</s>]"),
        ({"prompt": [Q, BAD, Q], "completion": [A], "label": True}, SECOND_EXCHANGE),
        ({"instruction": "q", "input": "", "chosen": "a", "rejected": "bad"}, EXCHANGE),
        ({"system": "s", "question": "q", "chosen": "a", "rejected": "bad"}, WITH_SYSTEM),
        ({"prompt": [Q], "chosen": [A], "rejected": [BAD]}, EXCHANGE),
        ({"prompt": "q", "chosen": [Q, BAD, Q, A], "rejected": [Q, BAD, Q, BAD]}, SECOND_EXCHANGE),
        ({"conversations": [{"from": "human", "value": "q"}], "chosen": {"from": "gpt", "value": "a"}}, EXCHANGE),
        ({"chosen": "Q: q A: a", "rejected": "Q: q A: bad"}, "Q: q A:[ a</s>]"),
        ({"text": "dull", "label": 0}, "[dull</s>]"),
    ],
)
def test_layout_is_recognized(read, record, expected):
    assert read([record]) == [expected]


def test_empty_cells_leave_a_record_out_however_many_they_are(read):
    rows = [{"question": "q", "answer": value} for value in ("a", None, float("nan"), "", " ")]
    assert read([*rows, {"question": None, "answer": "a"}, {"messages": None, "id": 1}]) == [EXCHANGE]
    assert "5 of 7 records in 'data.jsonl' have no answer" in read.notes


def test_question_and_answer_are_joined_for_a_model_without_a_template(read, tokenizer):
    tokenizer.chat_template = None
    assert read([{"system": "s", "instruction": "q", "output": "a"}]) == ["s\n\nq\n\n[a</s>]"]


@pytest.mark.parametrize("labels", [(True, False), (1, 0), ("TRUE", "false"), (1.0, 0.0)])
@pytest.mark.parametrize("field", ["label", "kto_tag"])
def test_answers_that_are_marked_as_bad_are_left_out(read, field, labels):
    assert read([{"messages": [Q, A], field: labels[0]}, {"messages": [Q, BAD], field: labels[1]}]) == [EXCHANGE]
    assert "1 of 2 records in 'data.jsonl' are marked as bad" in read.notes


@pytest.mark.parametrize(
    ("record", "cause"),
    [
        ({"ask": "q", "reply": "a"}, "'ask', 'reply', which are no known layout"),
        ({"question": "q", "answer": "a", "response": "b"}, "'answer', or 'question' and 'response'"),
        ({"question": "q", "answer": "a", "text": "other"}, "text_column=text"),
        ({"question": "q", "answer": 1, "choices": ["x", "y"]}, "'choices'"),
        ({"prompt": "q", "completion": "a", "context": "c"}, "'context'"),
        ({"messages": [Q, A], "images": ["a.png"]}, "'images'"),
        ({"messages": [say("user", [{"type": "image"}]), A]}, "type 'image'"),
        ({"messages": [Q, A], "label": None}, "an empty 'label'"),
        ({"messages": [Q, A], "label": 3}, "label=3"),
        ({"messages": [Q, {**A, "weight": 0.5}]}, "weight=0.5"),
        ({"messages": [say("system", "s"), Q, A], "system": "t"}, "another beside them"),
        ({"messages": [Q, say("assistant", None, tool_calls=[{"name": "f"}])]}, "lose the 'tool_calls'"),
        ({"messages": [Q, A], "tools": [{"name": "f"}]}, "lose its 'tools'"),
        ({"messages": [Q, {**A, "reasoning_content": "r"}]}, "lose the 'reasoning_content'"),
        ({"text": "a", "Text": "b"}, "two fields named 'text'"),
    ],
)
def test_record_that_would_be_misread_is_refused(read, record, cause):
    with pytest.raises(TaskError, match=cause):
        read([record])


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (("in messages", "in messages if m.role != 'system'"), r"message 1 \(system\)"),
        (("m.content", "m.content.split('</think>')[-1]"), "<think> block"),
    ],
)
def test_template_that_drops_content_is_refused_even_for_one_record(read, tokenizer, change, cause):
    tokenizer.chat_template = TEMPLATE.replace(*change)
    rare = {"messages": [say("system", "s"), Q, say("assistant", "<think>r</think>a")]}
    with pytest.raises(TaskError, match=f"record 100 .*{cause}"):
        read([{"messages": [Q, A]}] * 99 + [rare])


def test_options_name_the_columns_and_a_note_names_the_rest(read):
    record = {"Ask": "q", "more": "c", "label": "a", "score": 0, "empty": "", "chat": [Q, {**A, "mood": "calm"}]}
    assert read([record], prompt="ask+more", answer="label") == [WITH_CONTEXT]
    assert read.notes.endswith("not used: 'chat', 'score'")
    assert read([record], messages="chat", ignored="label+ask+more") == [EXCHANGE]
    assert read.notes.endswith("not used: 'score', 'mood' of the messages")
    assert read([record], text="ask+more") == ["[q\n\nc</s>]"]
    for columns in ({"text": "body"}, {"prompt": "ask+body", "answer": "label"}, {"text": "ask", "system": "body"}):
        with pytest.raises(TaskError, match="field 'body'"):
            read([record], **columns)


FUNCTION = {"name": "f", "arguments": '{"x": 1}'}


@pytest.mark.parametrize(
    "turns",
    [
        [say("assistant", None, tool_calls=[{"type": "function", "function": FUNCTION}]), say("tool", "7")],
        [say("assistant", None, function_call=FUNCTION), say("function", "7")],
        [{"from": "function_call", "value": json.dumps(FUNCTION)}, {"from": "observation", "value": "7"}],
    ],
)
@pytest.mark.parametrize("arguments", ["c.function.arguments | tojson", "'' + c.function.arguments"])
def test_tool_calls_are_learned(read, tokenizer, turns, arguments):
    tokenizer.chat_template = TOOL_TEMPLATE.replace("c.function.arguments | tojson", arguments)
    texts = read([{"messages": [Q, *turns, A], "tools": json.dumps([{"function": {"name": "f"}}])}])
    assert texts == ['f;<user>q</s><assistant>[f{"x": 1}</s>]<tool>7</s><assistant>[a</s>]']


def test_few_malformed_rows_are_skipped_and_many_are_an_error(read):
    good = json.dumps({"messages": [Q, A]}) + "\n"
    bad = '{"messages": [\n7\n{"messages": 7}\n'
    assert read(good + "\n{}\n" + bad + good) == [EXCHANGE] * 2
    assert "3 of 5 records" in read.notes and "line 4 is not JSON" in read.notes
    assert len(read(good * 114 + bad * 2)) == 114
    with pytest.raises(TaskError, match="cannot read 6 of the first 119 records"):
        read(good * 113 + bad * 2)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", "question,answer\nq,a\n"),
        ("a.CSV", "\ufeffAnswer;Id;Question\r\n\r\n;;\r\na;1;q\r\n"),
        ("a.csv", 'Our FAQ\n\nquestion, answer\n"q", "a",\nquestion, answer\n'),
        ("a.csv", ",question,input,answer\n0,q,,a\n1,q,,\n"),
        ("a.csv", "question,answer\nq,bad,worse,worst\nq,bad,worse\nq,a\n"),
        ("a.tsv", "question\tanswer\nq\ta"),
        ("a.csv", f'messages\n"{[Q, A]}"\n'),
        ("a.csv.gz", gzip.compress(b"question,answer\nq,a\n")),
        ("a.jsonl.bz2", bz2.compress(b'{"question": "q", "answer": "a"}')),
        ("a.json.xz", lzma.compress(b'[{"question": "q", "answer": "a"}]')),
    ],
    ids=range(10),
)
def test_file_as_people_save_it(read, name, content):
    assert read(content, name) == [EXCHANGE]


def test_compressed_text_is_read_and_limited_by_its_unpacked_size(read, monkeypatch):
    content = gzip.compress(b"a" * 1000)
    assert read(content, "a.txt.gz") == [f"[{'a' * 1000}</s>]"]
    monkeypatch.setattr(records, "_MAX_BYTES", 999)
    with pytest.raises(TaskError, match="in memory"):
        read(content, "a.txt.gz")


@pytest.mark.parametrize("separator", ",;\t")
def test_cells_stay_as_they_were_written(read, separator, tmp_path):
    generator = random.Random(0)
    pieces = ["007", "1.50", "None", "N/A", "nan", "TRUE", "2020-01-01", '"', ",", ";", "\t", "\n", " ", "é", "#"]
    cells = ["".join(generator.choices(pieces, k=generator.randint(1, 3))) for _ in range(100)]
    cells = [cell for cell in cells if cell.strip()] + ["long " * 30_000]
    with (tmp_path / "written").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file, delimiter=separator).writerows([["question", "answer"], *(["q", cell] for cell in cells)])
    (tmp_path / "written").rename(tmp_path / "a.csv")
    assert [row["answer"] for row in records.read_records(tmp_path / "a.csv", ["question", "answer"])] == cells


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ('question,answer\nq,a\nq,"open\n' + "q,a\n" * 99, "line 3 has a misplaced quote"),
        ('question,answer\n"Hi" he said,a\n' + "q,a\n" * 99, "line 2 has a misplaced quote"),
        ("question,answer,Answer\nq,a,b\n", "several columns named 'answer'"),
        ("question,answer\n" + "q,a, b\n" * 9, "more cells than the header"),
        ("sentence,kind\nq,text\nq,a\n", "'sentence', 'kind'"),
        ("question,answer\nq,é\n".encode("cp1252"), "not UTF-8"),
        ("question,answer\nq,a\n".encode("utf-16"), "not UTF-8"),
    ],
    ids=range(7),
)
def test_table_that_would_be_misread_is_refused(read, content, cause):
    with pytest.raises(TaskError, match=cause):
        read(content, "a.csv")


@pytest.mark.parametrize("content", ["m.content", "m.content | trim", "m.content + '!' * m.content.endswith('a')"])
def test_turns_are_those_that_the_template_would_mark(read, tokenizer, content):
    generator = random.Random(0)
    chats = []
    for _ in range(30):
        roles = ["user", *generator.choices(["user", "assistant", "tool"], k=6), "assistant"]
        words = ["a", " a\n", "b\n\n", "<assistant>", "é"]
        chats.append({"messages": [say(role, generator.choice(words)) for role in roles]})
    turn = "{{ " + content + " }}</s>\n"
    marked = "{% if m.role == 'assistant' %}{% generation %}X{% endgeneration %}{% else %}X{% endif %}"
    tokenizer.chat_template = TEMPLATE.replace("{{ m.content }}</s>", marked.replace("X", turn))
    expected = read(chats)
    tokenizer.chat_template = TEMPLATE.replace("{{ m.content }}</s>", turn)
    assert read(chats) == expected


def test_rendering_is_linear_in_the_length_of_a_chat(read, tokenizer, monkeypatch):
    tokenizer.chat_template = TOOL_TEMPLATE
    render = tokenizer.apply_chat_template
    lengths = []
    monkeypatch.setattr(tokenizer, "apply_chat_template", lambda m, **kw: lengths.append(len(m)) or render(m, **kw))
    messages = [Q, say("assistant", "", tool_calls=[FUNCTION]), say("tool", "7"), A] * 50
    (text,) = read([{"messages": messages}])
    assert text.count('<assistant>[f{"x": 1}</s>]<tool>') == text.count("<assistant>[a</s>]") == 50
    assert sum(lengths) < 4 * len(messages)


@pytest.mark.parametrize("content", ["{{ m.content }}", "{{ m.content or 'nothing' }}", "{{ m.content | tojson }}"])
@pytest.mark.parametrize("results", [[""], [" \n"], ["7", "", ""]])
def test_empty_tool_results_are_rendered_in_linear_time_too(read, tokenizer, monkeypatch, content, results):
    tokenizer.chat_template = TOOL_TEMPLATE.replace("{{ m.content }}", content)
    render = tokenizer.apply_chat_template
    lengths = []
    monkeypatch.setattr(tokenizer, "apply_chat_template", lambda m, **kw: lengths.append(len(m)) or render(m, **kw))
    call = [say("assistant", "", tool_calls=[FUNCTION]), *(say("tool", result) for result in results)]
    exchange = [Q, *call, *call, A]
    (once,) = read([{"messages": exchange}])
    totals = []
    for count in (10, 100):
        lengths.clear()
        assert read([{"messages": exchange * count}]) == [once * count]
        totals.append(sum(lengths))
    assert once.count("<assistant>[") == 3 and totals[1] < 11 * totals[0]


def test_second_run_uses_the_cache_until_an_input_changes(read, tokenizer, monkeypatch, tmp_path):
    calls = []
    monkeypatch.setattr(loading, "read_records", lambda *args: calls.append(1) or records.read_records(*args))
    rows = [{"question": "q", "answer": "a", "id": "i"}, {"question": "q", "answer": "longer"}]
    first = read(rows), read.notes
    assert (read(rows), read.notes) == first and len(calls) == 1

    (entry,) = (tmp_path / "cache/geartrain/documents").iterdir()
    assert entry.stat().st_mode & 0o077 == 0
    entry.write_bytes(entry.read_bytes().replace(b"\1\1\0", b"\1\0\0"))
    assert (read(rows), read.notes) == first and len(calls) == 2

    assert read([{**rows[0], "answer": "b"}, rows[1]])[0] == "<user>q</s><assistant>[b</s>]"
    assert read(rows, text="question")[0] == "[q</s>]"
    tokenizer.chat_template = "!" + TEMPLATE
    assert read(rows)[0] == f"!{EXCHANGE}"
    tokenizer.add_tokens(["longer"])
    read(rows)
    assert len(calls) == 6


@pytest.mark.parametrize("is_main", [False, True])
def test_only_the_main_node_of_a_pool_keeps_the_tokens(read, monkeypatch, tmp_path, is_main):
    monkeypatch.setenv(END_FILE_VARIABLE, "ended")
    monkeypatch.setenv("GEARTRAIN_MAIN", "1" * is_main)
    assert read([{"messages": [Q, A]}]) == [EXCHANGE]
    assert (tmp_path / "cache/geartrain/documents").exists() == is_main
