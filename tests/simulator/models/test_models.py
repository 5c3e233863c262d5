"""Tests of the model presets against published parameter and FLOP counts, and of their tasks."""

import pytest
import torch

from geartrain.common.errors import UnknownNameError
from geartrain.simulator.models.hf_builtin_configs import NAMED_CONFIGS
from geartrain.simulator.models.presets import PRESETS
from geartrain.simulator.models.workload_options import resolve_model_options
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.tasks.models.alexnet import alexnet
from geartrain.tasks.models.googlenet import googlenet
from geartrain.tasks.models.inception import inception_v3
from geartrain.tasks.models.resnet import resnet50
from geartrain.tasks.models.vgg import vgg16

# Multiply-adds of convolutions and linear layers on one 224x224 image (299x299 for Inception v3).
IMAGE_MULTIPLY_ADDS = {
    "alexnet": 714_188_480,
    "vgg16": 15_470_264_320,
    "googlenet": 1_582_671_872,
    "inception-v3": 5_713_216_096,
    "resnet18": 1_814_073_344,
    "resnet50": 4_089_184_256,
    "resnet152": 11_513_626_624,
}
# Hidden size, layers, sequence length, intermediate size times the MLP's linear layers, logits per token.
TRANSFORMERS = {
    "bert-base": (768, 12, 128, 2 * 3072, 0),
    "bert-base-512": (768, 12, 512, 2 * 3072, 0),
    "bert-large": (1024, 24, 128, 2 * 4096, 0),
    "bert-large-512": (1024, 24, 512, 2 * 4096, 0),
    "gpt2": (768, 12, 1024, 2 * 3072, 50_257),
    "gpt2-medium": (1024, 24, 1024, 2 * 4096, 50_257),
    "gpt2-xl": (1600, 48, 1024, 2 * 6400, 50_257),
    "gpt3-1.3b": (2048, 24, 2048, 2 * 8192, 50_257),
    "gpt3-6.7b": (4096, 32, 2048, 2 * 16_384, 50_257),
    "gpt3-175b": (12_288, 96, 2048, 2 * 49_152, 50_257),
    "llama-7b": (4096, 32, 2048, 3 * 11_008, 32_000),
    "llama2-7b": (4096, 32, 4096, 3 * 11_008, 32_000),
    "llama2-13b": (5120, 40, 4096, 3 * 13_824, 32_000),
    "llama2-70b": (8192, 80, 4096, 3 * 28_672, 32_000),
    "llama3-70b": (8192, 80, 8192, 3 * 28_672, 128_256),
}
RECOMMENDERS = ("dlrm", "dlrm-ddp", "dlrm-mlperf")
QUICK = {"resnet18", "resnet50", "alexnet", "vgg16", "googlenet", "inception-v3", "bert-base", "gpt2"}


def cases(names):
    return [name if name in QUICK else pytest.param(name, marks=pytest.mark.slow) for name in names]


def defaults(name):
    settings = resolve_model_options(name, {}, PRESETS[name].options)
    settings.pop("skew", None)
    return settings


def test_every_workload_has_a_source():
    assert set(PRESETS) == {*IMAGE_MULTIPLY_ADDS, *TRANSFORMERS, *RECOMMENDERS, *NAMED_CONFIGS}
    assert all(preset.source for preset in PRESETS.values())
    with pytest.raises(UnknownNameError, match="'resnet50'"):
        get_workload("resnet5")


@pytest.mark.extended
@pytest.mark.parametrize("name", PRESETS)
def test_parameter_count_matches_literature(name):
    """The numbers in the table are checked here without tracing, and again whenever a workload is traced."""
    with torch.device("meta"):
        model = PRESETS[name].model(**defaults(name))
    assert sum(p.numel() for p in model.parameters()) == PRESETS[name].num_parameters


def test_wrong_parameter_count_fails_assertion():
    preset = PRESETS["alexnet"]
    wrong = type(preset)(**{**vars(preset), "num_parameters": 1})
    with pytest.raises(AssertionError, match="61100840 != 1"):
        wrong.workload("alexnet")


@pytest.mark.parametrize("name", cases(IMAGE_MULTIPLY_ADDS))
def test_image_model_flops_match_reference(name):
    workload = get_workload(name)
    weighted = [layer for layer in workload.layers if any(len(p.shape) > 1 for p in layer.parameters)]
    assert sum(layer.forward_flop for layer in weighted) == 2 * IMAGE_MULTIPLY_ADDS[name]
    forward = sum(layer.forward_flop for layer in workload.layers)
    # Backward has two matmuls per forward matmul, except that the images need no gradient.
    assert 1.85 * forward < sum(layer.backward_flop for layer in workload.layers) < 2.05 * forward
    assert workload.optimizer_state == 1
    assert_task_has_model_parameters(name)


@pytest.mark.parametrize("name", cases(TRANSFORMERS))
def test_transformer_flops_match_formula(name):
    width, depth, tokens, inner, scores = TRANSFORMERS[name]
    workload = get_workload(name)
    grouped = 2 * width * 7 * width // 8 if name.endswith("-70b") else 0  # 8 of 64 heads have keys and values
    products = tokens * (depth * (4 * width**2 - grouped + width * inner + 2 * tokens * width) + width * scores)
    # Operators other than matmuls (norms, softmax, additions) add at most a few percent.
    forward = sum(layer.forward_flop for layer in workload.layers)
    assert 1 < forward / (2 * products) < 1.04
    assert workload.model_flop - forward == pytest.approx(2 * forward, rel=0.03)
    assert (workload.optimizer_state, workload.update_kernels < 20) == (pytest.approx(2, abs=1e-3), True)
    assert_task_has_model_parameters(name)


def assert_task_has_model_parameters(name):
    """Assert that the task of workload `name` has the real model's parameters, in order."""
    with torch.device("meta"):
        shapes = [(key, p.shape) for key, p in PRESETS[name].model(**defaults(name)).named_parameters()]
    assert [(key, p.shape) for key, p in TimingOnlyTask(get_workload(name)).build_model(0).named_parameters()] == shapes
    assert get_workload(name) is get_workload(name)


@pytest.mark.parametrize("model", [alexnet, vgg16, googlenet])
def test_image_models_return_one_logit_per_class(model):
    with torch.device("meta"):
        assert model(7)(torch.empty(2, 3, 224, 224)).shape == (2, 7)


def test_inception_v3_shapes_match_paper_table_1():
    with torch.device("meta"):
        model, x = inception_v3(7), torch.empty(2, 3, 299, 299)
    shapes = {}
    for name, part in model.named_children():
        shapes[name] = (x := part(x)).shape[1:]
    assert [shapes[name] for name in ("stem", "mixed5d", "mixed6e", "mixed7a", "mixed7c", "fc")] == [
        (192, 35, 35),
        (288, 35, 35),
        (768, 17, 17),
        (1280, 8, 8),
        (2048, 8, 8),
        (7,),
    ]
    assert {part.eps for part in model.modules() if isinstance(part, torch.nn.BatchNorm2d)} == {0.001}


def test_resnet50_matches_literature():
    workload = get_workload("resnet50")
    assert len(workload.parameters) == 161
    assert sum(layer.forward_flop for layer in workload.layers) == pytest.approx(8.2e9, rel=0.01)


def test_resnet50_strides_in_the_3x3():
    with torch.device("meta"):
        model = resnet50()
        block = model.layer2[0]
        assert (block.conv1.stride, block.conv2.stride) == ((1, 1), (2, 2))
        assert model(torch.empty(2, 3, 64, 64)).shape == (2, 1000)
