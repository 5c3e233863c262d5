"""Keeps tokenized documents in geartrain/documents under $XDG_CACHE_HOME or ~/.cache.

An entry's name is a digest of all that it depends on, so none can be stale. Read and write errors act as misses, and
the folder may be deleted at any time. The tokens spell out the user's data, so only the user can read them, and a
machine that helps with somebody else's job keeps none.
"""

from __future__ import annotations

import datetime
import hashlib
import io
import logging
import os
import time
from collections.abc import Callable, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np

from geartrain.common.errors import OutputError
from geartrain.common.input_files import file_checksum
from geartrain.common.output_files import write_files_atomically
from geartrain.common.user_folders import cache_folder
from geartrain.pool.environment import is_started_by_pool
from geartrain.tasks.causal_lm.documents import Document

logger = logging.getLogger(__name__)

DocumentsWithNotes = tuple[list[Document], list[str]]

_MAX_AGE_SECONDS = 7 * 24 * 3600.0


def cached_documents(
    files: Sequence[Path], tokenizer: Any, options: object, load: Callable[[], DocumentsWithNotes]
) -> DocumentsWithNotes:
    """Return what `load` has returned for the same content of `files`, tokenizer and `repr(options)`, or call it."""
    is_guest = is_started_by_pool() and not os.environ.get("GEARTRAIN_MAIN")
    if is_guest or not hasattr(tokenizer, "backend_tokenizer"):  # the rules of other tokenizers cannot be hashed
        return load()
    path = cache_folder() / "documents" / f"{_digest(files, tokenizer, options)}.npz"
    try:
        return _read(path)
    except (OSError, ValueError, KeyError, EOFError, BadZipFile) as error:
        logger.debug("The documents are not in the cache: %s", error)
    documents, notes = load()
    try:
        _write(path, documents, notes)
    except (OSError, OutputError) as error:
        logger.info("Cannot cache the documents: %s", error)
    return documents, notes


def _digest(files: Sequence[Path], tokenizer: Any, options: object) -> str:
    parts = [
        options,
        [(str(file), file_checksum(file)) for file in files],
        [file_checksum(source) for source in sorted(Path(__file__).parent.glob("*.py"))],
        [metadata.version(library) for library in ("datasets", "tokenizers", "transformers")],
        type(tokenizer).__name__,
        tokenizer.backend_tokenizer.to_str(),
        tokenizer.special_tokens_map,
        tokenizer.split_special_tokens,
        tokenizer.chat_template,
    ]
    if "strftime_now" in str(tokenizer.chat_template):  # it writes the date into the system prompt
        parts.append(datetime.date.today())
    return hashlib.sha256(repr(parts).encode()).hexdigest()


def _read(path: Path) -> DocumentsWithNotes:
    with path.open("rb") as file, np.load(file) as arrays:
        whole = Document(arrays["tokens"], arrays["trained"])
        ends = arrays["ends"].tolist()
        notes = arrays["notes"].tolist()
    path.touch()
    logger.info("Loaded the documents from %s", path)
    return [whole[start:end] for start, end in zip([0, *ends], ends, strict=False)], notes


def _write(path: Path, documents: list[Document], notes: list[str]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    for entry in path.parent.iterdir():
        if time.time() - entry.stat().st_mtime > _MAX_AGE_SECONDS:
            entry.unlink(missing_ok=True)
    content = io.BytesIO()
    np.savez(
        content,
        tokens=np.concatenate([document.tokens for document in documents]),
        trained=np.concatenate([document.trained for document in documents]),
        ends=np.cumsum([len(document) for document in documents]),
        notes=np.array(notes, dtype=str),
    )
    write_files_atomically({path: content.getvalue()}, private=True)
