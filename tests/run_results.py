"""Builds results of runs for tests that need no training."""

from geartrain.core.results.run_result import RunResult, RunSetup

_GROUPS = ("setup", "quality", "timing", "traffic", "memory", "nodes")


def with_fields(result, **values):
    """Return a copy of `result` with each value set in the group that has a field of that name."""
    groups = {}
    for name in _GROUPS:
        group = getattr(result, name)
        changes = {field: values.pop(field) for field in type(group).model_fields if field in values}
        groups[name] = group.replace(**changes)
    return result.replace(**groups, **values)


def make_result(**values):
    """Return the result of a `ddp` run in a comparison, changed as by `with_fields`."""
    return with_fields(RunResult(setup=RunSetup(command="compare", strategy="ddp")), **values)
