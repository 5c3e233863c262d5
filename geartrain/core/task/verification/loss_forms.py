"""Notices when a loss gains or loses a term, so that this need not wait for the next repetition of the tests."""

from __future__ import annotations

from torch import Tensor

from geartrain.common.torch_compat.autograd_graph import constant_operand, scalar_nodes

_MAX_FORMS = 8  # each new one costs an audit step


class LossForms:
    """The forms that a job's loss has had: the arithmetic that ends it, and which of its terms have a weight of 0."""

    def __init__(self) -> None:
        self._forms: set[tuple[tuple[str, bool], ...]] = set()

    def add(self, loss: Tensor) -> bool:
        """Call before the backward pass of `loss`. Return whether its form is new."""
        if len(self._forms) == _MAX_FORMS:
            return False
        nodes = [(node.name(), node) for node in scalar_nodes(loss)]
        form = tuple((name, name.startswith("MulBackward") and constant_operand(node) == 0) for name, node in nodes)
        is_new = form not in self._forms
        self._forms.add(form)
        return is_new
