"""Sharded models start from the weights of an ordinary build, without any rank holding all of them."""

import copy
import subprocess
import sys
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import geartrain as gt
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.common.os_features import IS_LINUX
from geartrain.core.task.deferred_init import DeferredInitModel
from geartrain.trainer.loop.trainer import Trainer
from tests.architectures import ARCHITECTURES
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import CLUSTER
from tests.peak_memory import measure_peak_bytes
from tests.strategies.model_parallel.reference import mlp_recipe, residual_mlp

WIDTH = 72


def unusual_initialization():
    torch.manual_seed(3)
    layers = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(12)))
    nn.init.trunc_normal_(layers[0].weight, a=-1, b=1)
    nn.init.orthogonal_(layers[1].weight)
    layers[2].weight.data = torch.randn(WIDTH, WIDTH, generator=torch.Generator().manual_seed(5)).T
    layers[3].weight.data.numpy()[0] = 7.0
    layers[4] = copy.deepcopy(layers[0])
    layers[5].weight = layers[6].weight
    layers[7].load_state_dict(layers[8].state_dict())
    with torch.no_grad():
        layers[8].weight.div_(layers(torch.randn(4, WIDTH)).std().item())
        for row in layers[9].weight:
            row.uniform_()
        torch.mul(layers[1].weight, layers[11].weight.tolist()[0][0], out=layers[10].weight)
    layers.register_buffer("table", torch.rand(WIDTH, WIDTH))
    return layers.double()


def assert_same_weights(build):
    expected, deferred = build(), DeferredInitModel(build)
    assert all(parameter.is_meta for parameter in deferred.model.parameters())
    actual = {**{name: load() for name, load in deferred.loaders.items()}, **dict(deferred.model.named_buffers())}
    torch.testing.assert_close(actual, dict((*expected.named_parameters(), *expected.named_buffers())), rtol=0, atol=0)


@pytest.mark.filterwarnings("error")
def test_weights_are_those_of_an_ordinary_build():
    assert_same_weights(unusual_initialization)


def test_overwritten_source_falls_back_to_an_ordinary_build():
    def build():
        scratch, parameters = np.empty((WIDTH, WIDTH)), nn.ParameterList()
        for value in range(8):
            scratch[:] = value
            parameters.append(torch.from_numpy(scratch).float())
        return parameters

    with pytest.warns(UserWarning, match="builds the whole model"):
        assert_same_weights(build)


@pytest.mark.extended
@pytest.mark.parametrize(("name", "dtype"), [("llama", torch.bfloat16), ("mixtral", torch.float32)])
def test_pretrained_weights_are_loaded_one_at_a_time(tmp_path, name, dtype):
    saved = ARCHITECTURES[name].build(hidden_size=128, head_dim=32, intermediate_size=128, num_hidden_layers=10)
    saved.bfloat16().save_pretrained(tmp_path)

    def build():
        return type(saved).from_pretrained(tmp_path, dtype=dtype)

    peak = measure_peak_bytes(lambda: [load().sum() for load in DeferredInitModel(build).loaders.values()])
    assert peak < 0.25 * dtype.itemsize * saved.num_parameters()
    assert_same_weights(build)


UNDER_DATA_LIMIT = """
import resource, sys, psutil, torch
from safetensors.torch import load_file
from geartrain.core.task.deferred_init import DeferredInitModel

def build():
    return torch.nn.ParameterDict({name: weight.float() for name, weight in load_file(sys.argv[1]).items()})

torch.set_num_threads(1)
DeferredInitModel(lambda: torch.nn.Linear(128, 128))  # imports what it needs
limit = psutil.Process().memory_info().data + 2**26
resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
print(sorted(int(load().mean()) for load in DeferredInitModel(build).loaders.values()))
"""


@pytest.mark.extended
@pytest.mark.skipif(not IS_LINUX, reason="only there does the limit cover mappings")
def test_a_file_that_exceeds_the_memory_limit_is_loaded(tmp_path):
    path = tmp_path / "model.safetensors"
    save_file({f"weight{value}": torch.full((2**20,), value, dtype=torch.bfloat16) for value in range(64)}, path)
    output = subprocess.check_output([sys.executable, "-c", UNDER_DATA_LIMIT, path], text=True)
    assert output.strip() == str(list(range(64)))


def test_fresh_shards_differ_and_have_the_right_distribution():
    task = mlp_recipe(lambda: residual_mlp(width=WIDTH), width=WIDTH).task()

    def main(ctx):
        return gt.FSDP(tp=2).bind(ctx, task).model.get_parameter("0.up.weight").to_local().detach()

    shards = SIMULATED.run(main, CLUSTER, workers=4).results
    assert len({shard.sum().item() for shard in shards}) == 4
    for shard in shards:  # uniform within 1 / sqrt(fan_in) of the unsharded layer
        assert shard.std().item() == pytest.approx((3 * WIDTH) ** -0.5, rel=0.05)
    assert torch.cat([shards[rank] for rank in (0, 2, 1, 3)]).equal(task.build_model(0)[0].up.weight)


@dataclass(frozen=True)
class MeasurePeak:
    trainer: Trainer

    def __call__(self, ctx):
        results = []
        return measure_peak_bytes(lambda: results.append(self.trainer(ctx))), results[0].metrics


@pytest.mark.multi
@pytest.mark.slow
def test_no_rank_holds_more_than_40_percent_of_the_training_state(tmp_path):
    """The peak includes start-up, a checkpoint and the final evaluation."""
    recipe = mlp_recipe(lambda: residual_mlp(16, 256), width=256)
    task, checkpoints = recipe.task(eval_data=recipe.samples), CheckpointConfig(folder=tmp_path, every=2)
    trainer = Trainer(strategy=gt.FSDP(), task=task, steps=2, batch=8, checkpoints=checkpoints)
    peaks, metrics = zip(*real_engine().run(MeasurePeak(trainer), CLUSTER, workers=4).results, strict=True)
    model = recipe.plain()
    state_bytes = 4 * sum(parameter.nbytes for parameter in model.parameters())  # weights, gradients and two moments
    for peak in peaks:
        assert 0.25 < peak / state_bytes < 0.4
    assert metrics[0]["loss"] == pytest.approx(recipe.loss(model, recipe.collate(recipe.samples)).item(), rel=1e-5)


def test_large_buffer_that_was_paged_out_during_the_build_keeps_its_values():
    values = torch.arange(10_001)

    def build():
        model = nn.Sequential()
        model.register_buffer("table", values.to("cpu", copy=True))
        for _ in range(8):
            model.append(nn.Linear(128, 128))
        return model

    assert torch.equal(DeferredInitModel(build).model.table, values)
