"""Checks the task that a saved comparison or search names."""

from __future__ import annotations

from dataclasses import fields, is_dataclass

from geartrain.common.errors import TaskError
from geartrain.common.option_strings import parse_key_values
from geartrain.common.usercode.trust_policy import check_code_trusted, treat_code_as_untrusted
from geartrain.simulator.models.workloads import HF_PREFIX, get_workload
from geartrain.tasks.registry import TASKS


def check_saved_task_is_trusted(name: str) -> None:
    """Keep an untrusted file from triggering a model download through the task or workload that it names.

    Raises:
        ConfigurationError: If the task can download a model and the user has not opted in.
    """
    if _names_a_download(name):
        check_code_trusted(f"the task {name!r} (it can download a model)")
    if name.startswith(HF_PREFIX):
        with treat_code_as_untrusted():
            get_workload(name)


def _names_a_download(name: str) -> bool:
    """Return whether `name` gives a task an option whose field has the metadata "downloads"."""
    task_name, _, text = name.partition(":")
    task_class = TASKS.get(task_name.strip()) if text else None
    if not is_dataclass(task_class):
        return False
    given = parse_key_values(text, name, TaskError)
    return any(field.metadata.get("downloads") and field.name in given for field in fields(task_class))
