"""Converts the messages of OpenAI's and ShareGPT's formats to those that chat templates expect.

The message of every error here continues "record N of FILE".
"""

from __future__ import annotations

import ast
import datetime
import decimal
import json
import reprlib
from contextlib import suppress
from typing import Any

Message = dict[str, Any]

REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")

_ROLES = frozenset({"system", "developer", "user", "assistant", "tool", "ipython"})
_OTHER_ROLE_NAMES = {"human": "user", "gpt": "assistant", "observation": "tool", "function": "tool"}
_WEIGHT_FIELDS = ("weight", "loss_weight", "loss", "train", "training")  # as different trainers call it
_EXPECTED = 'give a list like [{"role": "user", "content": "..."}, {"role": "assistant", "content": "..."}]'


class RecordError(ValueError):
    """A record shows that its file cannot be trained on with these options."""


class MalformedRecordError(RecordError):
    """A record cannot be read. A few of these are skipped."""


def as_text(field: str, value: Any) -> str:
    """Return a field's value as text. A number or date is written out, and a missing value is empty."""
    if value is None:
        return ""
    if isinstance(value, str | int | float | decimal.Decimal | datetime.date):
        return str(value)
    raise MalformedRecordError(f"has {field}={reprlib.repr(value)}; give a text")


def parse_cell(field: str, value: Any) -> Any:
    """Return the list or object that a string holds as JSON, or as pandas writes it. Other values stay as they are."""
    if not isinstance(value, str):
        return value
    if not value.strip():
        return None
    with suppress(ValueError, RecursionError):
        return json.loads(value)
    try:
        return ast.literal_eval(value.strip())
    except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        raise MalformedRecordError(f"has {field} that is not JSON: {reprlib.repr(value)}") from None


def as_messages(field: str, value: Any) -> list[Message]:
    """Return a list of messages, or a single one, with standard roles. One that must not be learned has weight 0."""
    value = parse_cell(repr(field), value)
    if isinstance(value, dict):
        value = [value]
    if not isinstance(value, list) or not value:
        raise MalformedRecordError(f"has {field}={reprlib.repr(value)}; {_EXPECTED}")
    return [_as_message(item) for item in value]


def _as_message(item: Any) -> Message:
    message = {key.lower(): value for key, value in item.items()} if isinstance(item, dict) else {}
    if "from" in message:  # ShareGPT's names
        message["role"] = message.pop("from")
    if "value" in message:
        message["content"] = message.pop("value")
    # A message without content is empty, unless its words may be under another name.
    has_body = not message.keys().isdisjoint(("content", "tool_calls", "function_call"))
    if "role" not in message or not (has_body or len(message) == 1):
        raise MalformedRecordError(f"has the message {reprlib.repr(item)}; {_EXPECTED}")

    role = str(message["role"]).strip().lower()
    if role == "function_call":
        role = "assistant"
        message["tool_calls"] = message.pop("content", None)
    message["role"] = _OTHER_ROLE_NAMES.get(role, role)
    # Most templates accept any role, so an answer by "bot" would silently not be learned.
    if message["role"] not in _ROLES:
        raise MalformedRecordError(f"has a message with the role {role!r}; give system, user, assistant or tool")
    message["content"] = _as_content(message.get("content"), message["role"])

    calls = parse_cell("a tool call", message.pop("tool_calls", None) or message.pop("function_call", None))
    if calls:
        message["tool_calls"] = [_as_tool_call(call) for call in (calls if isinstance(calls, list) else [calls])]

    weights = {name: message.pop(name) for name in _WEIGHT_FIELDS if name in message}
    for name, weight in weights.items():
        if weight not in (0, 1):
            raise RecordError(f"has a message with {name}={weight!r}; give 1 to train on it, or 0")
    if message["role"] == "assistant" and (_is_empty(message) or not all(weights.values())):
        message["weight"] = 0
    return message


def _is_empty(message: Message) -> bool:
    return not (message["content"].strip() or any(message.get(name) for name in ("tool_calls", *REASONING_FIELDS)))


def _as_content(content: Any, role: str) -> Any:
    """Return content like `[{"type": "text", "text": ...}]` as a string. Many templates would print the list itself."""
    if isinstance(content, list) and all(_part_text(part) is not None for part in content):
        return "".join(_part_text(part) or "" for part in content)
    if isinstance(content, list | dict) and role in ("tool", "ipython"):
        return content  # a result, which the template may print as JSON
    if isinstance(content, list):
        part = next(part for part in content if _part_text(part) is None)
        kind = part.get("type", part) if isinstance(part, dict) else part
        raise MalformedRecordError(f"has content of the type {reprlib.repr(kind)}; only 'text' can be trained on")
    return as_text("content", content)


def _part_text(part: Any) -> str | None:
    if not isinstance(part, dict) or part.get("type") != "text":
        return None
    text = part.get("text", part.get("value"))
    return text if isinstance(text, str) else None


def _as_tool_call(call: Any) -> dict[str, Any]:
    if isinstance(call, dict) and "function" not in call:
        call = {"type": "function", "function": call, **({"id": call["id"]} if "id" in call else {})}
    function = call["function"] if isinstance(call, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise MalformedRecordError(f'has the tool call {reprlib.repr(call)}; give its "name" and "arguments"')
    # OpenAI's format has the arguments as a string, which a template would quote a second time.
    arguments = function.get("arguments", {})
    if isinstance(arguments, str):
        with suppress(ValueError):
            arguments = json.loads(arguments)
    return {**call, "function": {**function, "arguments": arguments}}
