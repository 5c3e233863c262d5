"""Turns examples into tokenized documents, with a mask of the tokens to train on."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from jinja2 import TemplateError

from geartrain.tasks.causal_lm.chat import ChatTemplate, common_length
from geartrain.tasks.causal_lm.layouts import Completion, Conversation, PlainText
from geartrain.tasks.causal_lm.messages import MalformedRecordError, RecordError

_CHARS_PER_TOKENIZER_CALL = 2**20  # a tokenizer needs over 100 bytes of memory per character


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


def tokenize_example(
    example: PlainText | Completion | Conversation, tokenizer: Any, template: ChatTemplate
) -> Document:
    """Return an example's tokens, however many. Raises `RecordError` if the tokenizer or its template is unfit."""
    if isinstance(example, Conversation) and tokenizer.chat_template is None:
        raise RecordError(
            "is a conversation, but the model's tokenizer has no chat template\n"
            "  give an instruction-tuned model, or chat_template=FILE"
        )
    try:
        if isinstance(example, PlainText):
            return _tokenize_text(example.text, tokenizer)
        if isinstance(example, Completion):
            return _tokenize_completion(example, tokenizer)
        return Document(*template.tokenize(example.messages, example.first_trained, example.arguments))
    except RecordError:
        raise
    except (TemplateError, TypeError, ValueError) as error:
        raise MalformedRecordError(f"is rejected by the chat template or the tokenizer: {error}") from error


def _tokenize_completion(example: Completion, tokenizer: Any) -> Document:
    prompt_ids = tokenizer(example.prompt, verbose=False)["input_ids"]
    ids = tokenizer(example.prompt + _with_end_token(example.completion, tokenizer), verbose=False)["input_ids"]
    # The prompt's last token may merge with the first one of the completion.
    prompt_length = common_length(prompt_ids, ids)
    return Document(np.array(ids, dtype=np.int32), np.arange(len(ids)) >= prompt_length)


def _with_end_token(text: str, tokenizer: Any) -> str:
    """Append the end-of-text token, from which the model learns to stop."""
    return text.removesuffix(tokenizer.eos_token or "") + (tokenizer.eos_token or "")


def _tokenize_text(text: str, tokenizer: Any) -> Document:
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
    return Document(tokens, np.ones(len(tokens), dtype=bool))
