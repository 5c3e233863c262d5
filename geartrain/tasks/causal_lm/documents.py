"""Turns records into tokenized documents, with a mask of the tokens to train on."""

from __future__ import annotations

import json
import reprlib
from dataclasses import dataclass
from typing import Any

import numpy as np
from jinja2 import TemplateError

from geartrain.common.errors import TaskError
from geartrain.tasks.causal_lm.chat import ChatTemplate, Message, UnknownTurnsError, common_length
from geartrain.tasks.causal_lm.records import find_files, read_records

_CHARS_PER_TOKENIZER_CALL = 2**20  # a tokenizer needs over 100 bytes of memory per character

_SHAREGPT_ROLES = {"human": "user", "gpt": "assistant"}
_ROLES = frozenset({"system", "developer", "user", "assistant", "tool", "ipython"})

_EXPECTED_FIELDS = 'give "messages", or "prompt" and "completion", or "instruction" and "output", or "text"'

PREFERENCE_NOTE = "preference pairs are read for supervised training on the chosen answers"


@dataclass(frozen=True)
class Document:
    """Tokens that attend to each other.

    Attributes:
        tokens: Token IDs, of shape `(length,)`.
        trained: Which of them the model learns to predict, of the same shape.
    """

    tokens: np.ndarray
    trained: np.ndarray

    def __len__(self) -> int:
        return len(self.tokens)

    def __getitem__(self, part: slice) -> Document:
        return Document(self.tokens[part], self.trained[part])

    @property
    def num_labels(self) -> int:
        """The number of tokens in the loss. Nothing predicts the first one."""
        return int(self.trained[1:].sum())


def load_documents(pattern: str, tokenizer: Any, seq_len: int) -> tuple[list[Document], list[str]]:
    """Return the documents of the matching files, each of at most `seq_len` tokens, and notes on what was left out.

    A longer text is split. A longer conversation is truncated, since its later parts would lack their questions.

    Raises:
        TaskError: If a record is invalid, or if nothing is left to train on.
    """
    documents = []
    num_records = 0
    num_labels = 0
    num_truncated = 0
    num_unanswered = 0
    longest = 0
    has_preferences = False
    for file in find_files(pattern):
        for number, row in enumerate(read_records(file), start=1):
            num_records += 1
            has_preferences = has_preferences or "chosen" in row
            try:
                record = _in_standard_format(row, tokenizer.chat_template is not None)
                if _is_plain_text(record):
                    pieces = _split_text(record["text"], tokenizer, seq_len)
                    num_labels += sum(piece.num_labels for piece in pieces)
                    documents += pieces
                    continue
                document = _tokenize_example(record, tokenizer)
            except TaskError as error:
                raise TaskError(f"causal-lm: record {number} of {str(file)!r} {error}") from error
            num_labels += document.num_labels
            longest = max(longest, len(document))
            if document.num_labels == 0:
                num_unanswered += 1
            elif len(document) > seq_len:
                num_truncated += 1
            documents.append(document[:seq_len])

    documents = [document for document in documents if document.num_labels]
    notes = [PREFERENCE_NOTE] if has_preferences else []
    if num_truncated:
        lost = 1 - sum(document.num_labels for document in documents) / num_labels
        notes.append(
            f"{num_truncated} of {num_records} records in {pattern!r} were truncated to seq_len={seq_len}, which drops "
            f"{lost:.0%} of the tokens to train on; the longest has {longest} tokens"
        )
    if num_unanswered:
        notes.append(f"{num_unanswered} of {num_records} records in {pattern!r} have no answer, and were left out")
    if not documents:
        reason = "; ".join(notes) or "it is empty"
        raise TaskError(f"causal-lm: {pattern!r} has no tokens to train on: {reason}")
    return documents, notes


def _in_standard_format(record: dict[str, Any], as_chat: bool) -> dict[str, Any]:
    """Return an Alpaca record, or the chosen side of a preference pair, as messages, a completion or a text."""
    answer = record.get("chosen", record.get("output", record.get("response")))
    if "completion" in record or answer is None or not ("chosen" in record or "instruction" in record):
        return record
    if isinstance(answer, dict):
        answer = [answer]
    if isinstance(answer, list) and _as_messages("chosen", answer)[0]["role"] != "assistant":
        return {"messages": answer}  # it repeats the prompt
    turns = record.get("conversations", record.get("messages", record.get("prompt")))
    if not isinstance(turns, list):
        parts = ("instruction", "input", "context") if "instruction" in record else ("prompt", "question", "input")
        question = "\n\n".join(str(record[part]) for part in parts if record.get(part))
        if not question:
            return {"text": answer}
        turns = [{"role": "system", "content": record["system"]}] if record.get("system") else []
        for pair in record.get("history") or ():
            turns += [{"role": role, "content": text} for role, text in zip(("user", "assistant"), pair, strict=False)]
        turns.append({"role": "user", "content": question})
        if not as_chat and isinstance(answer, str):
            return {"prompt": "".join(f"{turn['content']}\n\n" for turn in turns), "completion": answer}
    if not isinstance(answer, list):
        answer = [{"role": "assistant", "content": answer}]
    return {"prompt": turns, "completion": answer}


def _is_plain_text(record: dict[str, Any]) -> bool:
    has_structure = any(field in record for field in ("messages", "conversations", "completion"))
    return isinstance(record.get("text"), str) and not has_structure


def _with_end_token(text: str, tokenizer: Any) -> str:
    """Append the end-of-text token, from which the model learns to stop."""
    return text.removesuffix(tokenizer.eos_token or "") + (tokenizer.eos_token or "")


def _split_text(text: str, tokenizer: Any, seq_len: int) -> list[Document]:
    if not text:
        return []
    text = _with_end_token(text, tokenizer)
    num_parts = max(1, len(text) // _CHARS_PER_TOKENIZER_CALL)
    parts = []
    for index in range(num_parts):
        start = index * _CHARS_PER_TOKENIZER_CALL
        # The last part takes the remainder, so that no cut goes through the end-of-text token.
        stop = len(text) if index == num_parts - 1 else start + _CHARS_PER_TOKENIZER_CALL
        ids = tokenizer(text[start:stop], add_special_tokens=index == 0, verbose=False)["input_ids"]
        parts.append(np.array(ids, dtype=np.int32))
    tokens = np.concatenate(parts)
    document = Document(tokens, np.ones(len(tokens), dtype=bool))
    return [document[start : start + seq_len] for start in range(0, len(document), seq_len)]


def _tokenize_example(record: dict[str, Any], tokenizer: Any) -> Document:
    """Tokenize a conversation or a prompt with its completion. An error's message continues "record N of FILE"."""
    # Public datasets often repeat the first question as "prompt" beside "messages".
    for field in ("messages", "conversations"):
        if field in record:
            return _tokenize_chat(record, _as_messages(field, record[field]), 0, tokenizer)
    if "prompt" not in record or "completion" not in record:
        raise TaskError(f"has {reprlib.repr(record)}; {_EXPECTED_FIELDS}")
    prompt = record["prompt"]
    completion = record["completion"]
    if isinstance(prompt, str) and isinstance(completion, str):
        prompt_ids = tokenizer(prompt, verbose=False)["input_ids"]
        ids = tokenizer(prompt + _with_end_token(completion, tokenizer), verbose=False)["input_ids"]
        # The prompt's last token may merge with the first one of the completion.
        prompt_length = common_length(prompt_ids, ids)
        return Document(np.array(ids, dtype=np.int32), np.arange(len(ids)) >= prompt_length)
    if isinstance(prompt, str):
        raise TaskError(f"has a string as its prompt, but completion={reprlib.repr(completion)}; give a string too")
    prompt = _as_messages("prompt", prompt)
    return _tokenize_chat(record, prompt + _as_messages("completion", completion), len(prompt), tokenizer)


def _as_messages(field: str, value: Any) -> list[Message]:
    expected = 'give a list like [{"role": "user", "content": "..."}, {"role": "assistant", "content": "..."}]'
    if not isinstance(value, list) or not value:
        raise TaskError(f"has {field}={reprlib.repr(value)}; {expected}")
    messages = []
    for message in value:
        if isinstance(message, dict) and "from" in message and "value" in message:  # ShareGPT's names
            role = _SHAREGPT_ROLES.get(message["from"], message["from"])
            message = {**message, "role": role, "content": message["value"]}
        if not isinstance(message, dict) or not ("content" in message or "tool_calls" in message):
            raise TaskError(f"has the message {reprlib.repr(message)}; {expected}")
        # Most templates accept any role, so an answer by "bot" would silently not be learned.
        if message.get("role") not in _ROLES:
            raise TaskError(
                f"has a message with the role {message.get('role')!r}; give system, user, assistant or tool"
            )
        if message.get("weight", 1) not in (0, 1):
            raise TaskError(f"has a message with weight={message['weight']!r}; give 1 to train on it, or 0")
        if isinstance(message.get("content"), list) and message["content"]:
            message = {**message, "content": _join_text_parts(message["content"])}
        messages.append(message)
    return messages


def _join_text_parts(parts: list[Any]) -> str | list[Any]:
    """Return content like `[{"type": "text", "text": ...}]` as a string. Many templates would print the list itself."""
    if all(_is_text_part(part) for part in parts):
        return "".join(part["text"] for part in parts)
    return parts  # such as a tool's result, which the template may print as JSON


def _is_text_part(part: Any) -> bool:
    return isinstance(part, dict) and part.get("type") == "text" and isinstance(part.get("text"), str)


def _tokenize_chat(record: dict[str, Any], messages: list[Message], first_trained: int, tokenizer: Any) -> Document:
    if tokenizer.chat_template is None:
        raise TaskError(
            "is a conversation, but the model's tokenizer has no chat template\n"
            "  give an instruction-tuned model, or chat_template=FILE"
        )
    try:
        tools = record.get("tools")
        if isinstance(tools, str):
            tools = json.loads(tools)
        template = ChatTemplate(tokenizer, {"tools": tools or None, **record.get("chat_template_kwargs", {})})
        return Document(*template.tokenize(messages, first_trained))
    except UnknownTurnsError as error:
        raise TaskError(
            f"has assistant's turns that cannot be located in the chat template: {error}\n"
            "  give chat_template=FILE, with the turns between {% generation %} and {% endgeneration %}"
        ) from error
    except (TemplateError, TypeError, ValueError) as error:
        raise TaskError(f"is rejected by the chat template: {error}") from error
