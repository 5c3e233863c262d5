"""Packs documents into sequences of equal length."""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from geartrain.tasks.causal_lm.documents import Document

IGNORE_INDEX = -100

_DOCUMENTS_PER_GROUP = 1000
"""Packing sorts by length, so it works on groups of documents. This size wastes about 1% of a sequence."""


def pack(documents: Sequence[Document], seq_len: int) -> list[list[Document]]:
    """Distribute whole documents over few sequences, by best-fit decreasing (Ding et al. 2024, arXiv:2404.10830)."""
    sequences: list[list[Document]] = []
    for start in range(0, len(documents), _DOCUMENTS_PER_GROUP):
        group = sorted(documents[start : start + _DOCUMENTS_PER_GROUP], key=len, reverse=True)
        gaps: list[tuple[int, list[Document]]] = []  # sorted by the number of free tokens
        for document in group:
            position = bisect.bisect_left(gaps, len(document), key=_free_tokens)
            if position < len(gaps):
                free, sequence = gaps.pop(position)
            else:
                free = seq_len
                sequence = []
                sequences.append(sequence)
            sequence.append(document)
            bisect.insort_right(gaps, (free - len(document), sequence), key=_free_tokens)
    return sequences


def _free_tokens(gap: tuple[int, list[Document]]) -> int:
    return gap[0]


def separates_documents(model: Any) -> bool:
    """Return whether a document's logits are independent of the one before it in a sequence. `model` stays as it is."""
    embeddings: list[Tensor] = []

    def keep_output(module: nn.Module, inputs: Any, output: Tensor) -> Tensor:
        embeddings.append(output.requires_grad_())
        return output.clone()  # some models change it in place

    input_ids = torch.tensor([[1, 2, 3, 4]])
    position_ids = torch.tensor([[0, 1, 0, 1]])
    with model.get_input_embeddings().register_forward_hook(keep_output), torch.enable_grad():
        was_training = model.training
        try:
            logits = model.eval()(input_ids=input_ids, position_ids=position_ids, use_cache=False).logits
        except TypeError:  # it takes no positions
            return False
        finally:
            model.train(was_training)
        # A gradient is exactly zero where a difference of outputs would show rounding.
        (gradient,) = torch.autograd.grad(logits[0, 2:].float().logsumexp(-1).sum(), embeddings[0])
    return not gradient[0, :2].any()


class PackedSequences(Dataset[dict[str, Tensor]]):
    """Sequences of one or more documents, padded to the longest, as the arguments of a Transformers model.

    A sample has `input_ids` and `labels` of shape `(length,)`. If any sequence holds several documents, it also has
    `position_ids`, which restart with each one. Transformers derives the attention mask from them.
    """

    def __init__(self, sequences: Sequence[Sequence[Document]]) -> None:
        length = max(sum(map(len, sequence)) for sequence in sequences)
        self.has_shared_sequences = any(len(sequence) > 1 for sequence in sequences)
        # Compact types, since every worker holds a copy. Padding comes last, so no token attends to it.
        self._tokens = torch.zeros(len(sequences), length, dtype=torch.int32)
        self._trained = torch.zeros(len(sequences), length, dtype=torch.bool)
        self._is_first = torch.zeros(len(sequences), length, dtype=torch.bool)
        for row, sequence in enumerate(sequences):
            start = 0
            for document in sequence:
                stop = start + len(document)
                self._tokens[row, start:stop] = torch.from_numpy(document.tokens)
                self._trained[row, start:stop] = torch.from_numpy(document.trained)
                self._is_first[row, start] = True
                start = stop

    def __len__(self) -> int:
        return len(self._tokens)

    def __getitem__(self, index: Any) -> dict[str, Tensor]:
        input_ids = self._tokens[index].long()
        is_first = self._is_first[index]
        # A document's first token would be predicted from the end of another one.
        labels = input_ids.where(self._trained[index] & ~is_first, IGNORE_INDEX)
        sample = {"input_ids": input_ids, "labels": labels}
        if self.has_shared_sequences:
            positions = torch.arange(len(input_ids), device=input_ids.device)
            sample["position_ids"] = positions - (positions * is_first).cummax(0).values
        return sample
