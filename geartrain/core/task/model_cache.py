"""Lets consecutive checks share the models that they only inspect, since building a large model takes seconds."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar

from torch import nn

from geartrain.common.cache import IdentityKey
from geartrain.core.task.deferred_init import DeferredInitModel
from geartrain.core.task.definition import Task
from geartrain.core.task.dry_run import is_builtin
from geartrain.core.task.meta_model import build_meta_model

T = TypeVar("T")

_models: ContextVar[dict[object, Any] | None] = ContextVar("models", default=None)


@contextmanager
def cache_models() -> Iterator[None]:
    """Build each model of this module only once inside the block. Leave it before training, to free their memory."""
    token = _models.set({})
    try:
        yield
    finally:
        _models.reset(token)


def cached_meta_model(task: Task, seed: int = 0) -> nn.Module:
    """Like `build_meta_model`, for a caller that does not modify the model."""
    return _get_or_build(task, seed, "meta", lambda: build_meta_model(task, seed))


def cached_deferred_model(task: Task, seed: int) -> DeferredInitModel:
    """Return the task's model with a loader for each parameter. The caller must leave it unchanged."""
    return _get_or_build(task, seed, "deferred", lambda: DeferredInitModel(lambda: task.build_model(seed)))


def _get_or_build(task: Task, seed: int, kind: str, build: Callable[[], T]) -> T:
    models = _models.get()
    # A user's model may have real weights even on the meta device, and their optimizer function may modify it.
    if models is None or not is_builtin(task):
        return build()
    key = (IdentityKey(task), seed, kind)
    if key not in models:
        models[key] = build()
    model: T = models[key]
    return model
