"""Definitions of the terms used in tables and reports, for tooltips and docs/reference/glossary.md."""

from __future__ import annotations

TERMS: dict[str, str] = {
    "analytical model": (
        "A formula for the step time, from the strategy's messages and the constants of the cluster. Nothing is run."
    ),
    "exposed communication": "Time in which a worker waits for data in flight. It makes the step longer.",
    "hidden communication": "Communication that overlaps with compute. It costs no time.",
    "wait": "Time in which a worker waits for another rank that is not ready to communicate.",
}
"""Definition of each term. A test checks that docs/reference/glossary.md has the same text."""

COLUMN_DEFINITIONS: dict[str, str] = {
    "workers": "Ranks that train; servers are extra.",
    "step time": "Mean step of the slowest worker, after the warm-up.",
    "compute": "Time in which the busiest worker computes. With exposed communication and wait, it makes up the step.",
    "exposed comm.": TERMS["exposed communication"],
    "wait": TERMS["wait"],
    "efficiency": "Compute time of the whole batch on one worker / (workers x step time). 100% is perfect scaling.",
    "sent per worker": "Payload that a worker sends per step (mean).",
    "messages": "Messages that a worker sends per step (mean).",
    "final loss": "Loss of the global batch in the last step.",
    "time to target": "Time from the start of training until the target was reached.",
    "samples per\u00a0s": "Global batch / step time.",
    "codec": "Time to compress and decompress what is sent; part of compute.",
    "in flight": "Time with data of this worker in flight.",
    "hidden comm.": TERMS["hidden communication"],
    "residual memory": "Memory of each worker for error feedback, by the analytical model.",
    "analytical model": TERMS["analytical model"],
    "difference": "Step time compared with the analytical model.",
}
"""Definition of each column of the report's table, by heading."""
