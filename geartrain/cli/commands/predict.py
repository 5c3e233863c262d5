"""`geartrain predict`: ask every cell and print the answers."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.analysis.predict.answers import answer_all
from geartrain.analysis.predict.question import Question
from geartrain.analysis.report.answer import print_parts
from geartrain.cli.output import print_json, results, tell, told
from geartrain.perf.trace.progress import silent

MOST_EXPLAINED = 4096
"""Workers. An explanation takes dozens of predictions, and each as long as there are ranks; chosen: seconds."""


def predict(asked: Sequence[Question], simulated: bool, as_json: bool) -> int:
    """Answer all questions and print them; the exit code."""
    with told(len(asked)) if simulated else silent() as progress:
        found = answer_all(asked, simulated=simulated, progress=progress)
    if as_json:
        print_json(found.as_json())
    else:
        print_parts(results(), found.parts())
        tell(*dict.fromkeys(line for one in found for line in one.question.model.report()))
    return 0 if not found.failed and all(one.fits for one in found) else 1
