"""Tests of what `Task.after_step` may do to shards, and of which of its changes are saved."""

import pytest
import torch
from torch import nn
from torch.distributed.tensor import DTensor, Replicate, Shard

from geartrain.common.errors import StrategyError
from geartrain.core.optim.after_step import ChangedAttributes, NoParameterUse, ShardedOperators
from tests.trainer.loops import run

CPU = torch.device("cpu")
aten = torch.ops.aten


def make_model():
    model = nn.Sequential(nn.Linear(1, 1))
    model.temperature = 1.0
    model.removed = 1
    layer = model[0]
    layer.constant = torch.ones(1)
    layer.rebound = torch.ones(1)
    layer.register_buffer("persistent", torch.ones(1))
    layer.register_buffer("transient", torch.ones(1), persistent=False)
    with torch.inference_mode():
        layer.cache = torch.ones(1)
    return model


def test_only_changes_that_the_state_dict_omits_are_saved_and_they_survive_two_resumes():
    model = make_model()
    layer = model[0]
    attributes = ChangedAttributes(model, CPU)
    assert attributes.state_dict() == {}
    with attributes.recording(), torch.no_grad():
        model.temperature = 0.5
        model.removed = 2
        model.phase = None
        model.history = [1]
        layer.eval()
        layer.rebound = torch.full((1,), 2.0)
        layer.added = torch.full((1,), 3.0)
        layer.sparse = torch.ones(1).to_sparse()
        for tensor in (layer.transient, layer.persistent, layer.weight):
            tensor.mul_(4)
    del model.removed
    layer.in_features = 7
    state = attributes.state_dict()
    layer.transient.zero_()
    expected = {"temperature": 0.5, "phase": None, "0.training": False, "0.rebound": 2, "0.added": 3, "0.transient": 4}
    assert state == expected

    resumed = make_model()
    attributes = ChangedAttributes(resumed, CPU)
    attributes.load_state_dict(state)
    assert (resumed.temperature, resumed[0].training, resumed[0].transient) == (0.5, False, 4)
    assert attributes.state_dict() == expected
    resumed[0].transient.zero_()
    assert state == expected


def test_loaded_tensor_stays_on_its_device_and_a_new_one_goes_to_that_of_the_rank():
    model = make_model()
    ChangedAttributes(model, torch.device("meta")).load_state_dict({"0.rebound": torch.ones(1), "new": torch.ones(1)})
    assert model[0].rebound.is_cpu
    assert model.new.is_meta


def test_buffers_may_be_used_where_parameters_may_not():
    layer = make_model()[0]
    with NoParameterUse("pipeline"):
        layer.persistent.add_(layer.constant, alpha=2)
        with pytest.raises(StrategyError):
            layer.weight.sum()
        with pytest.raises(StrategyError):
            torch.add(layer.constant, other=layer.bias)
    assert layer.persistent == 3


def on_shards(function, placement):
    """Call `function` with a matrix of which each of two ranks has [[1, 2]], and return its result and that part."""

    def main(ctx):
        matrix = DTensor.from_local(torch.tensor([[1.0, 2.0]]), ctx.mesh(("shard", 2)), [placement])
        try:
            with ShardedOperators("fsdp"):
                result = function(matrix)
        except StrategyError:
            result = "rejected"
        return result, matrix.to_local().tolist()

    first, second = run(main)
    assert first == second
    return first


def test_scalar_is_that_of_the_whole_tensor():
    assert on_shards(lambda matrix: (matrix.sum().item(), torch.ones(2).sum().item()), Shard(0))[0] == (6, 2)


@pytest.mark.parametrize(
    ("select", "placement", "expected"),
    [
        (lambda matrix: matrix[:, 0], Shard(0), (None, [[0, 2]])),
        (lambda matrix: matrix[0], Replicate(), (None, [[0, 0]])),
        (lambda matrix: matrix[0].clone(), Shard(0), (None, [[1, 2]])),
        (lambda matrix: matrix[0], Shard(0), ("rejected", [[1, 2]])),
        (lambda matrix: matrix[0][:1], Shard(0), ("rejected", [[1, 2]])),
    ],
)
def test_write_is_rejected_only_if_it_would_be_lost(select, placement, expected):
    def write(matrix):
        select(matrix).mul_(0)

    assert on_shards(write, placement) == expected


def test_foreach_operator_takes_shards_and_plain_tensors_together():
    def scale_and_add(matrix):
        plain = torch.ones(2)
        aten._foreach_mul_([matrix, plain], [2, 3])
        return [tensor.sum().item() for tensor in aten._foreach_add([matrix, plain], 1)]

    assert on_shards(scale_and_add, Shard(0)) == ([16, 8], [[2, 4]])
