"""Tests of device profiles: serialization, fallback order, and synchronous and asynchronous timing."""

import pytest

from geartrain.common.op_cost import EmbeddingLookup, OpCost
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.compute.device_profile import DeviceProfile, HostOverheads, ProfiledCompute
from geartrain.simulator.compute.embedding_lookup import lookup_seconds
from geartrain.simulator.compute.kernel_curves import KernelTimeCurve, MatmulTimeFit
from geartrain.simulator.compute.models import KernelLaunch, Roofline, step_times
from geartrain.simulator.compute.parser import parse_compute
from geartrain.simulator.workload.spec import Kernel, Layer, Workload
from tests.raising import raises_unknown_name

DEVICE = Device(
    name="by hand", flops={"fp32": 100.0}, memory=1000, memory_bandwidth=10.0, launch_overhead=0.25, source="chosen"
)
RELU = ("aten.relu.default", ((4,), (4,)), ("float32",) * 2)
MM = ("aten.mm.default", ((2, 3), (3, 4), (2, 4)), ("float32",) * 3)


def profile(**changed):
    given = {
        "name": "by-hand",
        "host": "here",
        "date": "2030-01-02",
        "num_threads": 1,
        "source": "chosen",
        "device": DEVICE,
        "curves": {
            "elementwise": KernelTimeCurve(((10.0, 1.0), (100.0, 10.0))),
            "update": KernelTimeCurve(((10.0, 2.0),)),
        },
        "fits": {"product/fp32": MatmulTimeFit(rate=48.0, halves=(0.0, 0.0, 0.0), overhead=0.5)},
        "overheads": HostOverheads(between=0.1, before={"default": 0.2}, after={}, inside={}, launch=0.3),
        "origins": {"device": "given: by hand"},
    }
    return DeviceProfile(**{**given, **changed})


def seconds(work, **changed):
    return ProfiledCompute(profile(**changed)).seconds(work, DEVICE)


NO_OVERHEADS = {"overheads": HostOverheads(between=0.0, before={}, after={}, inside={}, launch=0.0)}


def test_unknown_profile_raises():
    with raises_unknown_name("profile", "no-such-device"):
        parse_compute("profile:no-such-device")


def test_a_fit_or_curve_comes_before_the_roofline():
    relu = OpCost("aten.relu.default", 4.0, 50.0, key=RELU)
    assert seconds(relu, **NO_OVERHEADS) == pytest.approx(5.0)
    assert seconds(OpCost("aten.mm.default", 48.0, 0.0, key=MM), **NO_OVERHEADS) == pytest.approx(0.5 + 1.0)
    model = ProfiledCompute(profile(**NO_OVERHEADS))
    copy = OpCost("aten.clone.default", 0.0, 50.0, key=("aten.clone.default", ((4,),), ("float32",)))
    assert model.seconds(copy, DEVICE) == 5.0  # bytes over memory rate; launches are among the overheads
    assert "aten.clone.default (1)" in model.report()[1]


def test_each_dtype_uses_its_own_fit():
    half = OpCost("aten.mm.default", 48.0, 0.0, "bf16", key=MM)
    fits = {"product/fp32": MatmulTimeFit(48.0, (0, 0, 0), 0.5), "product/bf16": MatmulTimeFit(96.0, (0, 0, 0), 0.5)}
    assert seconds(half, fits=fits, **NO_OVERHEADS) == pytest.approx(0.5 + 0.5)


def test_convolution_uses_nearest_kernel_size_and_backward_takes_double():
    fits = {f"convolution{n}x{n}/fp32": MatmulTimeFit(float(n), (0, 0, 0), 0.0) for n in (1, 3, 7)}
    shapes = ((1, 2, 5, 5), (4, 2, 3, 3), (1, 4, 3, 3))
    flop = 2.0 * 9 * 4 * 18
    forward = OpCost("aten.convolution.default", flop, 0.0, key=("aten.convolution.default", shapes, ()))
    assert seconds(forward, fits=fits, **NO_OVERHEADS) == pytest.approx(flop / 3)
    key = ("aten.convolution_backward.default", (shapes[2], *shapes[:2], *shapes[:2], (4,)), ())
    backward = OpCost("aten.convolution_backward.default", 2 * flop, 0.0, key=key)
    assert seconds(backward, fits=fits, **NO_OVERHEADS) == pytest.approx(2 * flop / 3)
    own = {**fits, "convolution_backward3x3/fp32": MatmulTimeFit(6.0, (0, 0, 0), 0.0)}
    assert seconds(backward, fits=own, **NO_OVERHEADS) == pytest.approx(2 * flop / 6)
    wide = ((1, 2, 5, 15), (4, 2, 1, 11), (1, 4, 5, 5))  # 11 is nearer to 9 than to 49
    flop = 2.0 * 25 * 4 * 22
    key = ("aten.convolution.default", wide, ())
    assert seconds(OpCost("aten.convolution.default", flop, 0.0, key=key), fits=fits, **NO_OVERHEADS) == pytest.approx(
        flop / 3
    )


def test_lookups_use_cache_model_when_available():
    key = ("aten.embedding.default", ((100, 128), (10,), (10, 128)), ("float32", "int64", "float32"))
    work = OpCost("aten.embedding.default", 0.0, 80.0 + 2 * 5120, key=key, lookup=EmbeddingLookup(100, 128, 10.0))
    curve = {"curves": {"lookup": KernelTimeCurve(((100.0, 1.0),))}}
    assert seconds(work, **curve, **NO_OVERHEADS) == pytest.approx((80.0 + 2 * 5120) / 100)
    expected = lookup_seconds(work.lookup, 1, cache=10**6, cache_rate=1e3, memory_rate=10.0, rest=80.0 + 5120)
    assert seconds(work, cache=10**6, cache_rate=1e3, **curve, **NO_OVERHEADS) == pytest.approx(expected)


def test_synchronous_device_adds_host_overhead_per_operator():
    relu = OpCost("aten.relu.default", 4.0, 50.0, key=RELU)
    assert seconds(relu) == pytest.approx(0.1 + 0.2 + 0.3 + 5.0)
    known = HostOverheads(between=0.1, before={"aten.relu.default": 1.0}, after={"default": 2.0}, inside={}, launch=0.0)
    assert seconds(relu, overheads=known) == pytest.approx(0.1 + 1.0 + 5.0 + 2.0)
    run = OpCost("run", 0.0, 0.0, num_kernels=2, kernels=(relu, relu))
    assert seconds(run, overheads=known) == pytest.approx(2 * (0.1 + 1.0 + 5.0 + 2.0))
    assert seconds(OpCost("update", 9.0, 60.0, num_kernels=3), **NO_OVERHEADS) == pytest.approx(3 * 4.0)


def test_asynchronous_device_overlaps_host_overhead():
    relu = OpCost("aten.relu.default", 4.0, 50.0, key=RELU)
    known = HostOverheads(between=1.0, before={}, after={"default": 0.5}, inside={}, launch=0.0)
    model = ProfiledCompute(profile(queued=True, overheads=known))
    run = OpCost("run", 0.0, 0.0, num_kernels=2, kernels=(relu, relu))
    assert model.launches(run, DEVICE) == (KernelLaunch(1.0, 5.0), KernelLaunch(1.5, 5.0), KernelLaunch(0.5, 0.0))
    assert model.seconds(run, DEVICE) == 11.0


def make_layer(kernels, backward, name="fc"):
    kernel = Kernel("aten.relu.default", (((0, 4),), ((0, 4),)), ("float32",) * 2, (0, 4), (0, 50.0))
    return Layer(
        name=name,
        num_kernels=kernels,
        num_backward_kernels=backward,
        forward_kernels=(kernel,) * kernels,
        backward_kernels=(kernel,) * backward,
    )


def test_step_times_track_host_and_device_clocks():
    """Forward a, forward b, backward b, backward a, update; host 4 s a kernel, device 5, 5, 5, 5 and 2 s."""
    workload = Workload(
        name="two", source="chosen", layers=(make_layer(1, 1, "a"), make_layer(1, 1, "b")), update_kernels=1
    )
    known = HostOverheads(between=4.0, before={}, after={}, inside={}, launch=0.0)
    times = step_times(workload, DEVICE, 1, ProfiledCompute(profile(queued=True, overheads=known)))
    # The first kernel starts at 4 s; from then on the device is behind: the host is never waited for.
    assert (times.forward, times.backward) == ((9.0, 5.0), (5.0, 5.0))
    assert times.update == pytest.approx(0.2)  # no parameters, so the time of one byte
    slow = ProfiledCompute(
        profile(queued=True, overheads=HostOverheads(between=6.0, before={}, after={}, inside={}, launch=0.0))
    )
    # Bound by the host: a kernel every 6 s.
    assert step_times(workload, DEVICE, 1, slow).backward == (6.0, 6.0)


def test_asynchronous_equals_synchronous_without_overheads():
    workload = Workload(
        name="two", source="chosen", layers=(make_layer(3, 5, "a"), make_layer(2, 2, "b")), update_kernels=2
    )
    two = step_times(workload, DEVICE, 2, ProfiledCompute(profile(queued=True, **NO_OVERHEADS)))
    one = step_times(workload, DEVICE, 2, ProfiledCompute(profile(**NO_OVERHEADS)))
    assert two.forward == pytest.approx(one.forward)
    assert two.backward == pytest.approx(one.backward)


def test_layer_without_kernel_list_uses_roofline():
    layer = OpCost("fc forward", 200.0, 10.0, num_kernels=2)
    model = ProfiledCompute(profile())
    assert model.seconds(layer, DEVICE) == Roofline().seconds(layer, DEVICE) == 2 * 0.25 + 2.0
    assert "fc forward (1)" in model.report()[1]
