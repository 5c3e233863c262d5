"""Recognizes the layout of a record, and returns what it asks the model to learn.

Each function takes the fields that it uses out of the record, so that those which remain are known to be unused.
The message of every error here continues "record N of FILE".
"""

from __future__ import annotations

import reprlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from geartrain.common.table_header import plain_name
from geartrain.tasks.causal_lm.chat import common_length
from geartrain.tasks.causal_lm.messages import (
    MalformedRecordError,
    Message,
    RecordError,
    as_messages,
    as_text,
    parse_cell,
)

Fields = dict[str, Any]

_ALPACA_PAIRS = (("instruction", "output"), ("instruction", "response"))
_PAIRS = (
    *_ALPACA_PAIRS,
    ("question", "answer"),
    ("question", "response"),
    ("query", "response"),
    ("prompt", "response"),
    ("prompt", "answer"),
)
_CHATS = ("messages", "conversations", "conversation")
_QUESTIONS = ("instruction", "prompt", "question", "query", "input")
_ANSWERS = (*_CHATS, "text", "completion", "chosen", "output", "response", "answer")
_CONTEXTS = ("input", "context")
_SYSTEM_PROMPTS = ("system", "system_prompt", "system_message")
_LABELS = ("label", "kto_tag")
_MEDIA = ("image", "images", "audio", "audios", "video", "videos")
_PROMPT_PARTS = (*_CONTEXTS, "instruction", "question", "passage", "choices", "options")
"""An answer makes no sense without these fields."""

_STANDARD_NAMES = frozenset(
    (*_QUESTIONS, *_ANSWERS, *_SYSTEM_PROMPTS, *_LABELS, *_PROMPT_PARTS, "rejected", "history", "tools")
)

_IS_GOOD = dict.fromkeys(("true", "1", "1.0", "yes", "good"), True)
_IS_GOOD |= dict.fromkeys(("false", "0", "0.0", "no", "bad"), False)

_NAME_THE_COLUMNS = "prompt_column=NAME and answer_column=NAME"


@dataclass(frozen=True)
class Columns:
    """The names that the options give to the parts of a record. `prompt` and `ignored` may join several with "+"."""

    prompt: str = ""
    answer: str = ""
    system: str = ""
    messages: str = ""
    text: str = ""
    ignored: str = ""

    def required_names(self) -> list[str]:
        """Return the names of the fields that some record must have."""
        return _split_names("+".join((self.prompt, self.answer, self.system, self.messages, self.text)))

    def known_names(self) -> frozenset[str]:
        """Return the names of all fields that may have a meaning."""
        return _STANDARD_NAMES.union(self.required_names())


@dataclass(frozen=True)
class PlainText:
    """A text that is learned whole."""

    text: str


@dataclass(frozen=True)
class Completion:
    """A prompt and the text that continues it, without a chat template."""

    prompt: str
    completion: str


@dataclass(frozen=True)
class Conversation:
    """Messages, of which the assistant's are learned.

    Attributes:
        first_trained: The index of the first message that counts. Those before it are the prompt.
        arguments: For the chat template, such as `tools`.
        needs_no_template: Whether the record holds plain texts, which can also be joined as a `Completion`.
    """

    messages: list[Message]
    first_trained: int = 0
    arguments: dict[str, Any] = field(default_factory=dict)
    needs_no_template: bool = False


class Omission(Enum):
    """Why a valid record is not trained on. The value continues "N of M records"."""

    NO_ANSWER = "have no answer"
    NO_TEXT = "have no text"
    NO_QUESTION = "have no question"
    MARKED_BAD = "are marked as bad by their label"


Example = PlainText | Completion | Conversation | Omission


def read_example(record: Fields, columns: Columns, has_template: bool) -> tuple[Example, list[str]]:
    """Return what a record teaches, and the names of its fields that have a value but play no part in that.

    Args:
        has_template: Whether the model has a chat template. Without one, a question and its answer are joined as text.

    Raises:
        RecordError: If the record is malformed or ambiguous, or if an unused field would change its meaning.
    """
    fields = _with_plain_names(record)
    for name in _split_names(columns.ignored):
        fields.pop(name, None)
    example = _take_example(fields, columns)
    if example == PlainText(""):
        example = Omission.NO_TEXT
    if isinstance(example, Omission):
        return example, []
    if not isinstance(example, PlainText):  # whose label is a class, such as its sentiment
        example = _with_context(example, fields, columns, has_template)
        if not _take_label(fields):
            example = Omission.MARKED_BAD
    return example, [name for name, value in fields.items() if not is_blank(value)]


def is_blank(value: Any) -> bool:
    """Return whether a field's value is missing or empty."""
    return value is None or (isinstance(value, str) and not value.strip()) or value in ([], {})


def _split_names(option: str) -> list[str]:
    return [plain_name(name) for name in option.split("+") if name]


def _with_plain_names(record: Fields) -> Fields:
    fields: Fields = {}
    for key, value in record.items():
        name = plain_name(key)
        if name in fields and name in _STANDARD_NAMES and fields[name] != value:
            raise RecordError(f"has two fields named {name!r} in different spellings; rename one")
        fields[name] = value
    return fields


def _take_example(fields: Fields, columns: Columns) -> Example:
    if columns.text:
        return PlainText(_take_text(fields, _named(fields, columns.text)))
    if columns.messages:
        name = _named(fields, columns.messages)[0]
        return Conversation(as_messages(name, fields.pop(name)))
    if columns.answer:
        return _take_exchange(fields, _named(fields, columns.prompt), _named(fields, columns.answer)[0])
    return _take_known_layout(fields)


def _take_known_layout(fields: Fields) -> Example:
    # In a table of several layouts, each row has nulls for the fields of the others.
    for alternatives in (_QUESTIONS, _ANSWERS):
        nulls = [name for name in alternatives if name in fields and fields[name] is None]
        if len(nulls) < len(fields.keys() & set(alternatives)):
            for name in nulls:
                del fields[name]

    if "chosen" in fields and "completion" not in fields:
        return _take_preference(fields)
    # Public datasets often repeat the first question as "prompt" beside "messages".
    for name in _CHATS[:2] if "text" in fields or "completion" in fields else _CHATS:
        if not is_blank(fields.get(name)):
            return Conversation(as_messages(name, fields.pop(name)))
    if "prompt" in fields and "completion" in fields:
        return _take_completion(fields)

    pairs = [pair for pair in _PAIRS if fields.keys() >= set(pair)]
    if not pairs and fields.keys() >= {"input", "output"}:
        pairs = [("input", "output")]
    if "text" in fields and "completion" not in fields and set(pairs).isdisjoint(_ALPACA_PAIRS):
        text = as_text("text", fields.pop("text"))
        if all(as_text(name, fields[name]).strip() in text for pair in pairs for name in pair):
            return PlainText(text)
        raise RecordError(
            f"has 'text' as well as {pairs[0][0]!r} and {pairs[0][1]!r}; give text_column=text, or {_NAME_THE_COLUMNS}"
        )
    if len(pairs) > 1:
        choices = ", or ".join(f"{prompt!r} and {answer!r}" for prompt, answer in pairs)
        raise RecordError(f"could be read as {choices}; give {_NAME_THE_COLUMNS}")
    if not pairs and not fields.keys().isdisjoint(_CHATS):
        return Omission.NO_ANSWER
    if not pairs:
        raise MalformedRecordError(
            f"has the fields {_list_names(fields)}, which are no known layout\n"
            '  give "messages", "prompt" and "completion", "question" and "answer", "instruction" and "output", or '
            f'"text"\n  or name your own with {_NAME_THE_COLUMNS}, messages_column=NAME or text_column=NAME'
        )
    prompt, answer = pairs[0]
    return _take_exchange(fields, [prompt, *_CONTEXTS], answer)


def _named(fields: Fields, option: str) -> list[str]:
    """Return the names in an option. All but the first may be missing in some records."""
    names = _split_names(option)
    if names[0] not in fields:
        raise MalformedRecordError(f"has no field {names[0]!r}, only {_list_names(fields)}")
    return names


def _list_names(fields: Fields) -> str:
    return ", ".join(map(reprlib.repr, list(fields)[:20]))


def _take_text(fields: Fields, names: list[str]) -> str:
    parts = [as_text(name, fields.pop(name, None)) for name in names]
    return "\n\n".join(part for part in parts if part.strip())


def _take_completion(fields: Fields) -> Example:
    if isinstance(fields["prompt"], list | dict) or isinstance(fields["completion"], list | dict):
        return _take_exchange(fields, ["prompt"], "completion")
    prompt = as_text("prompt", fields.pop("prompt"))
    completion = as_text("completion", fields.pop("completion"))
    return Completion(prompt, completion) if completion else Omission.NO_ANSWER


def _take_exchange(fields: Fields, prompt_names: list[str], answer_name: str) -> Example:
    """Take a prompt and its answer, each of which is a text or a list of messages."""
    answer = fields.pop(answer_name)
    if is_blank(answer):
        return Omission.NO_ANSWER
    has_messages = isinstance(fields.get(prompt_names[0]), list | dict)
    if has_messages:
        prompt = as_messages(prompt_names[0], fields.pop(prompt_names[0]))
    else:
        question = _take_text(fields, prompt_names)
        if not question:
            return Omission.NO_QUESTION
        prompt = [*_take_history(fields), {"role": "user", "content": question}]
    if isinstance(answer, list | dict):
        return Conversation(prompt + as_messages(answer_name, answer), len(prompt))
    reply = {"role": "assistant", "content": as_text(answer_name, answer)}
    return Conversation([*prompt, reply], len(prompt), needs_no_template=not has_messages)


def _take_history(fields: Fields) -> list[Message]:
    history = parse_cell("a 'history'", fields.pop("history", None)) or []
    if not isinstance(history, list) or not all(isinstance(pair, list) and len(pair) == 2 for pair in history):
        return as_messages("history", history)
    messages = []
    for question, answer in history:
        messages.append({"role": "user", "content": as_text("history", question)})
        messages.append({"role": "assistant", "content": as_text("history", answer)})
    return messages


def _take_preference(fields: Fields) -> Example:
    """Take the chosen side of a pair. If it includes the prompt, that is what both sides have in common."""
    chosen = fields["chosen"]
    if is_blank(chosen):
        return Omission.NO_ANSWER
    rejected = fields.get("rejected")  # it stays among the unused fields
    if isinstance(chosen, list):
        messages = as_messages("chosen", chosen)
        if messages[0]["role"] != "assistant":
            del fields["chosen"]
            shared = common_length(chosen, rejected) if isinstance(rejected, list) else 0
            return Conversation(messages, min(shared, len(messages) - 1))
    for name in (*_CHATS, *_QUESTIONS):
        if name in fields:
            return _take_exchange(fields, [name, *_CONTEXTS], "chosen")
    text = as_text("chosen", fields.pop("chosen"))
    shared = common_length(text, as_text("rejected", rejected))
    if not shared:
        raise MalformedRecordError(f"has 'chosen', but no prompt among {_list_names(fields)}; give {_NAME_THE_COLUMNS}")
    prompt = text[:shared].removesuffix(" ")  # a space belongs to the next token
    return Completion(prompt, text[len(prompt) :])


def _with_context(example: Completion | Conversation, fields: Fields, columns: Columns, has_template: bool) -> Example:
    """Return the example with the record's system prompt and tools, and check that it lacks nothing else."""
    system = _take_text(fields, _split_names(columns.system) or list(_SYSTEM_PROMPTS))
    if isinstance(example, Completion):
        _check_unused(fields, (*_MEDIA, *_PROMPT_PARTS, "history", "tools"), example.prompt)
        if system.strip() in example.prompt:
            return example
        return Completion(f"{system}\n\n{example.prompt}", example.completion)

    messages = example.messages
    first_trained = example.first_trained
    if system and messages[0]["role"] != "system":
        messages = [{"role": "system", "content": system}, *messages]
        first_trained += bool(first_trained)
    elif system and system.strip() not in messages[0]["content"]:
        raise RecordError("has one system prompt in its messages and another beside them; give ignore_columns=NAME")
    # Whoever has written out the messages, or named the prompt's columns, has chosen what belongs in the prompt.
    is_complete = columns.prompt or not first_trained
    _check_unused(fields, _MEDIA if is_complete else (*_MEDIA, *_PROMPT_PARTS), messages[:first_trained])

    arguments = _take_template_arguments(fields)
    if example.needs_no_template and not has_template and not arguments:
        prompt = "".join(f"{message['content']}\n\n" for message in messages[:-1])
        return Completion(prompt, messages[-1]["content"])
    return Conversation(messages, first_trained, arguments)


def _take_template_arguments(fields: Fields) -> dict[str, Any]:
    arguments = parse_cell("'chat_template_kwargs'", fields.pop("chat_template_kwargs", None)) or {}
    tools = parse_cell("'tools'", fields.pop("tools", None))
    if not tools and isinstance(fields.get("functions"), list):  # OpenAI's older name
        tools = [{"type": "function", "function": function} for function in fields.pop("functions")]
    if not isinstance(arguments, dict) or not isinstance(tools or [], list):
        raise MalformedRecordError("needs a list as its 'tools', and an object as its 'chat_template_kwargs'")
    return {"tools": tools, **arguments} if tools else arguments


def _check_unused(fields: Fields, names: tuple[str, ...], prompt: Any) -> None:
    """Raise `RecordError` if one of these fields says something that the prompt does not."""
    for name in names:
        if is_blank(fields.get(name)):
            continue
        if name in _MEDIA:
            raise RecordError(f"has {name!r}, but only text is trained on; to do without, give ignore_columns={name}")
        text = "\n".join(_texts_in(prompt))
        if not all(part.strip() in text for part in _texts_in(fields[name])):
            raise RecordError(
                f"has the field {name!r}, which the model would not see\n"
                f"  give prompt_column=NAME+{name} and answer_column=NAME to add a text to the prompt, or "
                f"ignore_columns={name}"
            )


def _texts_in(value: Any) -> Iterator[str]:
    if isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _texts_in(item)
    else:
        yield str(value)


def _take_label(fields: Fields) -> bool:
    """Return whether the answer is one to learn. Unpaired preferences also hold answers to avoid."""
    for name in _LABELS:
        if name not in fields:
            continue
        label = fields.pop(name)
        if is_blank(label):
            raise MalformedRecordError(f"has an empty {name!r}; give true or false, or ignore_columns={name}")
        is_good = _IS_GOOD.get(str(label).strip().lower())
        if is_good is None:
            raise RecordError(
                f"has {name}={reprlib.repr(label)}, which may mark its answer as good or bad; "
                f"give true or false, or ignore_columns={name}"
            )
        return is_good
    return True
