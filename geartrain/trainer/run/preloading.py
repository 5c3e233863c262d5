"""Imports all built-in strategies and tasks, so that the ranks of a fork server need not each load their own."""

from geartrain.strategies.registry import STRATEGY_REGISTRY
from geartrain.tasks.registry import TASKS

STRATEGY_CLASSES = [STRATEGY_REGISTRY[name].kind for name in STRATEGY_REGISTRY.builtin]
TASK_CLASSES = [TASKS[name] for name in TASKS.builtin]
