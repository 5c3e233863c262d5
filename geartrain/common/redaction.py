"""Removes the invites of elastic jobs and other secrets from text that is shown or uploaded."""

from __future__ import annotations

import base64
import ipaddress
import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

_BASE64_WORD = re.compile(r"[A-Za-z0-9_-]{24,}=*")
_READABLE_TEXT = re.compile(rb"[ -~]{18}")
_POSSIBLE_IP_ADDRESS = re.compile(r"\b\d+(?:\.\d+){3}\b|\b[0-9a-f]{4}:[0-9a-f:]*[0-9a-f]\b")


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
            return "[redacted]"
    return match[0]


def redact_for_sharing(text: str, secrets: Iterable[str] = ()) -> str:
    """Remove invites, `secrets`, public IP addresses and the user's home folder from the text of a bug report."""
    text = redact_invites(text)
    for secret in secrets:
        text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", "[redacted]", text)
    home = os.path.expanduser("~").rstrip(os.sep)
    if home:
        text = re.sub(rf"{re.escape(home)}(?!\w)", "~", text)
    return _POSSIBLE_IP_ADDRESS.sub(_redact_public_address, text)


def _redact_public_address(match: re.Match[str]) -> str:
    try:
        address = ipaddress.ip_address(match[0])
    except ValueError:
        return match[0]
    return "[redacted]" if address.is_global else match[0]


@contextmanager
def redacted_argv() -> Iterator[None]:
    """Hide the invites in `sys.argv` from a library that records the command line."""
    original = sys.argv
    sys.argv = [redact_invites(argument) for argument in original]
    try:
        yield
    finally:
        sys.argv = original
