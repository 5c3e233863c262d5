"""Registry of strategies, and parsers for strategy strings and TOML files.

A strategy of the core needs one line in this module; everything else is read from its class. Papers and other packages
register strategies through entry points, see `geartrain.common.plugins`.
"""

from __future__ import annotations

import copyreg
import functools
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from geartrain.common.errors import StrategyError, UnknownNameError
from geartrain.common.input_files import read_toml, record_input_file
from geartrain.common.parts import part_entry_points
from geartrain.common.plugins import PluginRegistry
from geartrain.common.usercode.loader import load_user_class
from geartrain.core.options.formatting import format_options
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import build_strategy, split_name_and_options, split_strategy_list

FRAMEWORK_CONFIG_SUFFIXES = (".json", ".yaml", ".yml")


@dataclass(frozen=True)
class StrategyEntry:
    """A registered strategy.

    Attributes:
        kind: The strategy class, which declares its name and paper.
    """

    kind: type[Strategy]

    @property
    def summary(self) -> str:
        """One line for listings: the class's own `summary`, or else the first line of its docstring."""
        if "summary" in vars(self.kind):
            return self.kind.summary
        return (self.kind.__doc__ or "").strip().partition("\n")[0].rstrip(".")


_CORE_STRATEGIES = {
    "single": "geartrain.strategies.data_parallel.single:Single",
    "ddp": "geartrain.strategies.data_parallel.ddp:DDP",
    **part_entry_points("geartrain.automatic_strategies"),  # a group of its own, so that listings show `auto` here
    "fsdp": "geartrain.strategies.model_parallel.fsdp:FSDP",
    "tensor_parallel": "geartrain.strategies.model_parallel.tensor_parallel:TensorParallel",
    "pipeline": "geartrain.strategies.model_parallel.pipeline:Pipeline",
    "hsdp": "geartrain.strategies.model_parallel.hsdp:HSDP",
    "zero1": "geartrain.strategies.model_parallel.zero:ZeRO1",
    "zero2": "geartrain.strategies.model_parallel.zero:ZeRO2",
    "zero3": "geartrain.strategies.model_parallel.zero:ZeRO3",
    "megatron": "geartrain.strategies.model_parallel.megatron:Megatron",
    "parallel": "geartrain.strategies.model_parallel.parallel:Parallel",
    "parameter_server": "geartrain.strategies.servers.parameter_server:ParameterServer",
    "peer_to_peer": "geartrain.strategies.data_parallel.peer_to_peer:PeerToPeer",
    "local_sgd": "geartrain.strategies.local.local_sgd:LocalSGD",
    "fedavg": "geartrain.strategies.local.fedavg:FedAvg",
    "diloco": "geartrain.strategies.local.diloco:DiLoCo",
    "streaming_diloco": "geartrain.strategies.local.streaming_diloco:StreamingDiLoCo",
    "sparta": "geartrain.strategies.local.sparta:SPARTA",
    "dpsgd": "geartrain.strategies.decentralized.dpsgd:DPSGD",
    "async_sgd": "geartrain.strategies.servers.async_sgd:AsyncSGD",
    "top_k": "geartrain.strategies.compressed.top_k:TopK",
    "gtop_k": "geartrain.strategies.compressed.gtop_k:GTopK",
    "powersgd": "geartrain.strategies.compressed.powersgd:PowerSGD",
    "demo": "geartrain.strategies.compressed.demo:DeMo",
    "qsgd": "geartrain.strategies.compressed.qsgd:QSGD",
    "terngrad": "geartrain.strategies.compressed.terngrad:TernGrad",
    "sign_sgd": "geartrain.strategies.compressed.sign_sgd:SignSGD",
}

STRATEGY_REGISTRY = PluginRegistry(_CORE_STRATEGIES, "geartrain.strategies", Strategy, StrategyEntry)
"""All runnable strategies by name, including those of papers and plugins. Looking one up imports its module."""


STRATEGY_ALIASES = {
    "ring": "ddp:exchange=ring",
    "ps": "parameter_server",
    "p2p": "peer_to_peer",
    "muloco": "diloco:inner_optimizer=muon",
}
"""Familiar names, and the strategies that they stand for. Results show the strategy, not the alias."""


_USER_CLASS_SOURCES: dict[type, str] = {}
"""The "FILE.py:NAME" of each class that was loaded from a user's file."""


def general_strategies() -> dict[str, StrategyEntry]:
    """Return the registered strategies that are not limited to one kind of task, such as graphs."""
    return {name: entry for name, entry in STRATEGY_REGISTRY.items() if entry.kind.task_kind is None}


def parse(text: str) -> Strategy:
    """Parse a strategy from `name:key=value,...` or `path/to/file.py:ClassName:key=value,...`.

    The name may also be the path of a TOML file. The file holds the table that `from_table` reads.
    Options after the path override those in the file.
    A JSON or YAML file is read as a DeepSpeed or Accelerate config. The names in `STRATEGY_ALIASES` work too.

    Raises:
        UnknownNameError: If the strategy or an option does not exist.
        StrategyError: If a value or the file is invalid.

    Example:
        >>> strategy = parse("ddp:overlap=false,bucket_size=none")
        >>> strategy.overlap, strategy.bucket_size
        (False, None)
    """
    path, separator, rest = text.strip().partition(".py:")
    is_option_value = False  # as in ddp:codec=mine.py:Codec
    if separator and "=" in path:
        is_option_value = True
        with suppress(OSError):  # too long for the name of a file
            is_option_value = not Path(path + ".py").is_file()
    if separator and not is_option_value:
        return _load_user_strategy(Path(path + ".py"), rest)
    name, options = split_name_and_options(text)
    if name.endswith(FRAMEWORK_CONFIG_SUFFIXES):
        from geartrain.strategies.model_parallel.framework_config import (
            strategy_from_framework_config,  # slow to import
        )

        return strategy_from_framework_config(Path(name), options)
    if name.endswith(".toml"):
        return _strategy_from_toml_file(Path(name), options)
    return _build_named_strategy(name, options)


def parsable_text(strategy: Strategy) -> str:
    """Return the text from which `parse` builds `strategy`. Unlike `str`, it names the file of a user's class."""
    name, separator, options = str(strategy).partition(":")
    return _USER_CLASS_SOURCES.get(type(strategy), name) + separator + options


def parse_list(text: str) -> list[Strategy]:
    """Parse a comma-separated list of strategies.

    A bare `key=value` item is an option of the strategy to its left.

    Example:
        >>> [str(strategy) for strategy in parse_list("single,peer_to_peer:kind=broadcast,sends=all_at_once")]
        ['single', 'peer_to_peer:kind=broadcast,sends=all_at_once']
    """
    return [parse(item) for item in split_strategy_list(text)]


def from_table(table: Mapping[str, Any]) -> Strategy:
    """Build a strategy from a TOML table that holds its `name` and its options.

    Sizes are strings with a unit, and None is written "none".
    """
    options = dict(table)
    name = options.pop("name", None)
    if not isinstance(name, str):
        raise StrategyError(f'a strategy table needs a name, like name = "ddp"; got the keys {sorted(table)}')
    return _build_named_strategy(name, options)


def check_strategy_name(name: str) -> None:
    """Raise `UnknownNameError` or `StrategyError` unless `name` is registered or an alias. No built-in is imported."""
    if name in STRATEGY_ALIASES or name in STRATEGY_REGISTRY:
        return
    if name == "auto":
        raise StrategyError(
            "the strategy 'auto' needs geartrain's simulator and auto packages, which this installation lacks\n"
            "  install the complete package, or name a strategy, such as ddp, diloco or fsdp"
        )
    if name.lower() == "deepspeed":
        raise StrategyError(
            f"{name!r} is a framework with several strategies\n"
            "  give its ZeRO stage: zero1, zero2 or zero3; or the path of its config file, like ds_config.json"
        )
    raise UnknownNameError("strategy", name, [*STRATEGY_REGISTRY, *STRATEGY_ALIASES])


def _strategy_from_toml_file(path: Path, options: Mapping[str, str]) -> Strategy:
    table = read_toml(path, "strategy file", StrategyError)
    record_input_file(path)
    try:
        return from_table({**table, **options})
    except (StrategyError, UnknownNameError) as error:
        raise StrategyError(f"{path} describes no strategy: {error}") from error


def _build_named_strategy(name: str, options: Mapping[str, Any]) -> Strategy:
    check_strategy_name(name)
    if name in STRATEGY_REGISTRY:
        return build_strategy(STRATEGY_REGISTRY[name].kind, options)
    return _build_alias(name, options)


def _build_alias(alias: str, options: Mapping[str, Any]) -> Strategy:
    name, fixed_options = split_name_and_options(STRATEGY_ALIASES[alias])
    for key, value in fixed_options.items():
        if options.get(key, value) != value:
            raise StrategyError(f"{alias} means {STRATEGY_ALIASES[alias]}; write {name}:{key}={options[key]} instead")
    return _build_named_strategy(name, {**fixed_options, **options})


def _load_user_strategy(path: Path, text: str) -> Strategy:
    class_name, options = split_name_and_options(text)
    strategy_class = load_user_class(path, class_name, Strategy, "strategy", StrategyError)
    if strategy_class.name in STRATEGY_REGISTRY or strategy_class.name in STRATEGY_ALIASES:
        raise StrategyError(
            f"{class_name} in {str(path)!r} has the name {strategy_class.name!r}, "
            "which a built-in strategy already uses; rename it"
        )
    # Other processes have not imported the file, so unpickling must load the class from it again.
    copyreg.pickle(strategy_class, functools.partial(_pickle_strategy_as_string, f"{path.resolve()}:{class_name}"))
    _USER_CLASS_SOURCES[strategy_class] = f"{path}:{class_name}"
    return build_strategy(strategy_class, options)


def _pickle_strategy_as_string(source: str, strategy: Strategy) -> tuple[Callable[[str], Strategy], tuple[str]]:
    """Reduce a user-defined strategy to its string form for pickling."""
    options = ",".join(f"{key}={value}" for key, value in format_options(strategy).items())
    return parse, (f"{source}:{options}" if options else source,)
