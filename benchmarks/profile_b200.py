"""Build the bundled B200 profile from the SimuMax project's measurements.

    git clone https://github.com/MooreThreads/SimuMax
    python benchmarks/profile_b200.py SimuMax/configs/system/b200_bf16_ceperm.json

It writes geartrain/perf/compute/profiles/b200.json.

    products, attention    their measured shares of the peak, as times in the profile's table
    at other shapes        the median of these shares
    other kernels          bytes / memory rate + LATENCY, which that file counts for each

Source: SimuMax (Moore Threads), release 1.2, May 2026: bf16 on one B200, matmuls of Transformer Engine. Figures alone
were taken over.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import median
from typing import Any, get_args

from geartrain.perf.cluster import load_device
from geartrain.perf.compute.device_profile import BUILTIN_PROFILES_DIR, DeviceProfile, HostOverheads
from geartrain.perf.compute.kernel_class import COMPUTE_BOUND, KernelClass
from geartrain.perf.compute.kernel_time_curves import KernelTimeCurve, MatmulTimeFit
from geartrain.perf.compute.timing_table import OpSignature, TimingEntry, TimingTable

SIZES = (1.0, *(float(1 << power) for power in range(16, 35)))
THEIRS = "SimuMax (release 1.2, configs/system)"
_PLACES = {"TN": "aten.linear.default", "NN": "aten.mm.default", "NT": "aten.mm.default"}
"""How their matrices lie in memory -> the operation: forward, and the two products of backward."""


def main(path: str) -> None:
    system = json.loads(Path(path).read_text(encoding="utf-8"))["accelerator"]
    entries = dict([*_matmuls(system["op"]["matmul"]), *_attention(system["op"])])
    memory = system["bandwidth"]["default"]
    rate, latency = memory["gbps"] * 1e9 * memory["efficient_factor"], memory["latency_us"] * 1e-6
    curve = KernelTimeCurve(tuple((size, latency + size / rate) for size in SIZES))
    made = DeviceProfile(
        name="b200",
        host="SimuMax",
        date="2026-05",
        num_threads=1,
        source=f"products and attention in bf16, measured by {THEIRS}",
        device=load_device("b200-sxm"),
        curves={kind: curve for kind in get_args(KernelClass) if kind not in COMPUTE_BOUND},
        fits={"product/bf16": _fit(entries, "mm", "linear"), "attention/bf16": _fit(entries, "attention")},
        overheads=HostOverheads(between=0.0, before={}, after={}, inside={}, launch=0.0),
        table=TimingTable(
            host="B200", date="2026-05", num_threads=1, description=f"measured by {THEIRS}", entries=entries
        ),
        errors={},
        origins={
            "device": "given: data sheet",
            "curves": f"given: share of the memory's rate and seconds of each kernel, by {THEIRS}",
            "fits": f"measured: median of the shares of the peak, by {THEIRS}",
            "overheads": "default: none beside what each kernel takes",
        },
    )
    file = BUILTIN_PROFILES_DIR / "b200.json"
    file.write_text(_with_short_rows(made.to_json()), encoding="utf-8")
    print(file)


def _matmuls(op: Mapping[str, Any]) -> Iterator[tuple[OpSignature, TimingEntry]]:
    peak = op["tflops"] * 1e12
    for text, share in op["accurate_efficient_factor"].items():
        given = dict(part.split("=") for part in text.split(", "))
        m, k, n = (int(given[name]) for name in "mkn")
        second = (n, k) if given["layout"] == "TN" else (k, n)
        types = ("bfloat16", "bfloat16", "float32" if given["out_dtype"] == "fp32" else "bfloat16")
        flop = 2.0 * m * k * n
        size = 4 if given["out_dtype"] == "fp32" else 2
        yield (
            (_PLACES[given["layout"]], ((m, k), second, (m, n)), types),
            TimingEntry(flop / (peak * share), flop, 2.0 * (m * k + k * n) + size * m * n),
        )


def _attention(ops: Mapping[str, Any]) -> Iterator[tuple[OpSignature, TimingEntry]]:
    name = "aten._scaled_dot_product_flash_attention"
    for way, suffix, times in (("sdp_fwd", ".default", 1.0), ("sdp_bwd", "_backward.default", 2.5)):
        for text, share in ops[way]["accurate_efficient_factor"].items():
            samples, tokens, heads, groups, width, values = map(int, re.findall(r"=(\d+)", text))
            if width != values or not text.endswith("contiguous=False"):
                continue
            query, key = (samples, heads, tokens, width), (samples, groups, tokens, width)
            shapes = (query, key, key, query) if way == "sdp_fwd" else (query, query, key, key, query, key, key)
            flop = times * 4.0 * samples * heads * tokens**2 * width
            moved = 2.0 * samples * tokens * width * sum(shape[1] for shape in shapes)
            seconds = flop / (ops[way]["tflops"] * 1e12 * share)
            yield (name + suffix, shapes, ("bfloat16",) * len(shapes)), TimingEntry(seconds, flop, moved)


def _fit(entries: Mapping[OpSignature, TimingEntry], *names: str) -> MatmulTimeFit:
    rates = [entry.flop / entry.seconds for (op, _, _), entry in entries.items() if any(one in op for one in names)]
    return MatmulTimeFit(median(rates), (0.0, 0.0, 0.0), 0.0)


def _with_short_rows(text: str) -> str:
    """Reformat the profile with one table entry per line."""
    data = json.loads(text)
    rows = data["table"].pop("entries")
    head = json.dumps(data, indent=1)
    lines = ",\n".join("   " + json.dumps(row) for row in rows)
    end = head.rindex("\n }\n}")
    return f'{head[:end]},\n  "entries": [\n{lines}\n  ]{head[end:]}\n'


if __name__ == "__main__":
    main(*sys.argv[1:])
