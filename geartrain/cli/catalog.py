"""The descriptions of the built-in strategies and tasks, which `list` shows without importing their classes.

The result of `describe_registered` is saved as a `catalog.json` here for the core, and one in each folder of a part
that declares strategies or tasks. A test keeps them current, like the strategies' pages.
"""

from __future__ import annotations

import copy
import inspect
import json
from dataclasses import asdict
from functools import cache
from importlib.metadata import entry_points
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypedDict

from geartrain.common.parts import entry_points_by_folder

if TYPE_CHECKING:
    from geartrain.core.options.fields import OptionType

CATALOG_FILE = Path(__file__).with_name("catalog.json")

_PLUGIN_GROUPS = {"geartrain.strategies", "geartrain.tasks"}
_PLAIN_TYPES = {"int": int, "float": float, "bool": bool, "str": str}


class Catalog(TypedDict):
    """The content of a `catalog.json`, or of all together. Only that of the core has aliases and effects.

    Attributes:
        strategies: The result of `describe_strategy` with default options, by name.
        aliases: The strategies that other names stand for.
        effects: The meaning of each effect on training.
        tasks: The summary and the source of each task, by name.
        option_types: For each strategy, the values that its options accept; see `saved_option_types`.
    """

    strategies: dict[str, dict[str, Any]]
    aliases: dict[str, str]
    effects: dict[str, str]
    tasks: dict[str, dict[str, str]]
    option_types: dict[str, dict[str, dict[str, Any]]]


def load_catalog() -> Catalog:
    """Return the saved catalog, or a new one if a plugin or a folder without a catalog adds strategies or tasks."""
    if _has_plugins() or not all(path.is_file() for path in _part_catalog_files()):
        return describe_registered()
    return _saved_catalog()


@cache
def _saved_catalog() -> Catalog:
    catalog: Catalog = json.loads(CATALOG_FILE.read_bytes())
    for path in _part_catalog_files():
        if path.is_file():
            part = json.loads(path.read_bytes())
            catalog["strategies"].update(part["strategies"])
            catalog["tasks"].update(part["tasks"])
            catalog["option_types"].update(part["option_types"])
    catalog["strategies"] = dict(sorted(catalog["strategies"].items()))
    catalog["tasks"] = dict(sorted(catalog["tasks"].items()))
    return catalog


def _part_catalog_files() -> list[Path]:
    folders = {*entry_points_by_folder("geartrain.strategies"), *entry_points_by_folder("geartrain.tasks")}
    return [folder / CATALOG_FILE.name for folder in sorted(folders)]


def split_into_files(catalog: Catalog) -> dict[Path, str]:
    """Return the text of each `catalog.json`, given the result of `describe_registered`."""
    strategies = entry_points_by_folder("geartrain.strategies")
    tasks = entry_points_by_folder("geartrain.tasks")
    core = copy.deepcopy(catalog)
    files = {}
    for path in _part_catalog_files():
        own_strategies = strategies.get(path.parent, {})
        part = {
            "strategies": {name: core["strategies"].pop(name) for name in own_strategies},
            "tasks": {name: core["tasks"].pop(name) for name in tasks.get(path.parent, {})},
            "option_types": {name: core["option_types"].pop(name) for name in own_strategies},
        }
        files[path] = json.dumps(part, indent=1) + "\n"
    files[CATALOG_FILE] = json.dumps(core, indent=1) + "\n"
    return files


def find_strategy_description(text: str) -> dict[str, Any]:
    """Return the description of `name` or `name:key=value,...`. Options may change it, so they need the class."""
    from geartrain.cli.strategy_description import describe_strategy
    from geartrain.strategies import parse

    catalog = load_catalog()
    name = catalog["aliases"].get(text, text)
    if name in catalog["strategies"]:
        return catalog["strategies"][name]
    return describe_strategy(parse(text))


def describe_registered() -> Catalog:
    """Describe all registered strategies and tasks from their classes. This imports PyTorch."""
    from geartrain.cli.strategy_description import describe_strategy
    from geartrain.core.strategy import EFFECT_DESCRIPTIONS
    from geartrain.strategies.registry import STRATEGY_ALIASES, STRATEGY_REGISTRY
    from geartrain.tasks.registry import TASKS

    return Catalog(
        strategies={name: describe_strategy(entry.kind()) for name, entry in sorted(STRATEGY_REGISTRY.items())},
        aliases=dict(STRATEGY_ALIASES),
        effects={str(effect): meaning for effect, meaning in EFFECT_DESCRIPTIONS.items()},
        tasks={
            name: {"summary": _docstring_summary(task), "source": task.source} for name, task in sorted(TASKS.items())
        },
        option_types={name: _describe_option_types(entry.kind) for name, entry in sorted(STRATEGY_REGISTRY.items())},
    )


def saved_option_types(strategy: str) -> dict[str, OptionType] | None:
    """Return the option types of a built-in strategy without importing it, or None for any other name."""
    from geartrain.core.options.fields import OptionType, Range, UserClass

    saved = _saved_catalog()["option_types"].get(strategy)
    if saved is None:
        return None
    types = {}
    for key, fields in saved.items():
        kind: Any = _PLAIN_TYPES[fields["type"]] if "type" in fields else Literal[tuple(fields["choices"])]
        bounds = Range(**fields.get("range", {}))
        user_class = UserClass(fields["user_class"]) if "user_class" in fields else None
        types[key] = OptionType(
            kind, optional="optional" in fields, is_size="is_size" in fields, range=bounds, user_class=user_class
        )
    return types


def _describe_option_types(strategy_class: type) -> dict[str, dict[str, Any]]:
    from geartrain.core.options.fields import option_types

    described = {}
    for key, option in option_types(strategy_class).items():
        fields: dict[str, Any] = {"type": "str"}  # which leaves other types, such as a nested strategy, to the class
        if option.choices:
            fields = {"choices": list(option.choices)}
        elif option.type in _PLAIN_TYPES.values():
            fields = {"type": option.type.__name__}
        if option.type in (int, float):
            fields["range"] = {name: value for name, value in asdict(option.range).items() if value is not None}
        if option.optional:
            fields["optional"] = True
        if option.is_size:
            fields["is_size"] = True
        if option.user_class:
            fields["user_class"] = option.user_class.base
        described[key] = fields
    return described


def _has_plugins() -> bool:
    return bool(_PLUGIN_GROUPS & entry_points().groups)


def _docstring_summary(value: Any) -> str:
    """Return the first line of an object's docstring, without a leading "name: "."""
    line = (inspect.getdoc(value) or "").split("\n")[0].rstrip(".")
    head, colon, rest = line.partition(": ")
    return rest if colon and head.strip("`").isidentifier() else line
