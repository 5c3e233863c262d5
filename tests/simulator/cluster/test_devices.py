"""Tests of device presets, device references in cluster files, and their error messages."""

import pytest

from geartrain.common.errors import ClusterError
from geartrain.simulator.cluster import (
    dump_cluster,
    list_devices,
    load_cluster,
    load_device,
    parse_cluster,
    resolve_gpu_name,
    typical_cluster,
)
from geartrain.simulator.cluster.desktop_gpus import desktop_gpus
from geartrain.simulator.cluster.device import device_names
from tests.raising import raises_unknown_name

CLUSTER = """
name = "pair"
source = "chosen"
[[nodes]]
count = 2
device = DEVICE
[topology]
kind = "star"
link = { bandwidth = "25 Gbit/s", latency = "50 us" }
"""
# cores, boost clock in GHz, from the specification tables of the chips: fp32 = cores * clock * 2.
CHIPS = {
    "p100-sxm2": (3584, 1.480),
    "gtx-1080ti": (3584, 1.582),
    "v100-sxm2-16gb": (5120, 1.530),
    "v100-sxm2-32gb": (5120, 1.530),
    "rtx-2080ti": (4352, 1.545),
    "t4": (2560, 1.590),
    "a100-sxm4-40gb": (6912, 1.410),
    "a100-sxm4-80gb": (6912, 1.410),
    "a800-sxm4-80gb": (6912, 1.410),
    "h20": (9984, 1.980),
    "h800-sxm5": (16_896, 1.980),
    "h100-sxm5": (16_896, 1.980),
    "h200-sxm5": (16_896, 1.980),
    "b200-sxm": (18_944, 1.965),
    "b300": (18_944, 1.965),
    "gb200": (19_456, 2.062),
    "gb300": (19_456, 2.07),
    "a10": (9216, 1.695),
    "a100-pcie-40gb": (6912, 1.41),
    "a100-pcie-80gb": (6912, 1.41),
    "a10g": (10240, 1.71),
    "a40": (10752, 1.74),
    "l4": (7424, 2.04),
    "rtx-6000-ada": (18176, 2.505),
    "l40s": (18_176, 2.52),
    "rtx-3060": (3584, 1.78),
    "rtx-3070": (5888, 1.73),
    "rtx-3080": (8704, 1.71),
    "rtx-4060": (3072, 2.46),
    "rtx-4060ti-16gb": (4352, 2.54),
    "rtx-4070": (5888, 2.48),
    "rtx-4080": (9728, 2.51),
    "rtx-5060ti-16gb": (4608, 2.57),
    "rtx-5070": (6144, 2.51),
    "rtx-5070ti": (8960, 2.45),
    "rtx-5080": (10752, 2.62),
    "rtx-a4000": (6144, 1.56),
    "rtx-a5000": (8192, 1.695),
    "rtx-3090": (10_496, 1.695),
    "rtx-4090": (16_384, 2.52),
    "rtx-5090": (21_760, 2.407),
    "rtx-a6000": (10_752, 1.8),
    "h100-pcie": (14_592, 1.755),
    "h100-96gb-500w": (16_896, 1.98),
    "mi300x": (2 * 19_456, 2.1),
}


def test_list_devices_returns_all_presets():
    assert {device.name for device in list_devices()} == {*CHIPS, "rtx-pro-6000"}
    assert all(device.summary and device.source and "\n" not in device.source for device in list_devices())


@pytest.mark.parametrize("name", CHIPS)
def test_fp32_rate_matches_cores_times_clock(name):
    cores, clock = CHIPS[name]
    device = load_device(name)
    assert device.name.lower() == name
    assert device.peak_flops_for_dtype("fp32") == pytest.approx(cores * clock * 2e9, rel=0.01)
    assert device.power is not None and device.idle_power is None


def test_tensor_core_rates_match_specifications():
    """Multiply-adds of a tensor core in a cycle, times cores and clock."""
    assert load_device("v100-sxm2-16gb").peak_flops_for_dtype("fp16") == pytest.approx(640 * 64 * 2 * 1.53e9, rel=0.01)
    assert load_device("a100-sxm4-80gb").peak_flops_for_dtype("bf16") == pytest.approx(432 * 256 * 2 * 1.41e9, rel=0.01)
    assert load_device("h100-sxm5").peak_flops_for_dtype("bf16") == pytest.approx(528 * 512 * 2 * 1.83e9, rel=0.01)


@pytest.mark.parametrize(
    ("cluster", "watts"),
    [("dgx-v100", 3500), ("dgx-2", 10_000), ("dgx-a100", 6500), ("dgx-h100", 10_200), ("dgx-b200", 14_300)],
)
def test_node_power_matches_data_sheet(cluster, watts):
    group = load_cluster(cluster).nodes[0]
    assert group.power + group.devices_per_node * group.device.power == watts


def test_cluster_file_accepts_device_preset_name():
    cluster = parse_cluster(CLUSTER.replace("DEVICE", '"t4"'))
    assert cluster.nodes[0].device == load_device("t4")


def test_cluster_file_accepts_device_file_path(tmp_path):
    file = tmp_path / "gpu.toml"
    content = (
        'name = "g"\nmemory = "1 GiB"\nmemory_bandwidth = "1 GB/s"\nsource = "-"\nflops = { fp32 = "1 TFLOP/s" }\n'
    )
    file.write_text(content + 'power = "9 W"\nidle_power = "2 W"\n', encoding="utf-8")
    device = parse_cluster(CLUSTER.replace("DEVICE", f"'{file}'")).nodes[0].device
    assert (device.peak_flops_for_dtype("fp32"), device.power, device.idle_power) == (1e12, 9, 2)
    file.write_text(content.replace("memory_bandwidth", "memry_bandwidth"), encoding="utf-8")
    with pytest.raises(ClusterError) as caught:
        load_device(file)
    assert str(caught.value).split("\n")[1:] == [
        "  memory_bandwidth: missing; this key is required",
        "  memry_bandwidth: unknown key (did you mean 'memory_bandwidth'?); "
        "known here: compute_capability, derating, efficiency_profile, flops, idle_power, l2_cache, "
        "launch_overhead, memory, "
        "memory_bandwidth, multiprocessors, name, power, source, sustained_fraction",
    ]
    with pytest.raises(ClusterError, match=r"nodes\[0\].device: .*gpu.toml .*no device"):
        parse_cluster(CLUSTER.replace("DEVICE", f"'{file}'"))


def test_unknown_device_suggests_closest_name():
    with raises_unknown_name("device", "h100-sxm4", closest="h100-sxm5"):
        load_device("h100-sxm4")
    with pytest.raises(ClusterError, match=r"nodes\[0\].device: .*'h100-sxm4'.*'h100-sxm5'"):
        parse_cluster(CLUSTER.replace("DEVICE", '"h100-sxm4"'))


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ('power = "300"', "nodes[0].power: '300' has no unit."),
    ],
)
def test_power_requires_units(line, problem):
    with pytest.raises(ClusterError) as caught:
        parse_cluster(CLUSTER.replace("DEVICE", f'"t4"\n{line}'))
    assert problem in str(caught.value)


def test_power_converts_to_si_units():
    cluster = parse_cluster(CLUSTER.replace("DEVICE", '"t4"\npower = "0.2 kW"'))
    assert cluster.nodes[0].power == 200


@pytest.mark.parametrize(
    ("driver_name", "gib", "dtype", "tflops"),
    [
        ("NVIDIA GeForce GTX 1660 SUPER", 6, "fp32", 5.0),
        ("Quadro RTX 6000", 24, "fp16", 130.5),
        ("NVIDIA GeForce RTX 3090 Ti", 24, "tf32", 40.0),
        ("NVIDIA GeForce RTX 4070 Ti", 12, "bf16", 80.2),
        ("NVIDIA GeForce RTX 4090 Laptop GPU", 16, "fp32", 33.0),
        ("NVIDIA RTX 5000 Ada Generation", 32, "fp8", 522.2),
    ],
)
def test_desktop_card_is_found_by_the_name_that_its_driver_reports(driver_name, gib, dtype, tflops):
    device = load_device(driver_name)
    assert device.memory == gib * 2**30
    assert device.flops[dtype] == pytest.approx(1e12 * tflops, rel=0.01)


def test_no_name_of_a_device_hides_another():
    names = device_names()
    assert len(set(map(resolve_gpu_name, names))) == len(names)


@pytest.mark.parametrize("name", desktop_gpus())
def test_cluster_of_desktop_cards_is_a_valid_file(name):
    cluster = typical_cluster(name, 2)
    assert parse_cluster(dump_cluster(cluster), name).nodes[0].device == load_device(name)
