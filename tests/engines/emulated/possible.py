"""Whether emulated networks can be built here, and what of them is left."""

import functools
import os
import re
import secrets
import subprocess
import sys
from pathlib import Path

from geartrain.engines.launch.cleanup import MARK
from geartrain.perf.cluster import Cluster, Device, NodeGroup, Overrides

TESTS = "GEARTRAIN_TESTS"
os.environ.setdefault(TESTS, secrets.token_hex(8))  # all that these tests start inherits it

_TRY = "from geartrain.engines.emulated.namespaces import enter_own_network, new_network; enter_own_network(); new_network()"


@functools.cache
def why_not() -> str | None:
    """None if they can."""
    done = subprocess.run([sys.executable, "-c", _TRY], capture_output=True, text=True, timeout=60)
    return None if done.returncode == 0 else f"no network namespaces here: {done.stderr.strip().splitlines()[-1]}"


def cluster(topology, count=8, devices=1, overrides=None, flops=1e12) -> Cluster:
    device = Device(name="device", flops={"fp32": flops}, memory=1 << 30, memory_bandwidth=1e11, source="chosen")
    nodes = (NodeGroup(count=count, devices_per_node=devices, device=device),)
    return Cluster(name="test", source="chosen", nodes=nodes, topology=topology, overrides=overrides or Overrides())


_DEVICE = re.compile(r"[0-9a-f]{5,}-(br\d+|\d+[ab])")


def stand() -> set[str]:
    """What emulated runs of these tests have on this host now; runs of others, which come and go, do not count.

    Processes that bear a run's mark or live in another network than the host's, and devices that got out of theirs.
    """
    found = {f"device {name}" for name in os.listdir("/sys/class/net") if _DEVICE.fullmatch(name)}
    host = os.readlink("/proc/self/ns/net")
    for process in Path("/proc").glob("[0-9]*"):
        try:
            environ = (process / "environ").read_bytes().split(b"\0")
            if f"{TESTS}={os.environ[TESTS]}".encode() not in environ:
                continue
            emulated = any(one.startswith(f"{MARK}=".encode()) for one in environ)
            if emulated or os.readlink(process / "ns" / "net") != host:
                found.add(f"process {process.name}")
        except OSError:
            continue  # it has ended
    return found
