"""Gives all nodes the main node's learning rate if the script sets it between backward and the update.

A round brings the options that the main node had during backward. A hand-written schedule may then overwrite them,
from a counter that is behind on a node that has joined late. An audit step shows that, and from then on each update
has a small round of its own.
"""

from __future__ import annotations

import json

from torch.optim import Optimizer

from geartrain.attach.choice import ChoosesStrategy
from geartrain.attach.dispatcher import HookDispatcher
from geartrain.core.elastic import ElasticNode
from geartrain.core.optim.group_options import load_optimizer_options, optimizer_options


def follow_late_options(node: ElasticNode, dispatcher: HookDispatcher, optimizer: Optimizer, *, is_audit: bool) -> bool:
    """Call on all workers before each update. Return whether this node had other options than the main node."""
    record = node.record
    hooks = dispatcher.step_hooks
    if record is None or len(record.members) == 1 or not (is_audit or record.sharing.sets_options_late):
        return False
    if record.sharing.sets_options_late and isinstance(hooks, ChoosesStrategy):
        hooks.allows_look_ahead = False
    if dispatcher.look_ahead is not None or not (hooks.has_one_model and dispatcher.has_synced):
        return False
    own = json.dumps(optimizer_options(optimizer), default=lambda tensor: tensor.tolist())
    options = node.all_gather(own)
    if options is None or options[0] == own:
        return False
    load_optimizer_options(optimizer, json.loads(options[0]))
    return True
