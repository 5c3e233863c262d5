"""Removes the invites of elastic jobs and other secrets from text that is shown or uploaded."""

from __future__ import annotations

import ipaddress
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from geartrain.common.invite_redaction import REDACTED, redact_invites
from geartrain.common.secret_patterns import find_secrets, looks_random

_MIN_KNOWN_LENGTH = 8  # a shorter value, such as "1", would match ordinary text
_SECRET_NAME = re.compile(
    r"(?:.*[-_.])?(?:passw(?:or)?d|passphrase|(?:api|access|secret|wandb)[-_]?key|(?:client|api)[-_]?secret"
    r"|(?:hf|hub|huggingface|auth|access|api|github|wandb)[-_]?token)",
    re.IGNORECASE,
)
_POSSIBLE_SECRET_NAME = re.compile(r".*(?:token|secret)|-*key", re.IGNORECASE)  # --eos_token is none
_SWITCH_VALUES = {"", "true", "false", "yes", "no", "none", "null", "0", "1"}
_SETTING = re.compile(
    r"""(?:(?<![\w-])(--[\w.-]{1,64}) +|(?<![\w.-])([\w.-]{1,64})["']?(?:=|: ))(?=["']?([^\s"',&)}]{1,500}))""",
    re.ASCII,
)
_POSSIBLE_IP_ADDRESS = re.compile(r"\b\d+(?:\.\d+){3}\b|\b[0-9a-f]{4}:[0-9a-f:]*[0-9a-f]\b")


def redact_secrets(text: str, known: Iterable[str] = ()) -> str:
    """Remove invites, tokens, keys and passwords from `text`, and the values in `known` unless they are very short."""
    return redact_invites(_redact_credentials(text, known, kept=()))


def redact_arguments(arguments: Sequence[str], *, kept: Collection[str] = ()) -> list[str]:
    """Return a command without its secrets, except those in `kept`. All other text stays exactly as it is."""
    known = secret_values(os.environ)
    redacted = []
    for previous, argument in zip(["", *arguments], arguments, strict=False):
        name, equals, value = argument.partition("=")
        is_value = previous.startswith("-") and "=" not in previous and not argument.startswith("-")
        if argument in kept or os.path.exists(argument):
            redacted.append(argument)
        elif is_value and _is_secret_setting(previous, argument):
            redacted.append(REDACTED)
        elif equals and name.startswith("-") and value not in kept and _is_secret_setting(name, value):
            redacted.append(f"{name}={REDACTED}")
        else:
            redacted.append(_redact_credentials(argument, known, kept))
    return redacted


def secret_values(environment: Mapping[str, str]) -> list[str]:
    """Return the values of the variables that hold secrets, such as HF_TOKEN."""
    return [value for name, value in environment.items() if _is_secret_setting(name, value)]


def _is_secret_setting(name: str, value: str) -> bool:
    is_secret = _SECRET_NAME.fullmatch(name) or (_POSSIBLE_SECRET_NAME.fullmatch(name) and looks_random(value))
    is_other_value = value.lower() in _SWITCH_VALUES or value.startswith(("--", REDACTED))
    return bool(is_secret) and not is_other_value and not os.path.exists(value)


def _redact_credentials(text: str, known: Iterable[str], kept: Collection[str]) -> str:
    for value in sorted(known, key=len, reverse=True):
        if len(value) >= _MIN_KNOWN_LENGTH and value not in kept:
            text = text.replace(value, REDACTED)
    data = text.encode(errors="surrogatepass")
    text = data.decode("latin-1")  # so that positions in the text and in the bytes are the same
    spans = [(secret.start, secret.end) for secret in find_secrets(data, is_strict=False)]
    spans += [match.span(3) for match in _SETTING.finditer(text) if _is_secret_setting(match[1] or match[2], match[3])]
    pieces = []
    position = 0
    for start, end in sorted(spans):
        if text[start:end] not in kept:
            if start >= position:
                pieces += [data[position:start], REDACTED.encode()]
            position = max(position, end)
    return b"".join([*pieces, data[position:]]).decode(errors="replace" if pieces else "surrogatepass")


def redact_for_sharing(text: str, secrets: Iterable[str] = ()) -> str:
    """Remove credentials, `secrets`, public IP addresses and the user's home folder from the text of a bug report."""
    text = redact_secrets(text)
    for secret in secrets:
        text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", REDACTED, text)
    home = os.path.expanduser("~").rstrip(os.sep)
    if home:
        text = re.sub(rf"{re.escape(home)}(?!\w)", "~", text)
    return _POSSIBLE_IP_ADDRESS.sub(_redact_public_address, text)


def _redact_public_address(match: re.Match[str]) -> str:
    try:
        address = ipaddress.ip_address(match[0])
    except ValueError:
        return match[0]
    return REDACTED if address.is_global else match[0]


@contextmanager
def redacted_argv() -> Iterator[None]:
    """Hide the invites in `sys.argv` from a library that records the command line."""
    original = sys.argv
    sys.argv = [redact_invites(argument) for argument in original]
    try:
        yield
    finally:
        sys.argv = original
