"""Real small tasks, and the stand-in for a workload. A new task adds a line to `TASKS`."""

from __future__ import annotations

import copyreg
import functools
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any, get_type_hints

from geartrain.common.errors import TaskError, UnknownName
from geartrain.common.plugins import WithAddOns
from geartrain.common.resource_limits import check_whole
from geartrain.common.spec_string import split_pairs, whole_number
from geartrain.common.usercode.loader import own_class
from geartrain.models import WORKLOADS, get_workload
from geartrain.models.tasks.characters import Characters
from geartrain.models.tasks.digits import Digits
from geartrain.models.tasks.packages_text import PackagesText
from geartrain.models.tasks.workload_task import WorkloadTask
from geartrain.training.core.worker import Task

TASKS: Mapping[str, type[Task]] = WithAddOns(
    {
        "characters": Characters,
        "digits": Digits,
        "packages-text": PackagesText,
    },
    "geartrain.tasks",
    Task,
    lambda kind: kind,
)
"""Name -> class: the package's own, and those of other installed packages.

What a task is stands in the first line of its docstring, where it comes from in its `source`.
"""


def get_task(name: str) -> Task:
    """The task that a text stands for.

    Args:
        name: of a task, with its settings if there are any ("digits:hidden=1536"); of a workload (a model without
            numbers, for simulation); or "path/to/file.py:ClassName" for a task of the user's own, made without
            arguments.

    Raises UnknownName when nothing is called so, TaskError when the file or class cannot be used.
    """
    if name in TASKS:
        return TASKS[name]()
    if name in WORKLOADS:
        return WorkloadTask(get_workload(name))
    known, _, settings = name.partition(":")
    if known in TASKS:
        return TASKS[known](**_settings(known, settings))
    path, separator, class_name = name.rpartition(":")
    if separator and path.endswith(".py"):
        return _own_task(Path(path), class_name)
    raise UnknownName("task", name, [*TASKS, *WORKLOADS])


def _settings(name: str, text: str) -> dict[str, Any]:
    """The values in `key=value,key=value` for a task that comes with the package: whole numbers, true and false."""
    kind = TASKS[name]
    hints = get_type_hints(kind)
    known: dict[str, Any] = {field.name: hints[field.name] for field in fields(kind)} if is_dataclass(kind) else {}
    values: dict[str, Any] = {}
    for key, value in split_pairs(text, f"{name}:{text}", TaskError).items():
        if key not in known:
            raise UnknownName(f"option of task {name!r}", key, known)
        try:
            values[key] = {"true": True, "false": False}[value] if known[key] is bool else whole_number(value)
        except (KeyError, ValueError):
            expected = "true or false" if known[key] is bool else "an integer"
            raise TaskError(f"{name}: {key}={value!r} does not fit; give {expected}") from None
        if known[key] is not bool:
            check_whole(f"{name}: {key}", values[key], least=0)
    return values


def _own_task(path: Path, class_name: str) -> Task:
    found = own_class(path, class_name, Task, "task", TaskError)  # type: ignore[type-abstract]
    # Another process knows nothing of the file: there, unpickling a task takes it from the file again.
    copyreg.pickle(found, functools.partial(_again, f"{path.resolve()}:{class_name}"))
    try:
        return found()
    except TypeError as error:
        raise TaskError(f"{class_name} of {str(path)!r} cannot be made without arguments: {error}") from error


def _again(text: str, task: object) -> tuple[Callable[[str], Task], tuple[str]]:
    """How a task of the user's own is pickled: as the text that it stands for."""
    return get_task, (text,)
