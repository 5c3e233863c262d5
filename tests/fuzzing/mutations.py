"""Seeded random mutations of text, JSON data and bytes."""

import copy
import json
import re

NUMBERS = (
    *("0", "-1", "1", "2", "7", "0.5", "1e-300", "1e300", "1e999", "-1e30", "nan", "inf", "-inf", "1_0", "٣"),
    *(
        "3",
        "10",
        "64",
        "1000",
        "100000",
        "0.001",
        "0.9",
        "2147483647",
        "2147483648",
        "9223372036854775807",
        "9223372036854775808",
        "1" + "0" * 25,
    ),
    "9" * 5000,
)
WORDS = (
    "",
    " ",
    "none",
    "true",
    "false",
    "any",
    "all",
    "local",
    "x" * 3000,
    "\0",
    "\n",
    "é",
    "\ud7ff",
    "..",
    "/",
    "%s",
    "{}",
)
MARKS = ("=", ":", ",", ".", '"', "'", "[", "]", "{", "}", "#", "\\", "-", "+", "/", "[[", '"""', "..")
VALUES = (
    *(None, True, False, 0, -1, 1, 2, 3.5, 1e300, -1e300, 1e-300, 2**31, 2**63, 2**64, 10**19, "", "x", "1", "é"),
    *([], {}, [[]], [1, 2], {"a": 1}, "x" * 3000, [None] * 3),
)


def text(random, given):
    """A text with one to four edits."""
    for _ in range(random.choice((1, 1, 1, 2, 4))):
        given = random.choice((_number, _number, _mark, _cut, _repeat_span, _line, _word, _byte))(random, given)
    return given


def _random_offset(random, given):
    return random.randrange(len(given) + 1)


def _number(random, given):
    found = list(re.finditer(r"\d+(\.\d+)?", given))
    if not found:
        return _mark(random, given)
    one = random.choice(found)
    return given[: one.start()] + random.choice(NUMBERS) + given[one.end() :]


def _word(random, given):
    found = list(re.finditer(r"[A-Za-z_]+", given))
    if not found:
        return _mark(random, given)
    one, other = random.choice(found), random.choice([*WORDS, *(word[0] for word in found)])
    return given[: one.start()] + other + given[one.end() :]


def _mark(random, given):
    at = _random_offset(random, given)
    return given[:at] + random.choice(MARKS) + given[at:]


def _cut(random, given):
    at = _random_offset(random, given)
    return given[:at] if random.random() < 0.3 else given[:at] + given[at + random.choice((1, 2, 10)) :]


def _repeat_span(random, given):
    at = _random_offset(random, given)
    piece = given[at : at + random.choice((1, 5, 40))]
    return given[:at] + piece * random.choice((2, 2, 50)) + given[at:]


def _line(random, given):
    """Delete, duplicate or move a line."""
    lines = given.split("\n")
    one = lines.pop(random.randrange(len(lines)))
    for _ in range(random.choice((0, 1, 2))):
        lines.insert(random.randrange(len(lines) + 1), one)
    return "\n".join(lines)


def _byte(random, given):
    if not given:
        return given
    at = random.randrange(len(given))
    return given[:at] + chr(ord(given[at]) ^ 1 << random.randrange(7)) + given[at + 1 :]


def data(random, given):
    """Plain data as JSON, one to three of its nodes replaced, dropped or moved; or its text edited."""
    if random.random() < 0.2:
        return text(random, json.dumps(given))
    return json.dumps(values(random, given))


def values(random, given):
    """Return a copy of JSON data in which one to three nodes are replaced, dropped or moved."""
    given = json.loads(json.dumps(given))
    for _ in range(random.choice((1, 1, 2, 3))):
        places = list(_walk_nodes(given))
        if not places:
            break
        holder, key = random.choice(places)
        if random.random() < 0.2:
            del holder[key]
        elif random.random() < 0.2:
            other, place = random.choice(places)
            holder[key] = json.loads(json.dumps(other[place]))
        else:
            holder[key] = copy.deepcopy(random.choice(VALUES))
    return given


def _walk_nodes(given):
    """(table or list, key) of every node."""
    items = (
        list(given.items()) if isinstance(given, dict) else list(enumerate(given)) if isinstance(given, list) else []
    )
    for key, value in items:
        yield given, key
        yield from _walk_nodes(value)


def corrupt_bytes(random, content):
    """Return `content` with bytes flipped, a range removed or the end truncated."""
    found = bytearray(content)
    for _ in range(random.choice((1, 8, 64))):
        if found:
            found[random.randrange(len(found))] ^= 1 << random.randrange(8)
    if random.random() < 0.4:
        at = random.randrange(len(found) + 1)
        del found[at : at + random.choice((1, 100, len(found)))]
    return bytes(found)
