"""Renders a conversation with a tokenizer's chat template, and finds the tokens that the assistant produces.

A conversation is rendered twice: as it is, and with a numbered mark after each of its texts. A missing mark shows that
the template drops a text. The others tell where each message ends, so that the turns are found in linear time. A
turn after a message without text is found by rendering the messages since the last mark. Only if the template writes
those differently on their own are all earlier messages rendered.
"""

from __future__ import annotations

import json
import re
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from operator import itemgetter
from typing import Any

import numpy as np

from geartrain.tasks.causal_lm.messages import REASONING_FIELDS, Message, RecordError

_GENERATION_TAG = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
_PLACEHOLDER = "\ue000"  # a character of Unicode's private area, which no template contains
_MARK = re.compile("\ue001([0-9]+)\ue002")
_QUESTION = {"role": "user", "content": "?"}


class UnknownTurnsError(RecordError):
    """The template renders a conversation in such a way that the assistant's turns cannot be located."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"has assistant's turns that cannot be located in the chat template: {reason}\n"
            "  give chat_template=FILE, with the turns between {% generation %} and {% endgeneration %}"
        )


class _MarkedChat:
    """A copy of a conversation with a mark after each text. The mark of a message's content has the message's index.

    Attributes:
        descriptions: What each mark follows, by its number.
    """

    def __init__(self, messages: Sequence[Message], tools: list[Any] | None) -> None:
        self.descriptions: dict[int, str] = {}
        self._next_number = len(messages)
        self.messages = [self._mark_message(message, index) for index, message in enumerate(messages)]
        # Templates drop the reasoning of earlier turns on purpose, as the model does not see it when it is used.
        if messages[-1]["role"] == "assistant":
            self._mark_reasoning(self.messages[-1])
        self.tools = tools and [self._mark_name(tools[0], "its 'tools'"), *tools[1:]]

    def _mark(self, text: str, description: str, number: int | None = None) -> str:
        if number is None:
            number = self._next_number
            self._next_number += 1
        self.descriptions[number] = description
        words = text.rstrip()  # which many templates do too
        return f"{words}\ue001{number}\ue002{text[len(words) :]}"

    def _mark_message(self, message: Message, index: int) -> Message:
        marked = dict(message)
        if _has_words(message["content"]):
            marked["content"] = self._mark(message["content"], f"message {index + 1} ({message['role']})", index)
        if "tool_calls" in message:
            description = f"the 'tool_calls' of message {index + 1}"
            marked["tool_calls"] = [self._mark_name(call, description) for call in message["tool_calls"]]
        return marked

    def _mark_name(self, tool: Any, description: str) -> Any:
        if isinstance(tool, dict) and isinstance(tool.get("function"), dict):
            return {**tool, "function": self._mark_name(tool["function"], description)}
        if isinstance(tool, dict) and _has_words(tool.get("name")):
            return {**tool, "name": self._mark(tool["name"], description)}
        return tool

    def _mark_reasoning(self, message: Message) -> None:
        name = next((name for name in REASONING_FIELDS if _has_words(message.get(name))), None)
        if name is not None:
            message[name] = self._mark(message[name], f"the {name!r} of its last answer")
        reasoning, tag, answer = message["content"].partition("</think>")
        if tag and _has_words(reasoning.replace("<think>", "")):
            message["content"] = self._mark(reasoning, "the <think> block of its last answer") + tag + answer


@dataclass(frozen=True)
class _RenderedChat:
    """A conversation and its text.

    Attributes:
        mark_positions: The position in `text` of each mark, where that is known. A message's index is the number of
            the mark after its content.
    """

    messages: Sequence[Message]
    marked_messages: Sequence[Message]
    arguments: dict[str, Any]
    text: str
    mark_positions: dict[int, int]


class ChatTemplate:
    """The chat template of a Transformers tokenizer."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        self._endings: dict[tuple[str, bool, str], str] = {}
        self._end_markers: dict[str, str] = {}

    def tokenize(
        self, messages: Sequence[Message], first_trained: int, arguments: dict[str, Any]
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return the token IDs of a conversation, and a mask of those in the assistant's turns.

        A turn begins after the generation prompt and includes its end-of-turn marker, so that the model learns to stop.
        One with `"weight": 0` is left out, as in OpenAI's format.

        Args:
            first_trained: The index of the first message that counts. Those before it are the prompt.
            arguments: For the template, such as `tools`.

        Raises:
            RecordError: If the template drops a part of the conversation, or if the turns cannot be located.
        """
        try:
            chat = self._render_chat(messages, arguments)
        except TypeError:  # some templates add a tool call's arguments to a string
            chat = self._render_chat([_with_json_arguments(message) for message in messages], arguments)
        answers = [index for index, message in enumerate(messages) if message["role"] == "assistant"]
        unwanted = {index for index in answers if messages[index].get("weight") == 0}
        options = {"return_offsets_mapping": True, "return_attention_mask": False, "verbose": False}

        if _GENERATION_TAG.search(self._tokenizer.get_chat_template(tools=arguments.get("tools"))):
            encoding = self._tokenizer.apply_chat_template(
                chat.messages,
                return_dict=True,
                return_assistant_tokens_mask=True,
                tokenizer_kwargs=options,
                **arguments,
            )
            trained = np.array(encoding["assistant_masks"], dtype=bool)
            spans = [self._turn(chat, index) for index in sorted(unwanted)]
            trained &= ~_tokens_in(spans, encoding["offset_mapping"])
            if first_trained:
                after_prompt = (self._turn_start(chat, first_trained), len(chat.text))
                trained &= _tokens_in([after_prompt], encoding["offset_mapping"])
        else:
            if _lacks_end_marker(chat.text, messages[-1]):
                chat = replace(chat, text=chat.text + self._end_of_turn_marker(arguments))
            encoding = self._tokenizer(chat.text, add_special_tokens=False, **options)
            spans = [self._turn(chat, index) for index in answers if index >= first_trained and index not in unwanted]
            trained = _tokens_in(spans, encoding["offset_mapping"])
        return np.array(encoding["input_ids"], dtype=np.int32), trained

    def _render(self, messages: Sequence[Message], arguments: dict[str, Any], *, prompt: bool = False) -> str:
        text: str = self._tokenizer.apply_chat_template(
            messages, tokenize=False, add_generation_prompt=prompt, **arguments
        )
        return text

    def _render_chat(self, messages: Sequence[Message], arguments: dict[str, Any]) -> _RenderedChat:
        text = self._render(messages, arguments)
        marked = _MarkedChat(messages, arguments.get("tools"))
        pieces = _MARK.split(self._render(marked.messages, {**arguments, "tools": marked.tools}))
        positions = dict(zip(map(int, pieces[1::2]), accumulate(map(len, pieces[::2])), strict=False))
        for number, description in marked.descriptions.items():
            if number not in positions:
                raise RecordError(
                    f"would lose {description}, which the chat template leaves out\n"
                    "  give a model whose template supports that, or chat_template=FILE"
                )
        if "".join(pieces[::2]) != text:  # the template looks at how a text ends
            positions = {}
        return _RenderedChat(messages, marked.messages, arguments, text, positions)

    def _turn(self, chat: _RenderedChat, index: int) -> tuple[int, int]:
        start = self._turn_start(chat, index)
        return start, self._turn_end(chat, index, start)

    def _turn_start(self, chat: _RenderedChat, index: int) -> int:
        """Return the position in the text at which the model starts to generate message `index`."""
        if index == 0:  # a greeting: there is no prompt to render
            return self._render([{"role": "assistant", "content": _PLACEHOLDER}], chat.arguments).index(_PLACEHOLDER)
        previous = chat.mark_positions.get(index - 1)
        if previous is not None and "tool_calls" not in chat.messages[index - 1]:
            prompt = self._ending(chat, index - 1, prompt=True)
            history = self._ending(chat, index - 1, prompt=False)
            length = _prompt_length(prompt, history, chat.text[previous : previous + len(prompt)])
            if length:
                return previous + length
        start = self._start_after_last_mark(chat, index)
        if start is not None:
            return start
        prompt = self._render(chat.messages[:index], chat.arguments, prompt=True)
        length = _prompt_length(prompt, self._render(chat.messages[:index], chat.arguments), chat.text)
        if length is None:
            raise UnknownTurnsError("it renders earlier messages differently when more follow")
        return length

    def _start_after_last_mark(self, chat: _RenderedChat, index: int) -> int | None:
        """Return `_turn_start` from a short conversation: the opening, and the last exchanges that have a mark."""
        messages = chat.marked_messages
        opening = next(number for number, message in enumerate(messages) if message["role"] == "assistant")
        has_mark = False
        for first in range(index - 1, opening, -1):
            has_mark = has_mark or first in chat.mark_positions or "tool_calls" in messages[first]
            if has_mark and messages[first]["role"] == "assistant":
                break
        else:
            return None
        short = [*messages[:opening], *messages[first:index]]
        *before, prompt = _MARK.split(self._render(short, chat.arguments, prompt=True))
        history = _MARK.split(self._render(short, chat.arguments))[-1]
        position = chat.mark_positions.get(int(before[-1])) if before else None
        if position is None or int(before[-1]) < first:
            return None
        length = _prompt_length(prompt, history, chat.text[position : position + len(prompt)])
        return position + length if length else None

    def _turn_end(self, chat: _RenderedChat, index: int, start: int) -> int:
        """Return the position in the text after the end-of-turn marker of message `index`, which begins at `start`."""
        if index == len(chat.messages) - 1:
            return len(chat.text)
        message = chat.messages[index]
        if index in chat.mark_positions and "tool_calls" not in message:
            start = chat.mark_positions[index]
            rest = self._ending(chat, index, prompt=False)
        else:  # a tool call may end with another marker than an answer
            prompt = self._render([_QUESTION], chat.arguments, prompt=True)
            alone = self._render([_QUESTION, message], chat.arguments)
            rest = "" if _lacks_end_marker(alone, message) else alone[common_length(prompt, alone) :]
        if rest.strip() and chat.text.startswith(rest, start):
            return start + len(rest)
        # The template treats the last turn specially, for example by keeping its reasoning or by ending the text.
        marker = self._end_of_turn_marker(chat.arguments)
        position = chat.text.find(marker, start)
        if position < 0:
            raise UnknownTurnsError(f"a turn does not end with {marker!r}")
        return position + len(marker)

    def _ending(self, chat: _RenderedChat, index: int, *, prompt: bool) -> str:
        """Return what the template writes after the content of a message of this role, if that is the last one."""
        key = (chat.messages[index]["role"], prompt, _settings(chat.arguments))
        if key not in self._endings:
            last = chat.marked_messages[index]
            messages = [*chat.marked_messages[:index], {**last, "content": last["content"].rstrip()}]
            text = self._render(messages, chat.arguments, prompt=prompt)
            self._endings[key] = _MARK.sub("", text.partition(f"\ue001{index}\ue002")[2])
        content = chat.messages[index]["content"]
        spaces = content[len(content.rstrip()) :]
        ending = self._endings[key]
        keeps_spaces = chat.text.startswith(spaces + ending[:1], chat.mark_positions[index])
        return spaces + ending if keeps_spaces else ending

    def _end_of_turn_marker(self, arguments: dict[str, Any]) -> str:
        """Return the text that follows the assistant's words, whether or not its turn is the last one."""
        key = _settings(arguments)
        if key in self._end_markers:
            return self._end_markers[key]
        answer = {"role": "assistant", "content": _PLACEHOLDER}
        after_last = self._render([_QUESTION, answer], arguments).partition(_PLACEHOLDER)[2]
        after_earlier = self._render([_QUESTION, answer, _QUESTION], arguments).partition(_PLACEHOLDER)[2]
        # By tokens, because different markers may begin with the same characters.
        last_tokens = self._tokenizer(after_last, add_special_tokens=False)["input_ids"]
        earlier = self._tokenizer(after_earlier, add_special_tokens=False, return_offsets_mapping=True)
        num_tokens = max(1, common_length(last_tokens, earlier["input_ids"]))
        marker = ""
        if earlier["input_ids"]:
            marker = after_earlier[: earlier["offset_mapping"][num_tokens - 1][1]]
        if not marker.strip():
            raise UnknownTurnsError("it has no end-of-turn marker")
        self._end_markers[key] = marker
        return marker


def _settings(arguments: dict[str, Any]) -> str:
    """Return those of a template's arguments that may change how a turn begins and ends."""
    return repr({**arguments, "tools": bool(arguments.get("tools"))})


def _prompt_length(prompt: str, history: str, text: str) -> int | None:
    """Return how much of `prompt` the text begins with, or None if that is not even the messages in `history`."""
    if text.startswith(prompt):
        return len(prompt)
    # Some generation prompts open a reasoning block that the finished turn lacks. That is no change of the history.
    length = common_length(prompt, text)
    return length if length >= common_length(history, prompt) else None


def _tokens_in(spans: Sequence[tuple[int, int]], offsets: Sequence[tuple[int, int]]) -> np.ndarray:
    """Return a mask of the tokens that overlap a span of characters."""
    mask = np.zeros(len(offsets), dtype=bool)
    for start, end in spans:
        # A range, because some tokenizers give whitespace an empty span.
        mask[bisect_right(offsets, start, key=itemgetter(1)) : bisect_left(offsets, end, key=itemgetter(0))] = True
    return mask


def _with_json_arguments(message: Message) -> Message:
    if "tool_calls" not in message:
        return message
    calls = []
    for call in message["tool_calls"]:
        arguments = json.dumps(call["function"]["arguments"], ensure_ascii=False)
        calls.append({**call, "function": {**call["function"], "arguments": arguments}})
    return {**message, "tool_calls": calls}


def _has_words(value: Any) -> bool:
    return isinstance(value, str) and bool(value.strip())


def _lacks_end_marker(text: str, last: Message) -> bool:
    """Return whether `text` ends with the assistant's own words. Such a model stops by starting the user's turn."""
    content = last["content"]
    return last["role"] == "assistant" and _has_words(content) and text.endswith((content, content.rstrip()))


def common_length(first: Sequence[Any], second: Sequence[Any]) -> int:
    """Return the length of the common prefix of two strings or lists."""
    for index, (one, other) in enumerate(zip(first, second, strict=False)):
        if one != other:
            return index
    return min(len(first), len(second))
