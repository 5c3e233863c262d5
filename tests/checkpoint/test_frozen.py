"""Tests that checkpoints leave out the frozen parameters that the task rebuilds, and only those."""

import copy
import random

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import load_file, save_file
from torch import nn
from torch.distributed.tensor import DTensor, Shard
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.checkpoint.files import latest_checkpoint
from geartrain.checkpoint.frozen import FrozenParameters, find_rebuilt_parameters
from geartrain.checkpoint.serialization import RebuiltTensor
from geartrain.common.errors import ConfigurationError
from geartrain.core.model.checksum import tensor_checksum
from tests.core.task import parts
from tests.trainer.loops import run

WIDTH = 256


def save_base(file):
    save_file(nn.Linear(WIDTH, WIDTH).state_dict(), file)
    return file


def load_base(file):
    base = nn.Linear(WIDTH, WIDTH)
    base.load_state_dict(load_file(file))
    return base


def make_task(make_base, **options):
    inputs = torch.linspace(-1, 1, 16 * WIDTH).view(16, WIDTH).sin()
    return gt.Task(
        model=lambda: nn.Sequential(make_base().requires_grad_(False), nn.Linear(WIDTH, 2)),
        train_data=TensorDataset(inputs),
        loss=lambda model, batch: (model(batch[0]) - 1).square().mean(),
        optimizer=lambda model: torch.optim.Adam(model[1].parameters(), lr=0.01),
        **options,
    )


def train(task, out, steps, strategy="ddp", workers=2):
    options = {"batch": 6, "engine": "simulated", "resume": True}
    return gt.train(task, steps=steps, strategy=strategy, workers=workers, out=out, **options)


def stores_base(folder):
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file()) > 4 * WIDTH**2


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["ddp", "fsdp", "pipeline"])
def test_a_base_from_a_file_is_left_out_and_resumes_exactly(strategy, tmp_path):
    file = save_base(tmp_path / "base")
    task = make_task(lambda: load_base(file))
    expected = train(task, tmp_path / "whole", 4, strategy)
    train(task, tmp_path / "run", 2, strategy)
    assert not stores_base(tmp_path / "run" / "checkpoints") and not stores_base(tmp_path / "run" / "final-weights")
    result = train(task, tmp_path / "run", 4, strategy)
    assert result.resumed_from == 2 and result.quality.losses == expected.quality.losses
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)
    assert torch.equal(result.model[0].weight, load_file(file)["weight"])


@pytest.mark.extended
def test_another_layout_resumes_and_another_base_is_refused(tmp_path):
    file = save_base(tmp_path / "base")
    task = make_task(lambda: load_base(file))
    train(task, tmp_path / "run", 1, "fsdp", workers=3)
    assert train(task, tmp_path / "run", 2).resumed_from == 1
    weights = {name: value.clone() for name, value in load_file(file).items()}
    weights["weight"][-1, -1] += 1e-6
    save_file(weights, file)
    with pytest.raises(ConfigurationError, match=r"0\.weight"):
        train(task, tmp_path / "run", 3, "fsdp")
    assert latest_checkpoint(tmp_path / "run" / "checkpoints").name == "step-00000002"


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_a_base_that_changes_in_only_one_shard_is_saved(strategy, tmp_path):
    def scale_last_row(model, step):
        weight = model[0].weight
        if not hasattr(weight, "to_local"):
            weight[-1].mul_(2)
        elif weight.device_mesh.get_local_rank() == 1:
            weight.to_local()[-1].mul_(2)

    file = save_base(tmp_path / "base")
    task = make_task(lambda: load_base(file), after_step=scale_last_row)
    train(task, tmp_path / "run", 2, strategy)
    result = train(task, tmp_path / "run", 3, strategy)
    assert torch.equal(result.model[0].weight[-1], 8 * load_file(file)["weight"][-1])


@pytest.mark.extended
def test_only_values_that_another_process_would_rebuild_are_left_out(tmp_path):
    file = save_base(tmp_path / "base")
    torch.save(load_file(file), tmp_path / "pickled")
    shared = nn.Linear(WIDTH, WIDTH)
    array = np.random.default_rng().random((WIDTH, WIDTH))

    def with_weight(initialize):
        def make_base():
            base = nn.Linear(WIDTH, WIDTH, bias=False)
            initialize(base.weight.data)
            return base

        return make_base

    bases = {
        "file": with_weight(lambda weight: weight.copy_(load_file(file)["weight"].half())),
        "pickled file": with_weight(lambda weight: weight.copy_(torch.load(tmp_path / "pickled")["weight"])),
        "constant": with_weight(lambda weight: weight.fill_(1)),
        "random": with_weight(lambda weight: None),
        "random with its own seed": with_weight(lambda w: w.normal_(generator=torch.Generator().manual_seed(0))),
        "random number": with_weight(lambda weight: weight.fill_(random.SystemRandom().random())),
        "random but for a row": with_weight(lambda weight: weight[0].zero_()),
        "array of the script": with_weight(lambda weight: weight.copy_(torch.tensor(array))),
        "view of that array": with_weight(lambda weight: weight.copy_(torch.from_numpy(array))),
        "module of the script": lambda: shared,
        "copy of that module": lambda: copy.deepcopy(shared).double(),
    }
    left_out = [name for name, make_base in bases.items() if find_rebuilt_parameters(make_task(make_base), 0)]
    assert left_out == ["file", "pickled file", "constant"]


@given(st.integers(2, 5000), st.sampled_from([torch.float32, torch.bfloat16, torch.int8]), st.data())
def test_the_checksum_notices_two_values_that_trade_places(size, dtype, data):
    values = (torch.arange(size + 1) % 100).to(dtype)[1:]  # not aligned
    first, second = (data.draw(st.integers(0, size - 1)) for _ in range(2))
    swapped = values.clone()
    swapped[[first, second]] = values[[second, first]]
    assert (tensor_checksum(swapped) == tensor_checksum(values)) == torch.equal(swapped, values)


@pytest.mark.parametrize("dtype", [torch.bool, torch.bfloat16, torch.int64, torch.complex64])
@pytest.mark.parametrize("rows", [0, 1, 3001])
def test_a_checksum_does_not_depend_on_the_memory_layout(dtype, rows):
    values = (torch.arange(rows * 3) % 7).view(rows, 3).to(dtype)
    for view in (values[:, 1], values.T, values[1:], values.conj()):
        assert tensor_checksum(view) == tensor_checksum(torch.empty(view.shape, dtype=dtype).copy_(view))


def test_only_unchanged_frozen_parameters_are_left_out_and_filled_in(tmp_path):
    built = {"same": torch.ones(1), "written": torch.ones(2), "converted": torch.ones(3), "elsewhere": torch.ones(4)}
    checksums = {name: tensor_checksum(value) for name, value in reversed(built.items())}
    initial = {"same": built["same"], "written": built["written"], "converted": built["converted"].half(), "head": 0}
    frozen = FrozenParameters(checksums, initial)
    weights = initial | {"written": torch.zeros(2), "head": 1}
    changed = frozen.find_changed(weights)
    assert sorted(changed) == ["converted", "written"]
    saved = frozen.leave_out(weights, changed)
    assert saved == weights | {"same": RebuiltTensor(checksums["same"])}
    assert frozen.fill_in(saved, initial, tmp_path) == weights
    for name, checksum in [("same", "0"), ("same", "z"), ("converted", checksums["converted"]), ("head", "0")]:
        with pytest.raises(ConfigurationError):
            frozen.fill_in({name: RebuiltTensor(checksum)}, initial, tmp_path)


def test_shard_is_compared_with_its_own_initial_value():
    def main(ctx):
        weight = DTensor.from_local(torch.ones(1), ctx.mesh(("shard", 2)), [Shard(0)])
        frozen = FrozenParameters({"weight": tensor_checksum(torch.ones(2))}, {"weight": weight})
        weight.to_local().add_(ctx.rank)
        return frozen.find_changed({"weight": weight})

    assert run(main) == [[], ["weight"]]


def test_trainable_sparse_and_seeded_parameters_are_always_saved():
    def model():
        frozen = {
            "scalar": torch.tensor(2.0),
            "computed": torch.arange(3.0) + 1,
            "overwritten": torch.rand(2).zero_(),
            "partly overwritten": torch.rand(2, generator=torch.Generator().manual_seed(0)),
            "mapped": torch.empty(0).set_(torch.ones(2).untyped_storage()),
            "list": torch.tensor([1.0, 2.0]),
            "seeded": torch.full((2,), random.random()),
            "sparse": torch.ones(2).to_sparse(),
            "meta": torch.ones(2, device="meta"),
        }
        frozen["partly overwritten"][0].zero_()
        module = nn.ParameterDict({name: nn.Parameter(value, requires_grad=False) for name, value in frozen.items()})
        module["trained"] = nn.Parameter(torch.ones(2))
        module.register_buffer("buffer", torch.ones(2))
        return module

    expected = {
        "scalar": torch.tensor(2.0),
        "computed": torch.tensor([1.0, 2.0, 3.0]),
        "overwritten": torch.zeros(2),
        "mapped": torch.ones(2),
    }
    rebuilt = find_rebuilt_parameters(parts.make_task(model=model), 0)
    assert rebuilt == {name: tensor_checksum(value) for name, value in expected.items()}


def test_weights_of_a_file_are_rebuilt_but_not_those_of_a_tensor_from_outside(tmp_path):
    outside = torch.ones(2)
    save_file({"weight": outside}, tmp_path / "base")

    def model():
        module = nn.ParameterDict({"file": torch.zeros(2), "outside": torch.zeros(2)}).requires_grad_(False)
        module.load_state_dict({"file": load_file(tmp_path / "base")["weight"], "outside": outside})
        return module

    assert find_rebuilt_parameters(parts.make_task(model=model), 0).keys() == {"file"}


@pytest.mark.parametrize("checksum", ["0", "z"])
def test_parameter_that_this_machine_builds_differently_is_saved(checksum):
    weights = {"base": torch.ones(1)}
    assert FrozenParameters({"base": checksum}, weights).find_changed(weights) == ["base"]
