"""Runs an emulation as an unprivileged user and prints the results."""

import json
import sys
from functools import partial
from pathlib import Path
from pickle import dumps

from geartrain.simulator.cluster import LinkSpec, Placement, Star
from geartrain.simulator.emulated.network_plan import make_network_plan
from geartrain.simulator.emulated.supervisor_client import NetworkSupervisorClient
from geartrain.simulator.emulated.supervisor_messages import ChildProcessSpec
from tests.simulator.emulated import programs
from tests.simulator.emulated.support import cluster
from tests.simulator.emulated.test_network import measure_stream


def main(folder: Path) -> None:
    supervisor = NetworkSupervisorClient()
    plan = make_network_plan(Placement(cluster(Star(link=LinkSpec(bandwidth="20 Mbit/s", latency="2 ms"))), 2))
    network = supervisor.get_network(plan)
    rate, _ = measure_stream(supervisor, network, 0, 1, 2_000_000, folder, 2.5e6)
    who = folder / "who.json"
    supervisor.run_children(network, [ChildProcessSpec(1, {}, dumps(partial(programs.whoami, str(who))))], 5.0)
    supervisor.close()
    report = {"privilege": supervisor.privilege, "rate": rate, "delay_method": network.info.delay_method}
    print(json.dumps(report | json.loads(who.read_text())))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
