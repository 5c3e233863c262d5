"""Checks whether this host supports emulation, and finds resources that tests have leaked."""

import functools
import os
import re
import secrets
import subprocess
import sys
from pathlib import Path

from geartrain.runtime.launch.cleanup import RUN_ID_ENV
from geartrain.simulator.cluster import Cluster, Device, NodeGroup, Overrides

TEST_MARKER_VAR = "GEARTRAIN_TESTS"
os.environ.setdefault(TEST_MARKER_VAR, secrets.token_hex(8))  # inherited by every process that these tests start

CAN_ADD_DELAYS = os.access("/dev/net/tun", os.R_OK | os.W_OK) or Path("/sys/module/sch_netem").exists()
"""Whether this user can emulate latency, which needs tap devices or netem."""

_PROBE_SCRIPT = (
    "from geartrain.simulator.emulated.namespaces import unshare_netns, create_netns; unshare_netns(); create_netns()"
)


@functools.cache
def emulation_skip_reason() -> str | None:
    """Return why network namespaces are unavailable, or None if they work."""
    done = subprocess.run([sys.executable, "-c", _PROBE_SCRIPT], capture_output=True, text=True, timeout=60)
    return None if done.returncode == 0 else f"no network namespaces here: {done.stderr.strip().splitlines()[-1]}"


def cluster(topology, count=8, devices=1, overrides=None, flops=1e12) -> Cluster:
    device = Device(name="device", flops={"fp32": flops}, memory=1 << 30, memory_bandwidth=1e11, source="chosen")
    nodes = (NodeGroup(count=count, devices_per_node=devices, device=device),)
    return Cluster(name="test", source="chosen", nodes=nodes, topology=topology, overrides=overrides or Overrides())


_DEVICE = re.compile(r"[0-9a-f]{5,}-(br\d+|\d+[ab])")


def live_resources() -> set[str]:
    """Return the processes and devices of these tests' emulated runs, ignoring unrelated runs.

    This covers processes that carry a run ID or are in another network namespace, and devices that leaked into the
    host's.
    """
    found = {f"device {name}" for name in os.listdir("/sys/class/net") if _DEVICE.fullmatch(name)}
    host = os.readlink("/proc/self/ns/net")
    for process in Path("/proc").glob("[0-9]*"):
        try:
            environ = (process / "environ").read_bytes().split(b"\0")
            if f"{TEST_MARKER_VAR}={os.environ[TEST_MARKER_VAR]}".encode() not in environ:
                continue
            emulated = any(one.startswith(f"{RUN_ID_ENV}=".encode()) for one in environ)
            if emulated or os.readlink(process / "ns" / "net") != host:
                found.add(f"process {process.name}")
        except OSError:
            continue  # it has ended
    return found
