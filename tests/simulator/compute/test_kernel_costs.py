"""Tests of kernel costs, classes, matmul dimensions and time fits against hand calculations."""

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.common.op_cost import EmbeddingLookup, OpCost
from geartrain.simulator.compute.kernel_classes import kernel_class
from geartrain.simulator.compute.kernel_curves import KernelTimeCurve, MatmulTimeFit
from geartrain.simulator.compute.matmul_dims import MatmulDims, attention_qk_matmul_dims, convolution_dims, matmul_dims
from geartrain.simulator.compute.models import MeasuredCompute, forward_op_cost, kernel_op_cost, step_times
from geartrain.simulator.compute.op_table import OpTimingEntry, TimingTable
from geartrain.simulator.workload.spec import Kernel, Layer, Workload
from tests.simulator.compute.test_models import DEVICE

MM = Kernel(
    op="aten.mm.default",
    shapes=(((0, 3), (4, 0)), ((4, 0), (5, 0)), ((0, 3), (5, 0))),
    dtypes=("float32",) * 3,
    flop=(0.0, 120.0),
    nbytes=(80.0, 108.0),
)


def test_kernel_cost_scales_with_batch_size():
    work = kernel_op_cost(MM, 2)
    assert work.key == ("aten.mm.default", ((6, 4), (4, 5), (6, 5)), ("float32",) * 3)
    assert (work.flop, work.nbytes, work.num_kernels) == (240.0, 80.0 + 216.0, 1)
    found = kernel_op_cost(
        Kernel("aten.embedding.default", (), (), (0, 0), (0, 0), lookup=EmbeddingLookup(9, 2, 5.0, 1.0)), 4
    )
    assert found.lookup == EmbeddingLookup(9, 2, 20.0, 1.0)


def test_timing_table_times_each_kernel_of_a_layer():
    relu = Kernel("aten.relu.default", (((0, 3),),), ("float32",), (0, 3), (0, 24), count=2)
    layer = Layer(name="fc", forward_flop=126, num_kernels=3, num_backward_kernels=0, forward_kernels=(MM, relu))
    workload = Workload(name="one layer", source="chosen", layers=(layer,))
    work = forward_op_cost(workload, layer, 2)
    assert [part.name for part in work.kernels] == ["aten.mm.default", "aten.relu.default", "aten.relu.default"]
    times = {
        part.key: OpTimingEntry(seconds, part.flop, part.nbytes)
        for part, seconds in zip(work.kernels, (7, 1, 1), strict=True)
    }
    table = TimingTable(host="here", date="2030-01-02", num_threads=1, description="by hand", entries=times)
    assert MeasuredCompute(table).seconds(work, DEVICE) == 9.0
    assert step_times(workload, DEVICE, 2, MeasuredCompute(table)).forward == (9.0,)


@pytest.mark.parametrize(
    ("kind", "names"),
    {
        "product": "addmm bmm _addmm_activation",
        "convolution": "convolution convolution_backward",
        "attention": "_scaled_dot_product_flash_attention_for_cpu",
        "normalisation": "native_layer_norm native_batch_norm_backward _softmax_backward_data",
        "reduction": "sum mean nll_loss_forward",
        "elementwise": "add_ gelu relu_ threshold_backward sqrt",
        "copy": "clone _to_copy",
        "concatenation": "cat",
        "lookup": "embedding _embedding_bag",
        "scatter": "embedding_dense_backward index_put_",
        "update": "_foreach_add_ _fused_adamw_",
    }.items(),
)
def test_operators_map_to_kernel_classes(kind, names):
    assert {kernel_class(f"aten.{name}.default") for name in names.split()} == {kind}


def test_strategy_cost_names_map_to_kernel_classes():
    assert [kernel_class(name) for name in ("update", "copy", "reduce")] == ["update", "copy", "elementwise"]


def test_curve_interpolates_in_log_log_space():
    curve = KernelTimeCurve(((10.0, 2.0), (1000.0, 2.0), (4000.0, 8.0)))
    assert [curve.seconds(n) for n in (10, 100, 1000, 2000, 4000)] == pytest.approx([2, 2, 2, 4, 8])
    assert curve.seconds(40_000) == pytest.approx(80)  # the slope of its end
    assert curve.seconds(0) == pytest.approx(2)
    assert KernelTimeCurve(((100.0, 1.0),)).seconds(300) == pytest.approx(3)


@pytest.mark.parametrize("points", [(), ((1.0, 2.0), (1.0, 3.0)), ((1.0, 2.0), (2.0, 1.0)), ((0.0, 1.0),)])
def test_invalid_curve_points_raise(points):
    with pytest.raises(ConfigurationError, match="increasing in both values"):
        KernelTimeCurve(points)


def test_matmul_fit_reaches_half_rate_at_half_saturation_size():
    fit = MatmulTimeFit(rate=1000.0, halves=(8.0, 0.0, 0.0), overhead=0.5)
    assert fit.seconds(8, 5, 3) == pytest.approx(0.5 + 2 * 8 * 5 * 3 / 500)
    assert fit.seconds(8e9, 5, 3) == pytest.approx(2 * 8e9 * 5 * 3 / 1000, rel=1e-6)
    assert fit.seconds(8, 5, 3, count=7) == pytest.approx(0.5 + 7 * 2 * 8 * 5 * 3 / 500)
    assert fit.seconds(0, 5, 3) == 0.5
    with pytest.raises(ConfigurationError, match="positive rate"):
        MatmulTimeFit(rate=0.0, halves=(0.0, 0.0, 0.0), overhead=0.0)


def test_matmul_dims_follow_operand_shapes():
    def of(op, *shapes):
        return matmul_dims((f"aten.{op}.default", shapes, ()))

    assert of("mm", (2, 3), (3, 4), (2, 4)) == MatmulDims(2, 4, 3)
    assert of("addmm", (4,), (2, 3), (3, 4), (2, 4)) == MatmulDims(2, 4, 3)
    assert of("bmm", (7, 2, 3), (7, 3, 4), (7, 2, 4)) == MatmulDims(2, 4, 3, 7)
    assert of("mv", (2, 3), (3,), (2,)) == MatmulDims(2, 1, 3)
    assert of("dot", (3,), (3,), ()) == MatmulDims(1, 1, 3)
    assert of("relu", (3,), (3,)) is None


def test_convolution_dims_are_equal_in_forward_and_backward():
    # two groups
    given = (8, 6, 10, 10)
    weight = (4, 3, 5, 5)
    out = (8, 4, 6, 6)
    forward = convolution_dims(("aten.convolution.default", (given, weight, (4,), out), ()))
    assert forward == MatmulDims(8 * 36, 2, 75, 2, "5x5")
    assert forward.flop == 2 * 8 * 36 * 4 * 75
    backward = ("aten.convolution_backward.default", (out, given, weight, given, weight, (4,)), ())
    assert convolution_dims(backward) == forward


def test_attention_dims_follow_query_and_key_shapes():
    shapes = ((2, 8, 16, 64), (2, 8, 32, 64), (2, 8, 32, 64), (2, 8, 16, 64))
    assert attention_qk_matmul_dims(("aten._scaled_dot_product_attention.default", shapes, ())) == MatmulDims(
        16, 32, 64, 16
    )


def test_unknown_operator_is_elementwise():
    assert kernel_class(OpCost("aten.unheard_of.default", 0.0, 0.0).name) == "elementwise"
