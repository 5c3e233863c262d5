"""Loads the documents of `causal-lm`, and says what the model will learn from them and what was left out.

records.py reads each file's rows, layouts.py turns a row into an example, and documents.py tokenizes that.
"""

from __future__ import annotations

from collections import Counter
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from geartrain.common.errors import TaskError
from geartrain.common.input_files import record_input_file
from geartrain.common.table_header import plain_name
from geartrain.tasks.causal_lm.chat import ChatTemplate
from geartrain.tasks.causal_lm.document_cache import cached_documents
from geartrain.tasks.causal_lm.documents import Document, tokenize_example
from geartrain.tasks.causal_lm.layouts import Columns, Conversation, Omission, PlainText, is_blank, read_example
from geartrain.tasks.causal_lm.messages import REASONING_FIELDS, MalformedRecordError, RecordError
from geartrain.tasks.causal_lm.records import UnreadableRow, find_files, read_records

# More malformed records than both of these mean that the file is not what we take it for.
_MAX_MALFORMED = 3
_MAX_MALFORMED_FRACTION = 0.05
_MALFORMED_BEFORE_EARLY_END = 1000

_HANDLED_MESSAGE_FIELDS = frozenset({"role", "content", "weight", "tool_calls", *REASONING_FIELDS})

_SAMPLE_PARTS = 4
_CHARS_PER_PART = 240


def load_documents(pattern: str, columns: Columns, tokenizer: Any, seq_len: int) -> tuple[list[Document], list[str]]:
    """Return the documents of the matching files, each of at most `seq_len` tokens, and notes on what was left out.

    A longer text is split. A longer conversation is truncated, since its later parts would lack their questions.

    Raises:
        TaskError: If the records are ambiguous or many are malformed, or if nothing is left to train on.
    """
    files = find_files(pattern)
    for file in files:
        record_input_file(file)

    def load() -> tuple[list[Document], list[str]]:
        loader = _DocumentLoader(pattern, columns, tokenizer, seq_len)
        for file in files:
            loader.add_file(file)
        return loader.finish()

    return cached_documents(files, tokenizer, (pattern, columns, seq_len), load)


def describe_sample(document: Document, tokenizer: Any) -> str:
    """Return a document's text, with a line for each part that the model is given or learns."""
    changes = np.flatnonzero(np.diff(document.trained)) + 1
    parts = list(pairwise([0, *changes.tolist(), len(document)]))
    lines = ["the first sample, as the model sees it:"]
    for start, stop in parts[:_SAMPLE_PARTS]:
        text = tokenizer.decode(document.tokens[start:stop].tolist())
        if len(text) > _CHARS_PER_PART:
            text = f"{text[: _CHARS_PER_PART // 2]} ... {text[-_CHARS_PER_PART // 2 :]}"
        lines.append(f"  {'learned' if document.trained[start] else 'given  '} {text!r}")
    if len(parts) > _SAMPLE_PARTS:
        lines.append(f"  and {len(document) - parts[_SAMPLE_PARTS][0]} more tokens")
    return "\n".join(lines)


class _DocumentLoader:
    """Collects the documents of several files, and counts what does not become part of one."""

    def __init__(self, pattern: str, columns: Columns, tokenizer: Any, seq_len: int) -> None:
        self._pattern = pattern
        self._columns = columns
        self._tokenizer = tokenizer
        self._template = ChatTemplate(tokenizer)
        self._seq_len = seq_len
        self._documents: list[Document] = []
        self._num_records = 0
        self._num_labels = 0  # before truncation
        self._truncated_lengths: list[int] = []
        self._omissions = Counter[Omission]()
        self._malformed: list[str] = []
        self._fields: set[str] = set()
        self._unused_fields: set[str] = set()
        self._message_fields: set[str] = set()

    def add_file(self, file: Path) -> None:
        for number, row in enumerate(read_records(file, self._columns.known_names()), start=1):
            if isinstance(row, UnreadableRow):
                self._num_records += 1
                self._malformed.append(f"in {str(file)!r}, {row.reason}")
            elif not all(map(is_blank, row.values())):
                self._num_records += 1
                try:
                    self._add_record(row)
                except MalformedRecordError as error:
                    self._malformed.append(f"record {number} of {str(file)!r} {error}")
                except RecordError as error:
                    raise TaskError(f"causal-lm: record {number} of {str(file)!r} {error}") from error
            if len(self._malformed) >= _MALFORMED_BEFORE_EARLY_END:
                self._check_malformed()

    def finish(self) -> tuple[list[Document], list[str]]:
        self._check_malformed()
        names = sorted(set(map(plain_name, self._fields)))
        for name in self._columns.required_names():
            if names and name not in names:
                raise TaskError(f"causal-lm: {self._pattern!r} has no field {name!r}, only {str(names[:20])[1:-1]}")
        notes = self._notes()
        if not self._documents:
            reason = "; ".join(notes) or "it is empty"
            raise TaskError(f"causal-lm: {self._pattern!r} has no tokens to train on: {reason}")
        return self._documents, notes

    def _add_record(self, record: dict[str, Any]) -> None:
        self._fields.update(record)
        example, unused = read_example(record, self._columns, self._tokenizer.chat_template is not None)
        self._unused_fields.update(unused)
        if isinstance(example, Omission):
            self._omissions[example] += 1
            return
        if isinstance(example, Conversation):
            self._message_fields.update(*example.messages)
        document = tokenize_example(example, self._tokenizer, self._template)
        if isinstance(example, PlainText):
            pieces = [document[start : start + self._seq_len] for start in range(0, len(document), self._seq_len)]
            self._num_labels += sum(piece.num_labels for piece in pieces)
        else:
            pieces = [document[: self._seq_len]]
            self._num_labels += document.num_labels
            if document.num_labels == 0:
                self._omissions[Omission.NO_ANSWER] += 1
            elif len(document) > self._seq_len:
                self._truncated_lengths.append(len(document))
        self._documents += [piece for piece in pieces if piece.num_labels]

    def _check_malformed(self) -> None:
        count = len(self._malformed)
        if count > max(_MAX_MALFORMED, _MAX_MALFORMED_FRACTION * self._num_records) or 0 < count == self._num_records:
            records = f"{count} of the first {self._num_records} records"  # it may end early
            raise TaskError(f"causal-lm cannot read {records}: {self._malformed[0]}")

    def _notes(self) -> list[str]:
        records = f"of {self._num_records} records in {self._pattern!r}"
        notes = []
        if self._truncated_lengths:
            lost = 1 - sum(document.num_labels for document in self._documents) / self._num_labels
            notes.append(
                f"{len(self._truncated_lengths)} {records} were truncated to seq_len={self._seq_len}, which drops "
                f"{lost:.0%} of the tokens to train on; the longest has {max(self._truncated_lengths)} tokens"
            )
        for omission, count in self._omissions.items():
            notes.append(f"{count} {records} {omission.value}, and were left out")
        if self._malformed:
            first = self._malformed[0].partition("\n")[0]
            notes.append(f"{len(self._malformed)} {records} are malformed, and were skipped: {first}")
        template = str(self._tokenizer.chat_template)
        unused = [repr(name) for name in sorted(self._unused_fields)]
        for name in sorted(self._message_fields - _HANDLED_MESSAGE_FIELDS):
            if name not in template:
                unused.append(f"{name!r} of the messages")
        if unused:
            notes.append(f"these fields of {self._pattern!r} are not used: {', '.join(unused)}")
        return notes
