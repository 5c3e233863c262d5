"""Runs one command on each of several network namespaces joined by a switch.

    python -m tests.simulator.emulated.namespace_hosts '[{"command": ["hostname"], "rate": 1e6}]'

Tests start this as a subprocess. It prints the commands' exit codes as JSON. Machine i has the address 10.77.0.(i+1) on
the shared eth0, and 10.90.i.1 on the unconnected eth1. Everything is removed when this process exits.

    command    argument list
    environ    additional environment variables
    rate       outgoing bandwidth in bytes per second
    closed     [first, last] range of ports that are blocked, as by a firewall
"""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress

from pyroute2 import IPRoute

from geartrain.runtime.launch.loopback import LOOPBACK_ENV
from geartrain.simulator.emulated.namespaces import (
    configure_current_netns,
    create_netns,
    in_netns,
    set_hostname,
    unshare_netns,
)

TIMEOUT = 250  # seconds for all commands; many times what they take
TCP, BLACKHOLE = 6, 6


def build(number, machine):
    """Create a namespace with two interfaces and return its descriptor."""
    network = create_netns()
    with IPRoute() as switch:
        bridge = switch.link_lookup(ifname="switch")[0]
        switch.link("add", ifname=f"port{number}", kind="veth", peer={"ifname": "eth0", "net_ns_fd": network})
        switch.link("set", index=switch.link_lookup(ifname=f"port{number}")[0], state="up", master=bridge)
    with in_netns(network) as route:
        route.link("add", ifname="eth1", kind="veth", peer={"ifname": "nowhere"})
        for name, address in (("eth0", f"10.77.0.{number + 1}"), ("eth1", f"10.90.{number}.1")):
            index = route.link_lookup(ifname=name)[0]
            route.addr("add", index=index, address=address, prefixlen=24)
            route.link("set", index=index, state="up")
        if "rate" in machine:
            index = route.link_lookup(ifname="eth0")[0]
            route.tc("add", "tbf", index, handle=0x10000, rate=int(machine["rate"]), burst=70_000, limit=1 << 20)
        if "closed" in machine:
            ports = "{}:{}".format(*machine["closed"])
            route.rule("add", priority=100, action=BLACKHOLE, ip_proto=TCP, sport_range=ports, dport_range=ports)
    return network


def start(number, machine, network, names):
    """Start a machine's command in its namespace."""
    with in_netns(network):
        child = os.fork()
        if child:
            return child
        set_hostname(f"node-{number}", names)
        for variable in LOOPBACK_ENV:  # of runs on one host, which the test's process may have made
            os.environ.pop(variable, None)
        os.environ.update(machine.get("environ", {}))
        for stream in (1, 2):
            os.dup2(os.open(f"{sys.argv[2]}/{number}.{stream}", os.O_WRONLY | os.O_CREAT), stream)
        os.execvp(machine["command"][0], machine["command"])


def main():
    machines = json.loads(sys.argv[1])
    unshare_netns()
    configure_current_netns()
    with IPRoute() as switch:
        switch.link("add", ifname="switch", kind="bridge", br_stp_state=0)
        switch.link("set", index=switch.link_lookup(ifname="switch")[0], state="up")
    networks = [build(number, machine) for number, machine in enumerate(machines)]
    names = {f"node-{number}": f"10.77.0.{number + 1}" for number in range(len(machines))}
    children = [start(number, machine, networks[number], names) for number, machine in enumerate(machines)]
    codes = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
    json.dump(codes, sys.stdout)


def run(machines, folder):
    """[(exit code, standard output, standard error)] of the commands."""
    command = [sys.executable, "-m", "tests.simulator.emulated.namespace_hosts", json.dumps(machines), str(folder)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, start_new_session=True, **pipes) as driver:
        try:
            codes, stderr_text = driver.communicate(timeout=TIMEOUT)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(driver.pid, signal.SIGKILL)
    assert driver.returncode == 0, stderr_text
    texts = [[(folder / f"{n}.{stream}").read_text() for stream in (1, 2)] for n in range(len(machines))]
    return [(code, *text) for code, text in zip(json.loads(codes), texts, strict=True)]


if __name__ == "__main__":
    main()
