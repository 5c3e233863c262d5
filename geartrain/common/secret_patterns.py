"""Recognizes credentials by their form, in files of any size.

A file that is held back by mistake costs a job its other machines, so each rule needs a token's own prefix, or both a
telling name and a random value. `detect-secrets` knows neither Hugging Face nor W&B, and reads line by line.
"""

from __future__ import annotations

import codecs
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import BinaryIO

_BLOCK_BYTES = 2**20
_BINARY_BYTES = 2**16  # the part of a binary file that is searched
_OVERLAP_BYTES = 2**10
_MIN_RANDOM_LENGTH = 16

# Each pattern begins with a literal, which `re` skips to quickly. One alternation would be many times slower.
_TOKENS = (
    ("a Hugging Face token", rb"hf_[A-Za-z0-9]{30,200}"),
    ("a GitHub token", rb"gh[pousr]_[A-Za-z0-9]{30,250}"),
    ("a GitHub token", rb"github_pat_\w{30,250}"),
    ("a GitLab token", rb"glpat-[\w.-]{20,250}"),
    ("an API key", rb"sk-(?:(?:proj|ant|svcacct|admin|or)-[\w-]{30,250}|[A-Za-z0-9]{32,250})"),
    ("a Stripe key", rb"sk_live_[A-Za-z0-9]{24,250}"),
    ("a W&B key", rb"wandb_v1_\w{30,250}"),
    ("a Slack token", rb"xox[abeprs]-\d[\w-]{20,250}"),
    ("a PyPI token", rb"pypi-AgE[\w-]{50,500}"),
    ("a Google API key", rb"AIza[\w-]{35}(?![\w+/-])"),
    ("an AWS key", rb"A[KS]IA(?=[A-Z]{0,15}[0-9BJOUXZ])[0-9A-Z]{16}(?![\w+/])"),  # and not a peptide
    ("an invite", rb"gt\d-[\w-]{64,}"),
    ("a private key", rb"PRIVATE KEY(?: BLOCK)?-----(?:\s|\\+[nr]|\",\s*\"){1,40}[\w+/:-]{10}[\w+/=:,\s\\\"]{0,8000}"),
)
_VALUE = rb"""\\?["']?\]?(?: ?: ?str)? {0,9}[=:] {0,9}\\?["']?([\w+/.~-]{16,500}=*)"""
_SETTINGS = (  # for text in lower case
    rb"key(?:(?<=api.key)|(?<=apikey)|(?<=secret.key)|(?<=access.key)|(?<=login\(key))" + _VALUE,
    rb"token(?:(?<=api.token)|(?<=auth.token)|(?<=access.token)|(?<=refresh.token)|(?<=hub.token))" + _VALUE,
    rb"secret(?:(?<=client.secret)|(?<=api.secret))" + _VALUE,
    rb"password" + _VALUE,
    rb"wandb login (?:--relogin )?([0-9a-f]{40})",
    rb"bearer ([\w+/.~-]{30,900}=*)",
)
_URL_PASSWORD = rb"""://[\w.%+-]{0,64}:([^\s@/"'{}<>$*\\]{1,200})@[\w\[]"""

RULES_CHECKSUM = zlib.crc32(repr((_TOKENS, _SETTINGS, _URL_PASSWORD)).encode())
"""Changes with the rules, so that a remembered result is not trusted afterwards."""

_WORD_BEFORE = re.compile(rb"[A-Za-z0-9]\Z")
_ESCAPE_BEFORE = re.compile(rb"(?:\\[nrt]|%[0-9A-F]{2}|\[[0-9;]*m)\Z")


@dataclass(frozen=True)
class Secret:
    """Where a secret is, and what it is, as in "a GitHub token"."""

    kind: str
    start: int
    end: int


def find_secrets(data: bytes, *, is_strict: bool = True) -> Iterator[Secret]:
    """Yield the secrets in `data`, in no order. Unless `is_strict`, even a simple password in a URL counts."""
    for kind, pattern in _TOKENS:
        for match in re.finditer(pattern, data):
            before = data[max(0, match.start() - 16) : match.start()]
            if not _WORD_BEFORE.search(before) or _ESCAPE_BEFORE.search(before):  # not the end of "rlhf_..."
                yield Secret(kind, *match.span())
    lower_case = data.lower()
    for pattern in _SETTINGS:
        for match in re.finditer(pattern, lower_case):
            if looks_random(data[match.start(1) : match.end(1)].decode()):
                yield Secret("a key or a password", *match.span(1))
    for match in re.finditer(_URL_PASSWORD, data):
        if not is_strict or (len(match[1]) >= 8 and re.search(rb"\d", match[1]) and not match[1].isdigit()):
            yield Secret("a URL with a password", *match.span(1))


def looks_random(value: str) -> bool:
    """Return whether a value looks generated, unlike a placeholder, a path or a name in code."""
    parts = re.findall(r"[A-Za-z0-9]+", value)
    mixed = sum(len(part) for part in parts if len(part) >= 4 and not part.isalpha() and not part.isdigit())
    return len(value) >= _MIN_RANDOM_LENGTH and 2 * mixed > len(value)


def search_file(file: BinaryIO) -> str | None:
    """Return the kind of a secret in a file, if it has one. Of a binary file, only the beginning is searched."""
    block = file.read(_BINARY_BYTES)
    is_utf16 = block.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))  # as PowerShell writes
    is_binary = not is_utf16 and b"\0" in block
    data = b""
    while block:
        data = data[-_OVERLAP_BYTES:] + (block.replace(b"\0", b"") if is_utf16 else block)
        if (secret := next(find_secrets(data), None)) is not None:
            return secret.kind
        block = b"" if is_binary else file.read(_BLOCK_BYTES)
    return None
