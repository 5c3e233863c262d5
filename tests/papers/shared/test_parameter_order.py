"""Tests of module grouping and of tracking when forward needs each group."""

import torch
from torch import nn

from geartrain.core.gradients.bucket_plan import group_consecutive_by_size
from geartrain.papers.shared.parameter_order import ForwardParameterUseTracker, parameters_per_module


def test_group_consecutive_respects_limits_and_keys():
    sizes = [4, 4, 4, 20, 4, 4]
    assert group_consecutive_by_size(sizes, "aaaaaa", threshold=10) == [[0, 1], [2], [3], [4, 5]]
    # The limit is exclusive.
    assert group_consecutive_by_size(sizes, "aaaaaa", threshold=8) == [[0], [1], [2], [3], [4], [5]]
    assert group_consecutive_by_size(sizes, "aaaaaa") == [[0, 1, 2, 3, 4, 5]]
    assert group_consecutive_by_size(sizes, "aaaaaa", count=4) == [[0, 1, 2, 3], [4, 5]]
    assert group_consecutive_by_size(sizes, "aabbaa") == [[0, 1], [2, 3], [4, 5]]
    assert group_consecutive_by_size([], "") == []


class MixedParameterModel(nn.Module):
    """A model with two dtypes in one module, a frozen and a tied parameter, and a container that is never called."""

    def __init__(self):
        super().__init__()
        self.own = nn.Parameter(torch.ones(2))
        self.wide = nn.Parameter(torch.ones(3, dtype=torch.float64))
        self.layer = nn.Linear(2, 2)
        self.layer.bias.requires_grad = False
        self.inner = nn.Sequential(nn.ParameterList([nn.Parameter(torch.ones(2))]), nn.Linear(2, 2, bias=False))
        self.tied = nn.Linear(2, 2, bias=False)
        self.tied.weight = self.layer.weight

    def forward(self, inputs):
        hidden = self.tied(inputs * self.own * self.wide.sum().float())
        return self.inner[1](hidden + self.inner[0][0])


def test_parameters_per_module_dedupes_and_splits_by_dtype():
    model = MixedParameterModel()
    owned = parameters_per_module(model)
    expected = [(model.own,), (model.wide,), (model.layer.weight,), (model.inner[0][0],), (model.inner[1].weight,)]
    assert len(owned) == len(expected)
    assert all(a is b for left, right in zip(owned, expected, strict=True) for a, b in zip(left, right, strict=True))


def test_groups_are_requested_before_use():
    model, needed_groups = MixedParameterModel(), []
    first_use = ForwardParameterUseTracker(model, needed_groups.append)
    owned = parameters_per_module(model)
    first_use.assign_groups({parameter: group for group, parameters in enumerate(owned) for parameter in parameters})
    model(torch.ones(1, 2))
    first_use.end_step([parameter for parameters in owned for parameter in parameters])
    needed_groups.clear()
    model(torch.ones(1, 2))
    # The root requests its own groups (0, 1) and, because `inner` is never called, the list inside it (3).
    assert needed_groups == [3, 2, 4]
    assert first_use.parameter_group_was_used(model.inner[0][0]) and first_use.parameter_group_was_used(
        model.layer.weight
    )
    needed_groups.clear()
    model.eval()
    with torch.no_grad():
        model(torch.ones(1, 2))
    assert needed_groups == []
    first_use.close()
    assert not any(module._forward_pre_hooks for module in model.modules())


def test_group_without_trigger_module_is_needed_immediately():
    model = MixedParameterModel()
    first_use = ForwardParameterUseTracker(model, lambda group: None)
    first_use.assign_groups({model.own: 0, model.layer.weight: 1})
    model.layer(torch.ones(1, 2))
    first_use.end_step([model.own, model.layer.weight])
    assert first_use.last_untriggered_group == 0
    assert first_use.parameter_group_was_used(model.own) and not first_use.parameter_group_was_used(model.layer.weight)
    first_use.close()
