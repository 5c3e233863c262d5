"""Compare geartrain's collectives with gloo's by message size, between processes on one host.

    python benchmarks/collectives.py [--ranks 2,4] [--sizes 4kB,64kB,1MB,16MB] [--repeats 7]

Prints a table per collective and rank count: the median time of the slowest rank in milliseconds, with a barrier before
each repeat. On a busy or oversubscribed host, small sizes measure the OS scheduler, so the load is printed too.
"""

from __future__ import annotations

import argparse
import os
from dataclasses import dataclass

from geartrain.common.units import format_size, parse_size
from geartrain.distributed.collectives.autotune import AlgorithmTimings, benchmark_collectives
from geartrain.engines.real.engine import RealEngine
from geartrain.perf.cluster import load_cluster
from geartrain.training.core.context import Context

KINDS = ("all_reduce", "reduce_scatter", "all_gather", "broadcast", "reduce")


@dataclass(frozen=True)
class CollectiveTimer:
    """Per-rank program that times every algorithm of every collective."""

    sizes: tuple[int, ...]
    repeats: int

    def __call__(self, ctx: Context) -> AlgorithmTimings:
        return benchmark_collectives(ctx, KINDS, self.sizes, repeats=self.repeats)


def show(choice: AlgorithmTimings, ranks: int) -> None:
    for kind, sizes in choice.seconds.items():
        names = list(next(iter(sizes.values())))
        print(f"\n### {kind}, {ranks} ranks (ms)\n")
        print("| size | " + " | ".join("gloo" if name == "native" else name for name in names) + " | fastest |")
        print("|---:|" + "---:|" * len(names) + "---|")
        for nbytes, seconds in sizes.items():
            times = " | ".join(f"{seconds[name] * 1e3:.2f}" for name in names)
            fastest = choice.fastest(kind, nbytes)
            print(f"| {format_size(nbytes)} | {times} | {'gloo' if fastest == 'native' else fastest} |")
    if "reduce_scatter" in choice.seconds:
        ratios = [
            f"{format_size(nbytes)} {seconds['native'] / choice.seconds['all_reduce'][nbytes]['native']:.2f}"
            for nbytes, seconds in choice.seconds["reduce_scatter"].items()
        ]
        print(f"\ngloo's reduce-scatter as a multiple of its all-reduce of the same bytes: {', '.join(ratios)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", default="2,4")
    parser.add_argument("--sizes", default="4 kB,64 kB,1 MB,16 MB")
    parser.add_argument("--repeats", type=int, default=7)
    options = parser.parse_args()
    sizes = tuple(int(parse_size(text)) for text in options.sizes.split(","))
    for ranks in map(int, options.ranks.split(",")):
        before = os.getloadavg()[0]
        record = RealEngine().run(CollectiveTimer(sizes, options.repeats), load_cluster("ethernet-1g"), workers=ranks)
        show(record.results[0], ranks)
        print(
            f"\n{os.cpu_count()} cores; load before {before:.1f}, after {os.getloadavg()[0]:.1f}; {record.wall:.0f} s"
        )


if __name__ == "__main__":
    main()
