"""Builders of validation cases and outcomes that need no actual run."""

from geartrain.papers.validation.case_config import ValidationCase
from geartrain.papers.validation.case_runner import MeanStepBreakdown, ValidationCaseResult
from geartrain.perf.cluster import load_cluster
from geartrain.strategies import parse

CLUSTER = load_cluster("ethernet-1g")


def case(strategy="ddp", **changes):
    values = {"grid": "g", "engine": "emulated", "judged": True, "task": "digits", "cluster": CLUSTER, "workers": 2}
    return ValidationCase(**{**values, "strategy": parse(strategy), "batch": 8, "steps": 3, "seed": 0, **changes})


def step(seconds, compute=0.5, exposed=0.25, wait=0.25):
    return MeanStepBreakdown(
        step_time=seconds,
        compute=compute,
        exposed_communication=exposed,
        wait=wait,
        hidden_communication=0.0,
        bytes_sent=100,
        messages=2,
    )


def outcome(simulated=1.0, measured=1.0, *, on=None, **changes):
    """Build a trustworthy outcome: the bandwidth term is 10 small collectives and the host is half busy."""
    values = {"bandwidth_term": 0.1, "small_collective": 0.01, "host_busy": 0.5, **changes}
    return ValidationCaseResult(case=on or case(), simulated=step(simulated), measured=step(measured), **values)
