"""The part of an audit that does not depend on the loop: what the main node sends, and how another node reads it."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from geartrain.core.model.local_shards import local_tensor
from geartrain.core.model.projection import project
from geartrain.core.task.verification.fields import (
    differing_field,
    repeatable_fields,
    summarize_fields,
    unrepeatable_tensors,
)

_EQUAL_WEIGHTS = 1e-5  # of their norm


def plan_audit(
    batches: Any, second_load: Any, parameters: Sequence[Tensor]
) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return the arguments of `ElasticNode.begin_audit`, from two loads of the same rows with the same seed."""
    fields = repeatable_fields(summarize_fields(batches), summarize_fields(second_load))
    weights = project(map(local_tensor, parameters)).values
    return {"fields": fields, "weights": weights}, unrepeatable_tensors(batches, fields)


def batch_fault(plan: Mapping[str, Any], batches: Any) -> str | None:
    """Return an `AuditReport.fault` if this node's load of the same rows differs. If not, use `replace_fields`."""
    path = differing_field(plan["fields"], summarize_fields(batches))
    if path is None:
        return None
    field = path.partition("]")[2]  # the first index is that of the micro-batch
    return (
        f"it loads the same rows as the main node, but gets another batch{field}.\n"
        "  give it the same data and packages, delete its caches, and seed what is random when the dataset is built"
    )


def has_main_weights(plan: Mapping[str, Any], parameters: Sequence[Tensor]) -> bool:
    """Return whether a comparison would be fair. Local steps and a delayed average leave each node its own weights."""
    own = project(map(local_tensor, parameters))
    return math.dist(own.values, plan["weights"]) <= _EQUAL_WEIGHTS * own.norm * math.sqrt(len(own.values))
