"""Counts what the main run offers to the rules that only look for faults in it."""

from __future__ import annotations

from collections.abc import Iterator

from geartrain.user_scripts.check.recorded_run import ScriptRecording
from geartrain.user_scripts.check.verdict import Evidence


def count_observations(run: ScriptRecording) -> Iterator[Evidence]:
    """Yield the totals of all ranks. Rules that compare ranks or runs count their comparisons themselves."""
    steps = [step for rank in run.ranks for step in rank.steps_and_tail]
    passes = [backward for step in steps for backward in step.backward_passes]
    num_parameters = sum(len(rank.parameters) for rank in run.ranks)
    num_updates = sum(bool(step.updated_parameters) for step in steps)
    yield Evidence(("buffer-in-flight", "out-of-step"), sum(step.num_comms for step in steps), "communication(s)")
    yield Evidence(("buffer-in-flight", "discarded-gradient"), len(passes), "backward pass(es)")
    yield Evidence(("uninitialized", "not-updated", "lost-update", "non-finite"), num_parameters, "parameter(s)")
    yield Evidence(("unused-weights",), sum(step.num_loads for step in steps), "load(s) of weights")
    yield Evidence(("lost-tie",), sum(step.num_ties for step in steps), "tie(s) between weights")
    yield Evidence(("optimizer-settings",), num_updates, "update(s)")
    yield Evidence(("stale-gradient",), sum(len(step.gradient_norms) for step in steps if step.index), "gradient(s)")
    yield Evidence(("eval-mode",), sum(len(step.inputs) for step in steps), "forward pass(es)")
    yield Evidence(("loss-inputs",), sum(len(backward.terms) for backward in passes), "loss term(s)")
    yield Evidence(("inputs-differ",), len(run.activation_exchanges), "exchange(s) of activations")
    yield Evidence(("loss-scale",), sum(step.loss_scale is not None for step in steps), "step(s) with a GradScaler")
