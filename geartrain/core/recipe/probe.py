"""Handles errors of the user's code while a recipe is being observed."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from geartrain.common.recipe import shortened

logger = logging.getLogger(__name__)


@contextmanager
def probing(subject: str) -> Iterator[None]:
    """Turn an error into a warning. The code may work in training, as on a GPU, but `subject` stays unchecked."""
    try:
        yield
    except Exception as error:
        reason = shortened(f"{type(error).__name__}: {error}".partition("\n")[0])
        logger.warning("Could not check that all workers have the same %s (%s)", subject, reason)
