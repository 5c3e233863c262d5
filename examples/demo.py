"""Train on this machine, then compare strategies on two simulated networks.

Handwritten digits are trained on 4 processes. The same training then runs under a virtual clock with 8 workers, each as
fast as one core of this machine, with five ways to exchange gradients. `make demo` runs it in about a minute.
"""

from __future__ import annotations

from pathlib import Path

import geartrain as gt
from geartrain.analysis.report.html_report import write_report

STRATEGIES = [
    gt.ParameterServer(),
    gt.ParameterServer(servers=4),
    gt.PeerToPeer(kind="sharded"),
    gt.PeerToPeer(kind="broadcast"),
    gt.Synchronous(exchange="ring"),
]
OUT = Path("runs/demo")


def main() -> int:
    """Run both parts; 1 when a run failed, 130 after Ctrl-C."""
    print("\n1. For real: 4 processes on this machine, trained until they read digits.")
    real = gt.compare(
        task="digits",
        strategies=STRATEGIES[-1],
        workers=4,
        batch=128,
        engine="real",
        steps=100,
        out=OUT / "real",
        overwrite=True,
    )
    print(real)
    if real.interrupted:
        return 130
    print("\n2. Simulated: 8 workers on two networks. Which method is fastest?")
    simulated = gt.compare(
        task="digits",
        strategies=STRATEGIES,
        workers=8,
        batch=128,
        cluster=["ethernet-1g", "ethernet-10g"],
        compute="measured",
        steps=3,
        out=OUT / "simulated",
        overwrite=True,
    )
    print(simulated)
    print(f"\nReport with pictures and timelines: {write_report(OUT)}")
    return 130 if simulated.interrupted else 1 if real.failed or simulated.failed else 0


if __name__ == "__main__":
    raise SystemExit(main())
