"""Reports the progress of a calibration, stage by stage."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from geartrain.simulator.progress_display import ProgressOption, make_progress

StageReporter = Callable[[str], AbstractContextManager[object]]
"""Progress callback: takes the description of a stage and returns a context manager to run it in."""


@contextmanager
def stage_progress(progress: ProgressOption, num_stages: int) -> Iterator[StageReporter]:
    """Yield the stage reporter that a `progress` argument selects."""
    with make_progress(progress, num_stages) as reporter:

        @contextmanager
        def stage(label: str) -> Iterator[None]:
            reporter.start(label)
            yield
            reporter.done(label)

        yield stage
