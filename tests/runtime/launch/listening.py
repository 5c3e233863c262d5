"""Lists the addresses that a run's processes listen on."""

import contextlib
import ipaddress
import os
import sys
from pathlib import Path

LISTENS = {"tcp": "0A", "tcp6": "0A", "udp": "07", "udp6": "07"}  # states in the kernel's tables
INHERITED_VAR = "GEARTRAIN_TESTS_INHERITED_SOCKETS"
"""Environment variable that lists sockets which were open before the run, and are ignored."""


def listening(root):
    """Return the addresses of all listening sockets of process `root` and its descendants."""
    return {where for pid in process_tree(root) for where in process_listen_addresses(pid)}


def process_listen_addresses(pid):
    owned = set(fd_targets(pid)) - set(os.environ.get(INHERITED_VAR, "").split())
    for table, state in LISTENS.items():
        path = Path(f"/proc/{pid}/net", table)  # of the network that the process lives in
        for line in path.read_text().splitlines()[1:] if owned else ():
            fields = line.split()
            if fields[3] == state and f"socket:[{fields[9]}]" in owned:
                yield str(address(fields[1].partition(":")[0]))


def address(written):
    """Parse a `/proc/net` address, which consists of 32-bit words in host byte order."""
    words = bytes.fromhex(written)
    if sys.byteorder == "little":
        words = b"".join(words[k : k + 4][::-1] for k in range(0, len(words), 4))
    return ipaddress.ip_address(words)


def process_tree(root):
    parents = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            parents[int(stat.parent.name)] = int(stat.read_text().rpartition(")")[2].split()[1])
        except OSError:
            continue  # it has ended meanwhile
    found = {root}
    while more := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= more
    return found


def fd_targets(pid):
    found = []
    with contextlib.suppress(OSError):  # the process has ended
        for path in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):  # it has closed this file meanwhile, as watched ranks do all the time
                found.append(os.readlink(path))
    return found
