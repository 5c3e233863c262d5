"""The lines that show a training's progress without a terminal."""

import io
import re

from rich.console import Console

from geartrain.trainer.callbacks import StepMetrics
from geartrain.trainer.progress import ProgressDisplay, TrainingProgress


def test_a_node_that_joins_shows_its_own_first_step():
    output = io.StringIO()
    progress = TrainingProgress(ProgressDisplay(Console(file=output), None), "", first_step=0, steps=2000)
    progress.on_log(StepMetrics(step=1, loss=2.3))  # as `StepReporter.catch_up` logs it
    progress.on_log(StepMetrics(step=1290, loss=0.1, step_time=0.02))
    assert re.findall(r"(\d+)/2000", output.getvalue()) == ["1290"]
