"""Describes how accurately a run's network and devices were emulated."""

from __future__ import annotations

from typing import Any

from geartrain.common.units import format_time

MAX_HOST_STEAL_FRACTION = 0.02
"""Fraction of a virtual machine's CPU time lost to the hypervisor above which emulated links are noticeably slow."""

MAX_HOST_CPU_UTILIZATION = 0.8
"""Host CPU utilization above which OS scheduling distorts emulated timings."""


def describe_emulation_accuracy(emulation: dict[str, Any]) -> list[str]:
    """Return lines that describe how accurately the network and devices were emulated."""
    if not emulation:
        return []
    delay = emulation["delay"]
    busy = emulation["host_busy"]
    pings = [
        f"{ping['from']} to {ping['to']} {format_time(ping['requested'])} requested, "
        f"{format_time(ping['median'])} measured"
        for ping in delay["pings"]
    ]
    lines = []
    if pings:
        method = f"delay added by {delay['method']}"
        if delay["method"] == "none":
            method = "delay: none added; the host's own latency is about as large"
        lines.append("; ".join([method, *pings]))
    if delay["relay"] and delay["relay"]["frames"]:
        relay = delay["relay"]
        lateness = f"{format_time(relay['mean_lag'])} late on average, {format_time(relay['max_lag'])} at most"
        lines.append(
            f"relay: {relay['frames']} frames, {lateness}, {relay['lost']} lost, {relay['busy']:.0%} of a core"
        )
    lines.append(f"host: {busy:.0%} of all cores in use")
    if busy > MAX_HOST_CPU_UTILIZATION:
        lines[-1] += "; the times may reflect the host, not the network"
    if emulation["host_steal"] > MAX_HOST_STEAL_FRACTION:
        lines.append(
            f"hypervisor: this virtual machine waited for its cores {emulation['host_steal']:.0%} of the time, "
            "so links were probably slower than configured; the guide to emulation has a remedy"
        )
    if "compute" in emulation:
        devices = emulation["compute"]
        lines.append(
            f"devices ({devices['model']}): {format_time(devices['estimated'])} estimated over all ranks, "
            f"{format_time(devices['slept'])} slept; sleeping was {format_time(devices['overslept'])} late, "
            f"computing {format_time(devices['compute_lag'])}"
        )
    return lines
