"""Does priority scheduling beat the best bucketed all-reduce? Simulated steps, each at its best predicted size."""

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import format_ms

SIZES = ("4MB", "16MB", "64MB")
CANDIDATES = {
    "`ddp`": [f"ddp:bucket_size={size}" for size in SIZES],
    "`dear`": [f"dear:bucket_size={size}" for size in SIZES],
    "`bytescheduler`": [f"bytescheduler:partition_size={size}" for size in SIZES],
    "with default options": ["bytescheduler"],
}
SETUPS = {
    "VGG-16, 25 Gbit/s": ("vgg16", "ethernet-25g"),
    "VGG-16, 10 Gbit/s": ("vgg16", "ethernet-10g"),
    "ResNet-50, 10 Gbit/s": ("resnet50", "ethernet-10g"),
}


def step_times(quick: bool) -> Outputs:
    yield Header("model, network", *CANDIDATES, "largest error of `predict`")
    for label, (workload, cluster) in ({"AlexNet": ("alexnet", "ethernet-25g")} if quick else SETUPS).items():
        times = []
        errors = []
        for strategies in CANDIDATES.values():
            setup = {"workload": workload, "cluster": cluster, "workers": 2 if quick else 4, "batch": 128}
            best = min((gt.Run(strategy=text, **setup) for text in strategies), key=lambda run: run.predict().step_time)
            times.append(best.predict(simulate=True).step_time)
            errors.append(best.predict().step_time / times[-1] - 1)
        yield label, *map(format_ms, times), f"{max(errors, key=abs):+.0%}"
