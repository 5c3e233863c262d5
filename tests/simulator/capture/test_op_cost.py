"""Tests of operator costs on real and meta tensors, with and without caching."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from geartrain.common.torch_compat import DispatchMode
from geartrain.simulator.capture.op_cost import ZERO_COST, OpCostCache, estimate_op_cost, record_op_costs


class Recorder(DispatchMode):
    def __init__(self):
        super().__init__()
        self.costs, self.works = OpCostCache(), []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        out = func(*args, **(kwargs or {}))
        work = estimate_op_cost(func, args, kwargs, out)
        assert self.costs(func, args, kwargs, out) == self.costs(func, args, kwargs, out) == work
        if work is not ZERO_COST:
            self.works.append(work)
        return out


def op_costs_of(function, *shapes, device="meta", dtype=torch.float32):
    tensors = [torch.zeros(shape, dtype=dtype, device=device) for shape in shapes]
    with Recorder() as recorder:
        function(*tensors)
    return recorder.works


def op_cost_of(function, *shapes, **options):
    (only,) = op_costs_of(function, *shapes, **options)
    return only


@pytest.mark.parametrize("device", ["cpu", "meta"])
@pytest.mark.parametrize(
    ("function", "shapes", "flop", "elements"),
    [
        (torch.mm, [(2, 3), (3, 4)], 48, 6 + 12 + 8),
        (torch.bmm, [(5, 2, 3), (5, 3, 4)], 240, 5 * 26),
        (torch.mv, [(2, 3), (3,)], 12, 6 + 3 + 2),
        (torch.add, [(6,), (6,)], 6, 18),
        (torch.add, [(6, 2), (2,)], 12, 12 + 2 + 12),
        (torch.Tensor.add_, [(6,), (6,)], 6, 18),
        (lambda a: a.mul_(2), [(6,)], 6, 12),
        (lambda a, b: a.copy_(b), [(6,), (6,)], 0, 12),
        (lambda a: a.zero_(), [(6,)], 0, 6),
        (torch.sum, [(6,)], 6, 7),
        (torch.zeros_like, [(6,)], 0, 6),
        (lambda a: a.expand(6, 100) + 1, [(6, 1)], 600, 6 + 600),
        (lambda a, b: torch.cat([a, b]), [(6,), (4,)], 0, 20),
        (lambda a, b, out: torch.add(a, b, out=out), [(6,), (6,), (6,)], 6, 18),
        (F.conv2d, [(2, 3, 8, 8), (4, 3, 3, 3)], 2 * 2 * 36 * 4 * 27, 2 * 3 * 64 + 4 * 27 + 2 * 4 * 36),
    ],
)
def test_op_cost_matches_hand_calculation(function, shapes, flop, elements, device):
    done = op_cost_of(function, *shapes, device=device)
    assert (done.flop, done.nbytes, done.num_kernels) == (flop, 4 * elements, 1)


@pytest.mark.parametrize(
    "function",
    [
        lambda a: a.view(3, 2).t()[0].detach().unsqueeze(0),
        lambda a: a.unsqueeze_(0).split(2, dim=1),
        lambda a: torch.empty_like(a).new_empty(3),
        lambda a: torch.ones_like(a[0]),
    ],
)
def test_views_and_allocations_are_free(function):
    assert op_costs_of(function, (6,)) == []


def test_gather_and_scatter_count_only_indexed_elements():
    index = torch.zeros(3, dtype=torch.long, device="meta")
    assert op_cost_of(lambda a: F.embedding(index, a), (100, 5)).nbytes == 3 * 8 + 2 * 4 * 15
    source = torch.zeros(3, 5, device="meta")
    assert op_cost_of(lambda a: a.index_add_(0, index, source), (100, 5)).nbytes == 3 * 8 + 3 * 4 * 15


@pytest.mark.parametrize(
    ("dtype", "name"),
    [(torch.float64, "fp64"), (torch.bfloat16, "bf16"), (torch.int64, "fp32"), (torch.int8, "int8")],
)
def test_cost_follows_dtype(dtype, name):
    done = op_cost_of(torch.add, (6,), (6,), dtype=dtype)
    assert (done.dtype, done.nbytes) == (name, 18 * dtype.itemsize)


def test_key_contains_operator_shapes_and_dtypes():
    done = op_cost_of(torch.mm, (2, 3), (3, 4))
    assert done.key == ("aten.mm.default", ((2, 3), (3, 4), (2, 4)), ("float32", "float32", "float32"))


def test_attention_flops_count_both_matmuls():
    forward, *_ = op_costs_of(F.scaled_dot_product_attention, *[(2, 4, 16, 8)] * 3, device="cpu")
    assert forward.flop == 2 * (2 * 4 * 16 * 16 * 8 * 2)


def test_convolution_backward_counts_only_requested_gradients():
    def flop_of_backward(wants_input):
        def run(x):
            conv = nn.Conv2d(3, 4, 3, bias=False, device="meta")
            conv(x.requires_grad_(wants_input)).sum().backward()

        return sum(done.flop for done in op_costs_of(run, (2, 3, 8, 8)) if "convolution_backward" in done.name)

    assert flop_of_backward(True) == 2 * flop_of_backward(False) == 4 * (2 * 36 * 4 * 27) * 1.0


def test_a_sparse_tensor_has_a_cost_too():
    sparse = torch.eye(4).to_sparse()
    with Recorder() as recorder:
        _ = sparse * 2.0
    assert all(done.nbytes > 0 for done in recorder.works)


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
def test_nested_tensor_cost_equals_sum_of_components():
    """Use the strided layout, which runs as one operator. PyTorch decomposes jagged tensors."""
    nested = torch.nested.nested_tensor([torch.ones(3, 4), torch.ones(5, 4)])
    weight = torch.ones(6, 4, requires_grad=True)
    whole, padding = op_costs_of(lambda: F.linear(nested, weight).to_padded_tensor(0.0))
    assert (whole.flop, whole.nbytes) == (2 * 8 * 4 * 6, 4 * (8 * 4 + 6 * 4 + 8 * 6))
    assert padding.nbytes == 4 * (8 * 6 + 2 * 5 * 6)
    assert op_cost_of(lambda: torch.matmul(nested, nested.transpose(1, 2))).flop == 2 * 4 * (3 * 3 + 5 * 5)
    done = op_costs_of(lambda: F.linear(nested, weight).to_padded_tensor(0.0).sum().backward())
    (backward,) = [one for one in done if "linear_backward" in one.name]
    assert backward.flop == whole.flop  # only the weight wants a gradient


def test_changing_scalars_share_one_cache_entry():
    costs, add, a = OpCostCache(), torch.ops.aten.add_.Tensor, torch.zeros(3)
    for step in range(5):
        costs(add, (a, a), {"alpha": -0.1 * step}, a)
    assert len(costs._cache) == 1


def test_sparse_matmul_costs_its_nonzeros():
    weight = torch.ones(1000, 8)
    for nonzeros in (10, 20):
        features = (torch.arange(5000) < nonzeros).float().view(5, 1000).to_sparse()
        (cost,) = record_op_costs(lambda features=features: features @ weight)
        assert cost.flop == pytest.approx(2 * nonzeros * 8)


@pytest.mark.parametrize("convolution", [nn.Conv2d, nn.ConvTranspose2d])
@pytest.mark.parametrize("groups", [1, 2, 8])
@pytest.mark.parametrize("input_gradient", [False, True])
def test_each_gradient_of_a_convolution_takes_as_many_flops_as_forward(convolution, groups, input_gradient):
    layer = convolution(8, 16, 3, stride=2, groups=groups, device="meta")
    images = torch.zeros(2, 8, 9, 9, device="meta", requires_grad=input_gradient)
    with Recorder() as recorder:
        layer(images).sum().backward()
    forward, backward = (work.flop for work in recorder.works if "convolution" in work.name)
    assert backward == (1 + input_gradient) * forward


@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_an_lstm_costs_its_matmuls_whether_or_not_it_is_fused(device):
    lstm = nn.LSTM(48, 64, batch_first=True, device=device)
    costs = op_costs_of(lambda x: lstm(x.requires_grad_())[0].sum().backward(), (2, 16, 48), device=device)
    forward = 2 * (2 * 16) * (4 * 64) * (48 + 64)
    counted = sum(cost.flop for cost in costs if "mm" in cost.name or "rnn" in cost.name)
    assert counted == pytest.approx(3 * forward, rel=0.02)  # unfused, the initial state gets no gradient
