"""Parsing of cluster and device files, with errors that name the invalid keys."""

import os
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from importlib import resources
from pathlib import Path
from typing import Any, TypeVar, get_args

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from geartrain.common.errors import ClusterError, closest_name
from geartrain.common.input_files import parse_toml
from geartrain.common.table_header import plain_name
from geartrain.simulator.cluster.fields import REQUIRE_UNITS_KEY

_ModelT = TypeVar("_ModelT", bound=BaseModel)

_KEYS_OF_CHOICES = frozenset(
    {"kind", "link_per", "batch_split", "direction"}
    | {"all_reduce", "reduce_scatter", "all_gather", "broadcast", "reduce", "gather", "scatter", "all_to_all"}
)
"""The values of these keys are keywords. Others are names or have units, whose case matters."""


def is_path(name_or_path: str | Path) -> bool:
    """Return whether the argument is a file path rather than a preset name."""
    text = str(name_or_path)
    has_file_suffix = text.lower().endswith((".toml", ".txt", ".log", ".out"))
    return isinstance(name_or_path, Path) or has_file_suffix or "/" in text or os.sep in text


def parse_toml_as(kind: type[_ModelT], text: str, location: str, noun: str) -> _ModelT:
    """Parse TOML into `kind`, or raise a `ClusterError` that names `location` and lists every problem."""
    return validate_as(kind, parse_description(text, location), location, noun)


def parse_description(text: str, location: str) -> dict[str, Any]:
    """Parse the TOML of a cluster or device, whose keys and keywords may have any letter case, and hyphens."""
    try:
        data: dict[str, Any] = _with_plain_names(parse_toml(text, location, ClusterError), location)
    except RecursionError:  # dotted keys nest without the parser's recursion
        raise ClusterError(f"{location} cannot be read as TOML: it is nested too deeply") from None
    return data


def _with_plain_names(value: Any, location: str) -> Any:
    if isinstance(value, list):
        return [_with_plain_names(item, location) for item in value]
    if not isinstance(value, dict):
        return value
    table = {}
    for key, item in value.items():
        name = plain_name(key)
        if name in table:
            raise ClusterError(f"{location} has the key {name!r} twice, in different spellings; remove one")
        is_keyword = name in _KEYS_OF_CHOICES and isinstance(item, str)
        table[name] = plain_name(item) if is_keyword else _with_plain_names(item, location)
    return table


def validate_as(kind: type[_ModelT], data: Mapping[str, object], location: str, noun: str) -> _ModelT:
    """Like `parse_toml_as`, for the parsed TOML."""
    try:
        return kind.model_validate(data, context={REQUIRE_UNITS_KEY: True})
    except ValidationError as error:
        problems = [problem for details in error.errors() for problem in _format_validation_error(details, kind)]
        plural = "problem" if len(problems) == 1 else "problems"
        listed = "\n".join(f"  {problem}" for problem in problems)
        raise ClusterError(f"{location} describes no {noun}: {len(problems)} {plural}\n{listed}") from error


@cache
def preset_files(kind: str) -> Mapping[str, str]:
    """Return the contents of the TOML files in a package folder, by name."""
    folder = resources.files("geartrain.simulator.cluster").joinpath(kind)
    files = sorted((file for file in folder.iterdir() if file.name.endswith(".toml")), key=lambda file: file.name)
    return {file.name.removesuffix(".toml"): file.read_text(encoding="utf-8") for file in files}


def _format_validation_error(details: ErrorDetails, root: type[BaseModel]) -> Iterator[str]:
    """Yield "key: problem" lines for one pydantic error, with the key as written in the file."""
    location, models = _validation_error_key_path(details["loc"], root)
    known = sorted({name for model in models for name in model.model_fields})
    kinds = [str(_pydantic_union_tag(model)) for model in models]
    context = details.get("ctx", {})
    match details["type"]:
        case "value_error":
            prefix = f"{location}: " if location else ""
            for line in str(context["error"]).split("\n"):
                yield prefix + line
        case "extra_forbidden":
            yield (
                f"{location}: unknown key{_did_you_mean(str(details['loc'][-1]), known)}; known here: "
                f"{', '.join(known)}"
            )
        case "missing":
            yield f"{location}: missing; this key is required"
        case "union_tag_not_found":
            yield f"{location}.kind: missing; give one of {', '.join(kinds)}"
        case "union_tag_invalid":
            tag = str(context["tag"])
            yield (
                f"{location}.kind: {tag!r} is not a topology{_did_you_mean(tag, kinds)}; give one of {', '.join(kinds)}"
            )
        case "literal_error":
            yield f"{location}: {details['input']!r} is not a valid choice; expected one of {context['expected']}"
        case "string_pattern_mismatch":
            yield f"{location}: {details['input']!r} is not a valid name; use letters, digits and `_.-`"
        case _:
            message = details["msg"][:1].lower() + details["msg"][1:]
            yield f"{location}: {message}; given: {details['input']!r}"


def _did_you_mean(given: str, known: Iterable[str]) -> str:
    suggestion = closest_name(given, known)
    return f" (did you mean {suggestion!r}?)" if suggestion else ""


def _validation_error_key_path(loc: tuple[int | str, ...], root: type[BaseModel]) -> tuple[str, list[type[BaseModel]]]:
    """Return an error's key path, e.g. `nodes[0].device.memry`, and the pydantic models valid there."""
    location = ""
    models: list[type[BaseModel]] = [root]
    for part in loc:
        holders = [model for model in models if part in model.model_fields]
        tagged = [model for model in models if part == _pydantic_union_tag(model)]
        if isinstance(part, int):
            location += f"[{part}]"
        elif not holders and tagged:
            models = tagged  # pydantic names the chosen topology here; the file has no such key
        elif part != "[key]":
            location += f".{part}" if location else part
        if holders:
            models = [
                inner for model in holders for inner in _pydantic_models_in(model.model_fields[str(part)].annotation)
            ]
    return location, models


def _pydantic_models_in(annotation: object) -> list[type[BaseModel]]:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return [annotation]
    return [model for inner in get_args(annotation) for model in _pydantic_models_in(inner)]


def _pydantic_union_tag(model: type[BaseModel]) -> str | None:
    return model.model_fields["kind"].default if "kind" in model.model_fields else None
