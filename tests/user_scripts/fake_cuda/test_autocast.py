"""Tests that fake CUDA autocast picks the same dtypes as PyTorch does on a GPU."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from geartrain.common.torch_compat.autocast import (
    BANNED_OP,
    FP32_DTYPE_ARG_OPS,
    LOWER_PRECISION_OPS,
    NORM_DTYPE_OVERLOADS,
    PROMOTE_OPS,
)
from geartrain.user_scripts.fake_cuda.backend import torch_c
from tests.user_scripts.fake_cuda.child_process import with_fake_gpus


def test_op_lists_match_pytorch_cuda_autocast():
    cast = {
        name.removeprefix("aten::")
        for name in torch_c._dispatch_get_all_op_names()
        if torch_c._dispatch_has_kernel_for_dispatch_key(name, "AutocastCUDA")
    }
    assert {*LOWER_PRECISION_OPS, *PROMOTE_OPS, *FP32_DTYPE_ARG_OPS, *NORM_DTYPE_OVERLOADS, BANNED_OP} <= cast
    assert "exp" in cast - {
        *LOWER_PRECISION_OPS,
        *PROMOTE_OPS,
        *FP32_DTYPE_ARG_OPS,
        *NORM_DTYPE_OVERLOADS,
        BANNED_OP,
    }  # all others run in fp32


@pytest.mark.multi
def test_autocast_output_dtypes():
    def work(rank):
        x = torch.randn(4, 4, device=0)
        half = torch.randn(4, 4, device=0, dtype=torch.float16)
        layer = nn.Linear(4, 4, device=0)
        with torch.autocast("cuda", dtype=torch.bfloat16):
            found = {
                "linear": layer(x),
                "matmul": x @ x,
                "softmax": half.softmax(-1),
                "exp": half.exp(),
                "norm": half.norm(),
                "sum": half.sum(),
                "layer_norm": F.layer_norm(half, (4,)),
                "add": half + half,
                "double": x.double() @ x.double(),
                "addcmul": torch.addcmul(x, half, half),
                "cpu": torch.ones(2, 2) @ torch.ones(2, 2),
            }
            with torch.autocast("cuda", enabled=False):
                found["off"] = x @ x
        with torch.autocast("cuda"):
            found["default"] = x @ x
        found["after"] = x @ x
        return {name: str(value.dtype).removeprefix("torch.") for name, value in found.items()}

    assert with_fake_gpus(work) == {
        "linear": "bfloat16",
        "matmul": "bfloat16",
        "softmax": "float32",
        "exp": "float32",
        "norm": "float32",
        "sum": "float32",
        "layer_norm": "float32",
        "add": "float16",
        "double": "float64",
        "addcmul": "float32",
        "cpu": "float32",
        "off": "float32",
        "default": "float16",
        "after": "float32",
    }


@pytest.mark.multi
def test_a_weight_is_cast_once_and_gets_one_gradient():
    def work(rank):
        layer = nn.Linear(3, 3, bias=False, device=0)
        x = torch.randn(2, 3, device=0)
        rank.seen.clear()
        with torch.autocast("cuda", dtype=torch.bfloat16):
            layer(layer(x)).float().sum().backward()
        return rank.seen[: rank.seen.index("sum")].count("_to_copy"), str(layer.weight.grad.dtype)

    assert with_fake_gpus(work) == (3, "torch.float32")  # the weight, the input, and `float()`


@pytest.mark.multi
def test_binary_cross_entropy_raises_under_autocast():
    def work(rank):
        with torch.autocast("cuda"), pytest.raises(RuntimeError, match="unsafe to autocast"):
            F.binary_cross_entropy(torch.rand(2, device=0), torch.ones(2, device=0))

    with_fake_gpus(work)


@pytest.mark.multi
def test_the_gradient_scaler_skips_a_step_with_infinite_gradients():
    def work(rank):
        weight = nn.Parameter(torch.ones(2, device=0))
        steps = torch.optim.SGD([weight], lr=1.0)
        scaler = torch.amp.GradScaler("cuda", init_scale=4.0)
        found = []
        for factor in (float("inf"), 0.5):
            steps.zero_grad()
            scaler.scale((weight * factor).sum()).backward()
            scaler.step(steps)
            scaler.update()
            found.append((weight.tolist(), scaler.get_scale()))
        return found

    assert with_fake_gpus(work) == [([1.0, 1.0], 2.0), ([0.5, 0.5], 2.0)]
