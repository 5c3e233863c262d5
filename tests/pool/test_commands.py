"""`invite`, `join`, `run` and `status`, as separate processes with a real server."""

import json
import os
import signal
from contextlib import suppress

import psutil
import pytest

from benchmarks.common.wan import Wan
from tests.network.test_client import wait_until
from tests.pool.machines import Machines

# It needs no PyTorch. On the main node, it waits for the file "stop".
SCRIPT = """
import json, os, pathlib, random, subprocess, sys, time
draws = f"draws {random.random()} {hash('cat')};"
is_main = "GEARTRAIN_MAIN" in os.environ
if not is_main:
    assert not os.path.exists("cache")
    pathlib.Path("cache").touch()
    import helper_package
    child = subprocess.Popen(["sleep", "600"], start_new_session=True)
    seen = {"pids": [os.getpid(), child.pid], "arguments": sys.argv[1:], "environment": dict(os.environ)}
    seen["draws"] = draws
    pathlib.Path(os.environ["SEEN"] + ".new").write_text(json.dumps(seen))
    os.rename(os.environ["SEEN"] + ".new", os.environ["SEEN"])
    time.sleep(600)
print("input:", input(), "resume:", os.environ.get("GEARTRAIN_RESUME"), draws, flush=True)
while not os.path.exists("stop"):
    time.sleep(0.02)
os.remove("stop")
sys.exit(7)
"""

PLAIN_LOOP = """
import os, sys, time
import torch
import geartrain as gt

torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=float(sys.argv[1]))
inputs = torch.tensor([[float(word) for word in line.split()] for line in open("data.txt")])
job = gt.attach(model, optimizer)
loader = job.shard(torch.utils.data.DataLoader(inputs, batch_size=12))
for epoch in job.epochs(10_000):
    for batch in loader:
        optimizer.zero_grad()
        (model(batch)[:, 0] - batch.sum(1)).square().mean().backward()
        time.sleep(0.01 * len(batch))
        optimizer.step()
        print(f"step {job.step};", flush=True)
    if os.path.exists("stop"):
        break
job.finish()
"""


def have_ended(pids):
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            if psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
                return False
    return True


def states(machines, name):
    return {node["name"]: node["state"] for node in json.loads(machines.run(name, "status", "--json").output)["nodes"]}


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(400)
def test_machine_runs_each_job_reports_failures_and_leaves_no_process(tmp_path):
    (tmp_path / "input").write_text("typed\n")
    (tmp_path / "packages").mkdir()
    seen_path = tmp_path / "seen.json"
    with Machines(tmp_path) as machines, (tmp_path / "input").open() as stdin:
        project = machines.folder("desktop")
        (project / "script.py").write_text(SCRIPT)
        sent, kept = ("hf_" + letter * 34 for letter in "ab")
        arguments = ["--resume", "", "--help", "--hub_token", sent]
        variables = {"stdin": stdin, "SENT": sent, "PRIVATE": "yes"}
        run = machines.start("desktop", "run", "--env", "SENT", "script.py", *arguments, kept, **variables)
        run.wait_for("input: typed resume: None")  # alone, before there is a pool

        invite = machines.run("desktop", "invite", "laptop", "--address", "127.0.0.1").invite
        machines.run("desktop", "invite", "spare")
        python_path = os.pathsep.join([str(tmp_path / "packages"), os.environ.get("PYTHONPATH", "")])
        join = machines.start("laptop", "join", invite, SEEN=str(seen_path), PYTHONPATH=python_path)
        run.wait_for("No module named 'helper_package'")
        (tmp_path / "packages" / "helper_package.py").touch()
        wait_until(seen_path.exists)
        seen = json.loads(seen_path.read_text())
        assert seen["arguments"] == [*arguments, "[redacted]"]
        assert seen["draws"] in run.output
        assert len(run.log_path.read_text().splitlines()) == 4  # the server, the start, the script and the failure
        stored = [path.read_text() for path in (tmp_path / "laptop-pool").rglob("*") if path.is_file()]
        assert not any(secret in text for secret in (sent, kept) for text in (*stored, join.output, run.output))
        assert [seen["environment"].get(name) for name in ("SENT", "PRIVATE")] == [sent, None]
        assert "busy" in machines.run("desktop", "run", "--min-nodes", "2", "script.py", code=2).output
        machines.folder("other").joinpath("ended.sh").write_text('test -e "$GEARTRAIN_END_FILE"')
        alone = machines.run("other", "run", "sh", "ended.sh", GEARTRAIN_POOL=str(tmp_path / "desktop-pool"))
        assert "running alone, because" in alone.output and "busy" in alone.output
        (project / "stop").touch()
        run.wait(7)
        wait_until(lambda: have_ended(seen["pids"]))
        assert states(machines, "desktop") == {"laptop": "idle", "spare": "offline"}
        assert "--launch" in machines.run("laptop", "run", "true", code=2).output

        seen_path.unlink()
        stdin.seek(0)
        run = machines.start("desktop", "run", "--resume", **variables).wait_for(f"resume: 1 {seen['draws']}")
        wait_until(seen_path.exists)
        assert join.output.count("Receiving") == 1
        join.process.send_signal(signal.SIGKILL)
        wait_until(lambda: have_ended(json.loads(seen_path.read_text())["pids"]))
        run.process.send_signal(signal.SIGINT)
        assert run.wait(130).output.count("KeyboardInterrupt") == 1

        join = machines.start("laptop", "join").wait_for("Connected")
        machines.run("desktop", "serve", "--stop")
        join.wait_for("Not connected")
        machines.run("desktop", "run", "true")
        join.wait_for("Connected", 2)
        machines.run("desktop", "invite", "--revoke", "laptop")
        join.wait(2)
        assert {path.name for path in tmp_path.glob("laptop-pool/machines/*/*")} <= {"invite", "lock", "job.lock"}


@pytest.mark.emu
@pytest.mark.extended
@pytest.mark.timeout(600)
def test_machines_behind_nat_help_with_a_script_that_is_interrupted_and_resumed(tmp_path):
    with Wan() as wan, Machines(tmp_path, wan) as machines:
        wan.add("desktop")
        joins = {}
        for name in ("laptop", "attic"):
            wan.add(name, nat=True)
            joins[name] = machines.add("desktop", name)
        project = machines.folder("desktop")
        (project / "loop.py").write_text(PLAIN_LOOP)
        rows = [[float(row % 8 == column) for column in range(8)] for row in range(48)]
        (project / "data.txt").write_text("\n".join(" ".join(map(str, row)) for row in rows))

        run = machines.start("desktop", "run", "--strategy", "ddp", "loop.py", "0.01").wait_for("has joined", 2)
        run.wait_for("step ", run.output.count("step ") + 5)
        run.process.send_signal(signal.SIGINT)
        run.process.wait()

        run = machines.start("desktop", "run", "--resume").wait_for("has joined", 2)
        assert "step 1;" not in run.output
        machines.run("desktop", "invite", "--revoke", "attic")
        joins["attic"].wait(2)
        run.wait_for("geartrain: attic", 2)
        (project / "stop").touch()
        assert "alone" in run.wait().log_path.read_text().splitlines()[-1]
        assert "no other machine took part" not in run.output
        assert joins["laptop"].output.count("Started") == 2
        assert "failed" not in joins["laptop"].output
        assert list(machines.folder("laptop").iterdir()) == []


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(400)
def test_train_on_the_pool_reads_its_config_file(tmp_path):
    with Machines(tmp_path) as machines:
        join = machines.add("desktop", "laptop", "--address", "127.0.0.1:0")
        config = 'task = "digits"\npool = true\nout = "run"\nstrategy = "ddp"\nsteps = 1000000'
        (machines.folder("desktop") / "job.toml").write_text(config)
        run = machines.start("desktop", "train", "--config", "job.toml").wait_for("has joined")
        run.process.terminate()
        run.wait(75)
        join.wait_for("has ended")
        assert list(tmp_path.glob("desktop/run/checkpoints/step-*"))
        assert not list(tmp_path.glob("laptop-pool/machines/*/jobs"))
        assert list(tmp_path.glob("laptop-pool/machines/*/files/*"))
        machines.run("laptop", "join", "--clean")
        assert not list(tmp_path.glob("laptop-pool/machines/*/files/*"))
