"""Built-in training tasks (model, data and loss). Register new ones in `TASKS`."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any, get_type_hints

from geartrain.common.errors import TaskError, UnknownNameError
from geartrain.common.option_strings import parse_float, parse_int, parse_key_values
from geartrain.common.plugins import PluginRegistry
from geartrain.common.resource_limits import check_int_range
from geartrain.common.usercode.loader import import_user_file
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.core.task.definition import Task
from geartrain.core.task.rng import fork_rng

TASKS: PluginRegistry[type[Task]] = PluginRegistry(
    {
        "causal-lm": "geartrain.tasks.causal_lm.task:CausalLM",
        "characters": "geartrain.tasks.character_lm:CharacterLMTask",
        "cifar10": "geartrain.tasks.cifar:CIFAR10",
        "digits": "geartrain.tasks.digits:Digits",
        "fashion-mnist": "geartrain.tasks.fashion_mnist:FashionMNIST",
        "mnist": "geartrain.tasks.mnist:MNIST",
        "packages-text": "geartrain.tasks.debian_packages:PackagesText",
        "text": "geartrain.tasks.text:TextLM",
    },
    "geartrain.tasks",
    Task,
    lambda kind: kind,
)
"""Task classes by name, including those of papers and plugins.

The first docstring line describes a task, and its `source` gives its origin.
"""

_OPTION_PARSERS: Mapping[type, tuple[Callable[[str], Any], str]] = {
    bool: ({"true": True, "false": False}.__getitem__, "true or false"),
    int: (parse_int, "an integer"),
    float: (parse_float, "a number"),
    str: (str, "a string"),
}


def get_task(name: str) -> Task:
    """Create the task with the given name.

    Args:
        name: A task name, possibly with options ("digits:hidden_size=1536"), or "path/to/file.py:NAME"
            for a `Task` object, or a function or class that returns one.

    Raises:
        UnknownNameError: If the name is unknown.
        TaskError: If the file or class cannot be used.
    """
    task_name, _, options = name.partition(":")
    if task_name not in TASKS:
        task_name = task_name.lower()
    if task_name in TASKS:
        return TASKS[task_name](**_parse_task_options(task_name, options))
    path, separator, attribute = name.rpartition(":")
    if separator and path.endswith(".py"):
        return _load_user_task(Path(path), attribute)
    raise UnknownNameError("task", name, TASKS)


def is_registered(task: Task) -> bool:
    """Return whether the class of `task` is the one that is registered under its name."""
    return TASKS.get(type(task).name) is type(task)


def _parse_task_options(name: str, text: str) -> dict[str, Any]:
    """Parse the options of a registered task from `key=value,key=value`."""
    if not text:
        return {}
    task_class = TASKS[name]
    hints = get_type_hints(task_class)
    option_types: dict[str, Any] = {}
    if is_dataclass(task_class):
        option_types = {field.name: hints[field.name] for field in fields(task_class)}
    values: dict[str, Any] = {}
    for key, value in parse_key_values(text, f"{name}:{text}", TaskError).items():
        if key not in option_types and key.lower() in option_types.keys() - values.keys():
            key = key.lower()
        if key not in option_types:
            raise UnknownNameError(f"option of task {name!r}", key, option_types)
        parse, expected = _OPTION_PARSERS.get(option_types[key], _OPTION_PARSERS[int])
        try:
            values[key] = parse(value)
        except (KeyError, ValueError):
            raise TaskError(f"{name}: {key}={value!r} is invalid; expected {expected}") from None
        if parse is parse_int:
            check_int_range(f"{name}: {key}", values[key], minimum=0)
    return values


def _load_user_task(path: Path, name: str) -> Task:
    with fork_rng(0):  # random data must be the same in every process, and after resuming
        definitions = vars(import_user_file(path, name, "task", TaskError))
    if name not in definitions:
        candidates = [
            key
            for key, value in definitions.items()
            if isinstance(value, Task)
            or (callable(value) and getattr(value, "__module__", "") == definitions["__name__"])
        ]
        raise UnknownNameError(f"task in {str(path)!r}", name, candidates)
    task = definitions[name]
    subject = f"{name} of {str(path)!r}"
    if callable(task):
        task = _call_task_factory(task, subject)
    if not isinstance(task, Task):
        raise TaskError(
            f"{subject} returned a {type(task).__name__}; expected a geartrain.Task or a function that returns one"
        )
    vars(task)["_loaded_from"] = definitions["__name__"]
    if task.name == Task.name:
        task = copy.copy(task)
        vars(task)["name"] = path.stem if name == "task" else name
    return task


def _call_task_factory(factory: Callable[[], object], subject: str) -> object:
    try:
        inspect.signature(factory).bind()
    except (TypeError, ValueError) as error:
        raise TaskError(f"{subject} cannot be called without arguments: {error}") from error
    with fork_rng(0), report_user_errors():
        return factory()
