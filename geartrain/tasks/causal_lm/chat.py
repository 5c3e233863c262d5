"""Renders a conversation with a tokenizer's chat template, and finds the tokens that the assistant produces."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import numpy as np

Message = dict[str, Any]

_GENERATION_TAG = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
_PLACEHOLDER = "\ue000"  # a character of Unicode's private area, which no template contains


class UnknownTurnsError(ValueError):
    """The template renders a conversation in such a way that the assistant's turns cannot be located."""


class ChatTemplate:
    """A tokenizer's chat template, with the arguments that it gets for one conversation.

    Args:
        tokenizer: A Transformers tokenizer that has a chat template.
        arguments: For the template, such as `tools`.
    """

    def __init__(self, tokenizer: Any, arguments: dict[str, Any]) -> None:
        self._tokenizer = tokenizer
        self._arguments = arguments

    def tokenize(self, messages: Sequence[Message], first_trained: int = 0) -> tuple[np.ndarray, np.ndarray]:
        """Return the token IDs of a conversation, and a mask of those in the assistant's turns.

        A turn begins after the generation prompt and includes its end-of-turn marker, so that the model learns to stop.
        One with `"weight": 0` is left out, as in OpenAI's format.

        Args:
            first_trained: The index of the first message that counts. Those before it are the prompt.

        Raises:
            UnknownTurnsError: If the turns cannot be located.
        """
        text = self._render(messages)
        template = self._tokenizer.get_chat_template(tools=self._arguments.get("tools"))
        marks_turns = _GENERATION_TAG.search(template) is not None
        if not marks_turns and _lacks_end_marker(text, messages[-1]):
            text += self._end_of_turn_marker()
        encoding = self._tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        tokens = np.array(encoding["input_ids"], dtype=np.int32)
        token_starts = np.array([start for start, _ in encoding["offset_mapping"]])
        token_ends = np.array([end for _, end in encoding["offset_mapping"]])

        if marks_turns:
            marked = self._tokenizer.apply_chat_template(
                messages, return_dict=True, return_assistant_tokens_mask=True, **self._arguments
            )
            trained = np.array(marked["assistant_masks"], dtype=bool)
            if first_trained:
                trained &= token_ends > self._turn_start(messages, first_trained, text)
            for index, message in enumerate(messages):
                if message["role"] == "assistant" and message.get("weight") == 0:
                    start = self._turn_start(messages, index, text)
                    end = self._turn_end(messages, index, text, start)
                    trained &= (token_ends <= start) | (token_starts >= end)
            return tokens, trained

        trained = np.zeros(len(tokens), dtype=bool)
        for index in range(first_trained, len(messages)):
            if messages[index]["role"] != "assistant" or messages[index].get("weight") == 0:
                continue
            start = self._turn_start(messages, index, text)
            end = self._turn_end(messages, index, text, start)
            overlapping = np.flatnonzero((token_ends > start) & (token_starts < end))
            if len(overlapping):
                # A range, because some tokenizers give whitespace an empty span.
                trained[overlapping[0] : overlapping[-1] + 1] = True
        return tokens, trained

    def _render(self, messages: Sequence[Message], *, add_generation_prompt: bool = False) -> str:
        text: str = self._tokenizer.apply_chat_template(
            messages, tokenize=False, add_generation_prompt=add_generation_prompt, **self._arguments
        )
        return text

    def _turn_start(self, messages: Sequence[Message], index: int, text: str) -> int:
        """Return the position in `text` at which the model starts to generate message `index`."""
        if index == 0:  # a greeting: there is no prompt to render
            return self._render([{"role": "assistant", "content": _PLACEHOLDER}]).index(_PLACEHOLDER)
        prompt = self._render(messages[:index], add_generation_prompt=True)
        if text.startswith(prompt):
            return len(prompt)
        # Some generation prompts open a reasoning block that the finished turn lacks. That is no change of the history.
        start = common_length(prompt, text)
        history = self._render(messages[:index])
        if start >= common_length(history, prompt):
            return start
        raise UnknownTurnsError("it renders earlier messages differently when more follow")

    def _turn_end(self, messages: Sequence[Message], index: int, text: str, start: int) -> int:
        """Return the position in `text` after the end-of-turn marker of message `index`, which begins at `start`."""
        up_to_turn = self._render(messages[: index + 1])
        if text.startswith(up_to_turn) and not _lacks_end_marker(up_to_turn, messages[index]):
            return len(up_to_turn)
        # The template treats the last turn specially, for example by keeping its reasoning or by ending the text.
        marker = self._end_of_turn_marker()
        position = text.find(marker, start)
        if position < 0:
            raise UnknownTurnsError(f"a turn does not end with {marker!r}")
        return position + len(marker)

    def _end_of_turn_marker(self) -> str:
        """Return the text that follows the assistant's words, whether or not its turn is the last one."""
        question = {"role": "user", "content": "?"}
        answer = {"role": "assistant", "content": _PLACEHOLDER}
        after_last = self._render([question, answer]).partition(_PLACEHOLDER)[2]
        after_earlier = self._render([question, answer, question]).partition(_PLACEHOLDER)[2]
        # By tokens, because different markers may begin with the same characters.
        last_tokens = self._tokenizer(after_last, add_special_tokens=False)["input_ids"]
        earlier = self._tokenizer(after_earlier, add_special_tokens=False, return_offsets_mapping=True)
        num_tokens = max(1, common_length(last_tokens, earlier["input_ids"]))
        marker = ""
        if earlier["input_ids"]:
            marker = after_earlier[: earlier["offset_mapping"][num_tokens - 1][1]]
        if not marker.strip():
            raise UnknownTurnsError("it has no end-of-turn marker")
        return marker


def _lacks_end_marker(text: str, last: Message) -> bool:
    """Return whether `text` ends with the assistant's own words. Such a model stops by starting the user's turn."""
    content = last.get("content")
    return last["role"] == "assistant" and isinstance(content, str) and content != "" and text.endswith(content)


def common_length(first: Sequence[Any], second: Sequence[Any]) -> int:
    """Return the length of the common prefix of two strings or lists."""
    for index, (one, other) in enumerate(zip(first, second, strict=False)):
        if one != other:
            return index
    return min(len(first), len(second))
