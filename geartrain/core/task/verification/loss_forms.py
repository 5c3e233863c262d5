"""Notices when a loss changes its terms or starts to select samples, long before the tests are due again."""

from __future__ import annotations

import math
from typing import Any

from torch import Tensor

from geartrain.common.torch_compat.autograd_graph import constant_operand, output_shape, scalar_nodes

_MAX_FORMS = 8  # each new one costs an audit step


class LossForms:
    """The forms that a job's loss has had: the arithmetic that ends it, and what each of its terms leaves out."""

    def __init__(self) -> None:
        self._forms: set[tuple[tuple[str, bool], ...]] = set()

    def add(self, loss: Tensor, num_samples: int = 0) -> bool:
        """Call before the backward pass of `loss`, which has at least `num_samples`. Return whether its form is new."""
        if len(self._forms) == _MAX_FORMS:
            return False
        form = tuple((node.name(), _leaves_out(node, num_samples)) for node in scalar_nodes(loss))
        is_new = form not in self._forms
        self._forms.add(form)
        return is_new


def _leaves_out(node: Any, num_samples: int) -> bool:
    """Return whether a term has a weight of 0, or covers only some samples, such as the hardest of their batch."""
    name = node.name()
    if name.startswith("MulBackward"):
        return constant_operand(node) == 0
    if not name.startswith(("MeanBackward", "SumBackward", "NllLoss")):
        return False
    shape = output_shape(*node.next_functions[0])
    num_items = math.prod(shape[:1] + shape[2:] if name.startswith("NllLoss") else shape)  # without the classes
    return 1 < num_items < num_samples
