"""`--config FILE`: a TOML file that stands for flags on the command line."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.table_header import plain_name

_CONFIG_FLAG = "--config"

_ALTERNATIVES = {"--steps": "--epochs", "--epochs": "--steps", "--resume": "--overwrite", "--overwrite": "--resume"}
"""A flag on the command line also overrides its alternative in the file."""

_FLAGS_WITH_OPTIONS = ("--task", "--strategy")
"""Flags whose value, `NAME:key=value,...`, may be written as a table."""


def expand_config_file(command: Any, args: list[str]) -> list[str]:
    """Return `args` preceded by the flags of the config file that they name. Flags in `args` take precedence.

    The parser then treats both alike, so a file can neither miss an option nor mean something else by it.

    Raises:
        ConfigurationError: If the file cannot be read, or has an unknown key or a value of the wrong type.
    """
    paths = _values_of(_CONFIG_FLAG, args)
    if not paths:
        return args
    from geartrain.common.input_files import read_toml  # too slow to import for `--help`

    if len(paths) > 1:
        raise ConfigurationError(f"--config is given {len(paths)} times; give one file")
    path = paths[0]
    if Path(path).suffix.lower() in (".yaml", ".yml", ".json"):
        raise ConfigurationError(f"--config reads TOML, not {path!r}; write a line like `steps = 100` for each flag")
    config = read_toml(path, "config file", ConfigurationError)

    params = {}
    for param in command.params:
        for flag in param.opts:
            if flag != _CONFIG_FLAG:
                params[flag.removeprefix("--").replace("-", "_")] = param
    overridden = {arg.partition("=")[0] for arg in args}
    overridden |= {_ALTERNATIVES[flag] for flag in overridden if flag in _ALTERNATIVES}
    if _values_of("--resume", args):
        overridden.add("--out")

    flags = []
    key_by_option: dict[str, str] = {}
    for key, value in config.items():
        param = params.get(plain_name(key))
        if param is None:
            raise UnknownNameError(f"option in {path!r}", key, params)
        first_key = key_by_option.setdefault(param.name, key)
        if first_key != key:
            raise ConfigurationError(f"{path}: {first_key} and {key} are the same option; give one of them")
        if overridden.isdisjoint([*param.opts, *param.secondary_opts]):
            flags += _as_flags(param, value, f"{path}: {key}")
    return [*flags, *args]


def _values_of(flag: str, args: list[str]) -> list[str]:
    values = []
    for arg, following in zip(args, [*args[1:], "--"], strict=False):
        if arg.startswith(f"{flag}="):
            values.append(arg.partition("=")[2])
        elif arg == flag and not following.startswith("--"):
            values.append(following)
    return values


def _as_flags(param: Any, value: Any, location: str) -> list[str]:
    """Return the arguments that give an option a value. `location` names the file and the key in errors."""
    flag = param.opts[0]
    if param.is_flag or (flag == "--resume" and isinstance(value, bool)):
        if not isinstance(value, bool):
            raise ConfigurationError(f"{location} is {value!r}; give true or false")
        return [flag] if value else param.secondary_opts[:1]

    items = value if isinstance(value, list) and param.multiple else [value]
    flags = []
    for item in items:
        if isinstance(item, dict) and flag in _FLAGS_WITH_OPTIONS:
            item = _format_name_with_options(item, location)
        if isinstance(item, str) and flag == "--strategy":
            item = _in_registered_case(item)
        if isinstance(item, bool) or not isinstance(item, str | int | float):
            raise ConfigurationError(f"{location} is {item!r}; give one value, as for {flag} {param.metavar}")
        flags.append(f"{flag}={item}")
    return flags


def _in_registered_case(strategy: str) -> str:
    """Return a registered strategy with its name and the names of its options in lower case, where they are so."""
    if strategy == strategy.lower():
        return strategy
    from geartrain.cli.catalog import load_catalog

    option_types = load_catalog()["option_types"]
    name, colon, options = strategy.partition(":")
    if name not in option_types and name.lower() in option_types:
        name = name.lower()
    known = option_types.get(name, {})
    parts = []
    for part in options.split(","):
        key, equals, value = part.partition("=")
        parts.append(f"{key.lower()}{equals}{value}" if key not in known and key.lower() in known else part)
    return name + colon + ",".join(parts)


def _format_name_with_options(table: dict[str, Any], location: str) -> str:
    options = dict(table)
    name = options.pop(next((key for key in options if key.lower() == "name"), "name"), None)
    if not isinstance(name, str):
        raise ConfigurationError(f'{location} has no name; add a line like name = "NAME" to the table')
    parts = []
    for key, value in options.items():
        if isinstance(value, bool):
            value = str(value).lower()
        elif isinstance(value, list):
            value = "+".join(map(str, value))
        if isinstance(value, dict) or "," in str(value):
            raise ConfigurationError(f"{location}.{key} is {value!r}; give a number, a list or a text without commas")
        parts.append(f"{key.replace('-', '_')}={value}")
    if not parts:
        return name
    return f"{name}:{','.join(parts)}"
