"""How finely a strategy splits an optimizer, and which splits the optimizers of PyTorch allow."""

from __future__ import annotations

from typing import Literal

OptimizerScope = Literal["model", "tensor", "element", "partial_steps"]
"""The granularity at which a strategy splits an optimizer.

    model           one instance updates a copy of all parameters
    tensor          separate instances update whole tensors
    element         separate instances update slices of tensors
    partial_steps   one instance is stepped several times, each time with the gradients of some tensors
"""

ELEMENTWISE_OPTIMIZERS = frozenset(
    {"ASGD", "Adadelta", "Adagrad", "Adam", "Adamax", "AdamW", "NAdam", "RAdam", "RMSprop", "Rprop", "SGD"}
)

PER_TENSOR_OPTIMIZERS = frozenset({"Adafactor", "Muon", "SparseAdam"})


def optimizer_needs_unsharded_tensors(name: str) -> bool:
    """Return whether the optimizer with this lower-case class name is known not to work on slices of tensors."""
    return name.endswith("8bit") or any(name == known.lower() for known in PER_TENSOR_OPTIMIZERS)
