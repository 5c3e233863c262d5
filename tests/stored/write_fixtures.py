"""Writes the fixtures of a release with that release's code; see README.md."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock

import geartrain as gt
from tests.stored.programs import CASES, STEPS, STOP, run_in_fork

CLUSTER = """\
name = "pair"
source = "made up"
topology = { kind = "star", link = { bandwidth = "1 Gbit/s", latency = "1 ms" } }

[[nodes]]
name = "node"
count = 2

[nodes.device]
name = "board"
source = "made up"
flops = { fp32 = "2 GFLOP/s" }
memory = "4 GiB"
memory_bandwidth = "10 GB/s"
"""

SCRIPT = "from tests.stored.programs import unchanged_script\n\nunchanged_script()\n"

_UNNEEDED = (f"checkpoint-{STEPS}", "training_args.bin", "*.html", "*.svg", ".in-use*", "__pycache__", "crash")


def keep(folder, target):
    shutil.copytree(folder, target, ignore=shutil.ignore_patterns(*_UNNEEDED))


def result_of(case, folder, **options):
    folder.mkdir()
    if case in ("compare", "search"):
        (folder / "cluster.toml").write_text(CLUSTER)
    return run_in_fork(case, folder, options)["result"]


def write_pool(work, target):
    """Write a pool with three users, and the records of a run that was killed."""
    tokens = [f"not-a-secret-{name}" for name in ("owner", "laptop", "desktop")]
    pool = work / "pool"
    with mock.patch("secrets.token_urlsafe", side_effect=tokens):
        server = gt.serve("127.0.0.1:0", pool)
        server.add_invite("laptop").write(work / "laptop.invite")
        server.add_invite("desktop", can_launch=True).write(work / "desktop.invite")
    project = work / "project"
    project.mkdir()
    (project / "sft.py").write_text(SCRIPT)
    (project / "crash").touch()
    launcher = work / "launcher"
    launcher.mkdir()
    shutil.copy(work / "desktop.invite", launcher / "invite")
    environment = os.environ | {"GEARTRAIN_POOL": str(launcher), "XDG_CACHE_HOME": str(work / "cache")}
    command = [sys.executable, "-m", "geartrain", "run", "--strategy", "ddp", "--exclude", "notes", "sft.py", "--fast"]
    subprocess.run(command, cwd=project, env=environment, check=False)

    keep(project, target / "last-run/project")
    for name, folder in (("pool.json", launcher / "projects"), ("cache.json", work / "cache/geartrain/last-runs")):
        (record,) = folder.glob("*.json")
        (target / "last-run" / name).write_text(record.read_text().replace(str(project), "<project>"))
    (target / "pool/server").mkdir(parents=True)
    shutil.copy(work / "laptop.invite", target)
    shutil.copy(pool / "invite", target / "pool")
    credentials = json.loads((pool / "server/credentials.json").read_text())
    (target / "pool/server/credentials.json").write_text(json.dumps(credentials | {"private_key": ""}))
    return server


def main(target):
    expected = {}
    with tempfile.TemporaryDirectory() as name, write_pool(Path(name), target):
        work = Path(name)
        os.environ["GEARTRAIN_POOL"] = str(work / "launcher")
        for case, (_, arguments) in CASES.items():
            os.environ.pop("GEARTRAIN_JOIN", None)
            if arguments.get("elastic") or case == "script":
                os.environ["GEARTRAIN_JOIN"] = "../desktop.invite"
            if case == "search":
                result_of(case, work / case)
            else:
                expected[case] = result_of(case, work / f"{case}-whole")
                result_of(case, work / case, stop=STOP)
            keep(work / case, target / case)
    lines = [f"{json.dumps(case)}: {json.dumps(values)}" for case, values in expected.items()]
    (target / "uninterrupted.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
