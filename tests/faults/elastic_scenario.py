"""Runs `geartrain train` on hosts in network namespaces, and lets hosts leave and join it.

    unshare ... python -m tests.faults.elastic_scenario MOUNTS FOLDER STRATEGY STEPS EVENT...

An event is "ACTION HOST", where the host is a number, "leader", or "same" for the last damaged one. After each, the
program waits until all healthy hosts train. It writes `exit-codes.json` and `events.json` to FOLDER.
"""

import json
import signal
import sys
import time
from pathlib import Path

from benchmarks.faults.hosts import create_hosts, preload_modules, reap, send_signal
from geartrain.engines.launch.multinode.host_directory import HostDirectory

TASK = f"{Path(__file__).with_name('paced_task.py')}:task"
NUM_LAUNCHED = 3
TIMEOUT = 15.0
PATIENCE_SECONDS = 90.0
NUM_STEPS_AFTER_EVENT = 7  # more than a period


def read_steps(folder):
    path = folder / "steps.jsonl"
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []


class Scenario:
    def __init__(self, hosts, folder, strategy, steps):
        self.hosts = hosts
        self.folder = folder
        self.args = ["train", "--task", TASK, "--strategy", strategy, "--batch", "12", "--steps", steps]
        self.args += ["--out", str(folder / "run"), "--timeout", f"{TIMEOUT} s"]
        self.healthy = set()
        self.damaged = None

    def start(self, number, **environ):
        environ["PACED_TASK_FOLDER"] = str(self.folder)
        if number < NUM_LAUNCHED:
            environ.update(RANK=str(number), WORLD_SIZE=str(NUM_LAUNCHED), MASTER_ADDR=self.hosts[0].name)
        host = self.hosts[number]
        host.start(self.args, environ, self.folder / host.name)

    def find_host(self, name):
        if name == "same":
            return self.damaged
        if name != "leader":
            return int(name)
        directory = HostDirectory(self.folder / "run")
        leader = directory.read_statuses()[directory.read_leader().host_id]
        return [host.name for host in self.hosts].index(leader.info.name)

    def apply(self, action, number):
        host = self.hosts[number]
        if action == "start":
            self.start(number)
        elif action == "start-broken":
            self.start(number, PACED_TASK_FAILS="1")
            self.wait_for(lambda: host.exit_code is not None)
        elif action in ("cut", "heal"):
            host.set_link("down" if action == "cut" else "up")
        elif action == "reserve":  # a position in a coordination log, which is then never written
            (self.folder / f"reserve-{host.name}").touch()
        elif action == "kill-worker":
            send_signal(host.workers(), signal.SIGKILL)
        else:
            signals = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP, "thaw": signal.SIGCONT}
            send_signal(host.processes(), signals[action])
        if action in ("start", "heal", "thaw", "reserve"):
            self.healthy.add(host.name)
        else:
            self.healthy.discard(host.name)
            self.damaged = number

    def wait_for(self, condition):
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError
            time.sleep(0.2)
            reap(self.hosts)

    def wait_for_training(self):
        num_before = len(read_steps(self.folder))

        def all_train():
            assert all(host.exit_code is None for host in self.hosts if host.name in self.healthy)
            hosts = [entry["host"] for entry in read_steps(self.folder)[num_before:]]
            return all(hosts.count(name) >= NUM_STEPS_AFTER_EVENT for name in self.healthy)

        self.wait_for(all_train)

    def run(self, events):
        for number in range(NUM_LAUNCHED):
            self.apply("start", number)
        self.wait_for_training()
        log = []
        for event in events:
            action, name = event.split()
            number = self.find_host(name)
            log.append({"action": action, "host": self.hosts[number].name, "time": time.monotonic()})
            (self.folder / "events.json").write_text(json.dumps(log))
            self.apply(action, number)
            self.wait_for_training()

        (self.folder / "hurry").touch()
        self.wait_for(lambda: all(host.exit_code is not None for host in self.hosts if host.name in self.healthy))
        saved = self.read_outputs()
        for host in self.hosts:  # what was frozen or cut off wakes up only now
            host.set_link("up")
            send_signal(host.processes(), signal.SIGCONT)
        self.wait_for(lambda: not any(host.processes() for host in self.hosts))
        reap(self.hosts)
        assert self.read_outputs() == saved, "a host changed the results after the run had ended"
        (self.folder / "exit-codes.json").write_text(json.dumps([host.exit_code for host in self.hosts]))

    def read_outputs(self):
        return {path: path.read_bytes() for path in (self.folder / "run").rglob("[!.]*") if path.is_file()}


if __name__ == "__main__":
    preload_modules()
    mounts, folder, strategy, steps, *events = sys.argv[1:]
    hosts = create_hosts(NUM_LAUNCHED + 1, Path(mounts))
    Scenario(hosts, Path(folder), strategy, steps).run(events)
