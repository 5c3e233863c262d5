"""Machines that are network namespaces, joined by a switch; each runs a command. A test starts this as a process.

    python -m tests.engines.emulated.wired '[{"command": ["hostname"]}, {"command": ["hostname"], "rate": 1e6}]'

prints the exit codes and outputs of the commands as JSON. Machine i has address 10.77.0.(i+1) on eth0, which all share,
and 10.90.i.1 on eth1, which leads nowhere. Everything is gone when this process ends.

command    words
environ    variables besides those of this process
rate       bytes per second that leave it
closed     ports between which nothing leaves it, as behind a firewall: [first, last]
"""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress

from pyroute2 import IPRoute

from geartrain.engines.emulated.namespaces import enter_own_network, inside, new_network, quiet_network, take_name
from geartrain.engines.launch.loopback import INTERFACES

PATIENCE = 250  # seconds for all commands; many times what they take
TCP, BLACKHOLE = 6, 6


def build(number, machine):
    """A network with its two interfaces; as a descriptor."""
    network = new_network()
    with IPRoute() as switch:
        bridge = switch.link_lookup(ifname="switch")[0]
        switch.link("add", ifname=f"port{number}", kind="veth", peer={"ifname": "eth0", "net_ns_fd": network})
        switch.link("set", index=switch.link_lookup(ifname=f"port{number}")[0], state="up", master=bridge)
    with inside(network) as route:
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
    """The command, inside."""
    with inside(network):
        child = os.fork()
        if child:
            return child
        take_name(f"node-{number}", names)
        for variable in INTERFACES:  # of runs on one host, which the test's process may have made
            os.environ.pop(variable, None)
        os.environ.update(machine.get("environ", {}))
        for stream in (1, 2):
            os.dup2(os.open(f"{sys.argv[2]}/{number}.{stream}", os.O_WRONLY | os.O_CREAT), stream)
        os.execvp(machine["command"][0], machine["command"])


def main():
    machines = json.loads(sys.argv[1])
    enter_own_network()
    quiet_network()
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
    command = [sys.executable, "-m", "tests.engines.emulated.wired", json.dumps(machines), str(folder)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, start_new_session=True, **pipes) as driver:
        try:
            codes, told = driver.communicate(timeout=PATIENCE)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(driver.pid, signal.SIGKILL)
    assert driver.returncode == 0, told
    texts = [[(folder / f"{n}.{stream}").read_text() for stream in (1, 2)] for n in range(len(machines))]
    return [(code, *text) for code, text in zip(json.loads(codes), texts, strict=True)]


if __name__ == "__main__":
    main()
