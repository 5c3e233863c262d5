"""Definitions of the terms used in tables and reports, for tooltips and docs/reference/glossary.md."""

from __future__ import annotations

TERMS: dict[str, str] = {
    "bucket": "Gradients of several layers, packed together and sent as one message.",
    "cell": "One run of a comparison: a strategy on a cluster with a number of workers.",
    "analytical model": "A formula for the step time, from the strategy's messages and the constants "
    "of the cluster. "
    "Nothing is run.",
    "effect": "What a strategy changes in learning, compared with one process that has the whole batch: `exact` "
    "changes nothing, `lossy` compresses gradients, and so on.",
    "efficiency": "Throughput per worker / throughput of one worker alone. 100% is perfect scaling.",
    "engine": "How a run is executed. `simulated`: any cluster, in virtual time. `real`: processes of this machine. "
    "`emulated`: processes of this machine, with the cluster's bandwidth and latency.",
    "exposed communication": "Time in which a worker waits for data in flight. It makes the step longer.",
    "hidden communication": "Communication that overlaps with compute. It costs no time.",
    "rank, worker, server": "A rank is one process of a run. A worker is a rank that trains. A server is a rank that "
    "keeps parameters for the workers.",
    "roofline": "An estimate of compute time from a data sheet: FLOP / peak rate or bytes / memory bandwidth, "
    "whichever is larger.",
    "stall": "A pause of a rank: it waits for data in flight or for another rank.",
    "straggler": "A worker that is slower than the others, always or in some steps.",
    "task": "A model with real data. It trains, also in a simulation: it has a loss and a metric.",
    "trustworthy cell": "A cell of a validation that measured the network and not the busy cores of this machine.",
    "virtual time": "The clock of a simulation: how long the run would take on the simulated cluster.",
    "wait": "Time in which a worker waits for another rank that is not ready to communicate.",
    "workload": "A built-in model that is simulated for timing only. It does not train, so it has no loss.",
}
"""Definition of each term. A test checks that docs/reference/glossary.md has the same text."""

COLUMN_DEFINITIONS: dict[str, str] = {
    "workers": "Ranks that train; servers are extra.",
    "step time": "Time of the slowest worker of each step, averaged over all steps but the first.",
    "compute": "Time in which this worker computes. Compute, exposed communication and wait add up to the step time.",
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
