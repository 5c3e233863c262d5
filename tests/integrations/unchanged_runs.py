"""Starts `unchanged_script.py` alone and as a pool would. Each start is a fork, so the library is imported once.

python -m tests.integrations.unchanged_runs LIBRARY INVITE FOLDER
"""

import importlib
import multiprocessing
import os
import runpy
import shutil
import signal
import socket
import sys
import time
from pathlib import Path

from geartrain.pool.environment import END_FILE_VARIABLE

SCRIPT = Path(__file__).with_name("unchanged_script.py").absolute()


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def run_script(library, folder, variables):
    os.makedirs(folder, exist_ok=True)
    os.chdir(folder)
    os.environ.update(variables)
    sys.argv = [str(SCRIPT), library]
    runpy.run_path(str(SCRIPT), run_name="__main__")


def main(library, invite, folder):
    for module in (library, f"geartrain.integrations.{library}", "torch._dynamo", "geartrain.elastic.node"):
        importlib.import_module(module)
    os.chdir(folder)
    del os.environ[END_FILE_VARIABLE]

    def start(name, end_file=None, **variables):
        if end_file is not None:
            variables |= {"GEARTRAIN_JOIN": invite, END_FILE_VARIABLE: str(Path(end_file).absolute())}
        process = multiprocessing.get_context("fork").Process(target=run_script, args=(library, name, variables))
        process.start()
        return process

    def expect(process, exit_code):
        process.join(90)
        assert process.exitcode == exit_code, process

    try:
        expect(start("plain"), 0)
        shutil.copytree("plain", "main", ignore=shutil.ignore_patterns("*.pt", "rows"))  # later steps of an earlier run
        variables = {}
        if library != "transformers":  # a machine with two GPUs, of which the script uses one
            variables = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "0"}
            variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
            expect(start("extra", "extra-ended", RANK="1", LOCAL_RANK="1", **variables), 0)
            variables |= {"RANK": "0", "LOCAL_RANK": "0"}
        helper = start("helper", "helper-ended", **variables)
        expect(start("main", "crashed", GEARTRAIN_MAIN="1", CRASH_STEP="6"), -signal.SIGKILL)
        for name in ("main", "helper"):
            Path(name, "rows").unlink()
        expect(start("main", "main-ended", GEARTRAIN_MAIN="1", GEARTRAIN_RESUME="1"), 0)
        while helper.is_alive() and not Path("helper-ended").exists():
            time.sleep(0.02)
    finally:
        for process in multiprocessing.active_children():
            process.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])
