"""Gives all nodes the main node's learning rates and other numeric options, with every commit.

They may depend on what only the main node knows, such as its evaluations.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from geartrain.attach.dispatcher import HookDispatcher
from geartrain.common.job_record import Report
from geartrain.common.typed_json import dump_tagged_json, load_tagged_json
from geartrain.core.elastic import ElasticNode
from geartrain.core.optim.group_options import load_optimizer_options, optimizer_options


class MainOptions:
    """Writes and reads `Report.optimizer_options`."""

    def __init__(self, node: ElasticNode, dispatcher: HookDispatcher) -> None:
        self._node = node
        self._dispatcher = dispatcher
        self._reported: list[list[dict[str, Any]]] = []  # this worker's own, as of its last report

    def complete_report(self, report: Report) -> Report:
        """Add the options, on the main node."""
        if self._node.is_main or self._dispatcher.look_ahead is not None:
            self._reported = [optimizer_options(optimizer) for optimizer in self._dispatcher.optimizers]
        if not self._node.is_main:
            return report
        text = dump_tagged_json(self._reported, _encode_tensor).decode()
        return report.replace(optimizer_options=(self._node.step, text))

    def are_current(self, main: Report) -> bool:
        """Return whether the main node's report has its options of this step. With a delay, they may be older."""
        return main.optimizer_options is not None and main.optimizer_options[0] == self._node.step

    def follow(self, main: Report) -> None:
        """Take over the options in the main node's report."""
        assert main.optimizer_options is not None, "the report has options"
        groups = load_tagged_json(main.optimizer_options[1].encode(), {"$tensor": torch.tensor})
        if self._dispatcher.look_ahead is not None:
            self._dispatcher.look_ahead.follow_learning_rates(self._reported, groups)
        elif self.are_current(main):
            for optimizer, options in zip(self._dispatcher.optimizers, groups, strict=True):
                load_optimizer_options(optimizer, options)


def _encode_tensor(value: Tensor) -> dict[str, Any]:
    return {"$tensor": value.tolist()}
