"""Removes invites from text. Every error passes through this; `redaction.py` also finds other secrets."""

from __future__ import annotations

import base64
import re

REDACTED = "[redacted]"

_BASE64_WORD = re.compile(r"[A-Za-z0-9_-]{24,}=*")
_READABLE_TEXT = re.compile(rb"[ -~]{18}")


def redact_invites(text: str) -> str:
    """Replace each invite in `text` with "[redacted]".

    An invite is text in Base64. It is recognized by that and not by its prefix, so this also finds one that was
    mistyped, cut off, or split into lines.
    """
    return _BASE64_WORD.sub(_redact_word, text)


def _redact_word(match: re.Match[str]) -> str:
    word = match[0].rstrip("=")
    for start in range(4):  # a fragment can begin anywhere in a group of four characters
        length = (len(word) - start) // 4 * 4
        if _READABLE_TEXT.search(base64.urlsafe_b64decode(word[start : start + length])):
            return REDACTED
    return match[0]
