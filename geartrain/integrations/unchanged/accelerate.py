"""The handler of Accelerate's `Accelerator`."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable
from typing import Any

from geartrain.attach.pool_script import has_open_job


def create_accelerator(init: Callable[..., None], accelerator: Any, *args: Any, **options: Any) -> None:
    """Handle `Accelerator.__init__`."""
    init(accelerator, *args, **options)
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    if has_open_job() and "transformers.trainer" not in modules:  # the Trainer has an integration of its own
        from geartrain.integrations.accelerate.script import watch

        watch(accelerator)
