"""Prints its run ID and supervisor PID, then runs an emulation until it is killed."""

import json
import sys
from functools import partial
from pathlib import Path
from pickle import dumps

from geartrain.simulator.emulated.supervisor_client import NetworkSupervisorClient
from geartrain.simulator.emulated.supervisor_messages import ChildProcessSpec
from tests.runtime.launch.test_cleanup import PLAN
from tests.simulator.emulated import programs


def main(folder: Path, orphan: bool) -> None:
    supervisor = NetworkSupervisorClient()
    network = supervisor.get_network(PLAN)
    print(json.dumps({"run": supervisor.run_id, "supervisor": supervisor._process.pid}), flush=True)
    children = [ChildProcessSpec(1, {}, dumps(partial(programs.sleep, 60.0, str(folder / "ready"))))]
    if orphan:
        children.append(ChildProcessSpec(0, {}, dumps(partial(programs.spawn_orphan, str(folder / "pid")))))
    supervisor.run_children(network, children, 5.0)


if __name__ == "__main__":
    main(Path(sys.argv[1]), "orphan" in sys.argv)
