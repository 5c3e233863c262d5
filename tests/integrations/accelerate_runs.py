"""Starts a script alone and as a pool would, once for each case. Each start is a fork, so Accelerate is imported once.

python -m tests.integrations.accelerate_runs FOLDER CASES_AS_JSON
"""

import importlib
import json
import multiprocessing
import multiprocessing.connection
import os
import runpy
import shutil
import sys
import time
from pathlib import Path

from geartrain.pool.environment import ALONE_VARIABLE, END_FILE_VARIABLE, STRATEGY_VARIABLE
from tests.job_server import start_server

SCRIPT = Path(__file__).with_name("accelerate_script.py").absolute()


def run_script(folder, arguments, variables):
    folder.mkdir(parents=True, exist_ok=True)
    os.chdir(folder)
    os.dup2(os.open("../" + folder.name + ".log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
    os.environ.update(variables)
    sys.argv = arguments
    runpy.run_path(arguments[0], run_name="__main__")


def start(folder, arguments, **variables):
    process = multiprocessing.get_context("fork").Process(target=run_script, args=(folder, arguments, variables))
    process.start()
    return process


def wait(process, folder):
    process.join(60)
    folder.with_suffix(".code").write_text(str(process.exitcode))


def run_case(folder, arguments, script=SCRIPT, strategy="ddp", has_helper=True, helper_variables=None):
    command = [str(script), *arguments]
    if any(word.startswith("resume") for word in arguments):
        wait(start(folder / "plain", command[:-1]), folder / "plain")
        (folder / "plain/rows").unlink()
        shutil.copytree(folder / "plain", folder / "main", ignore=shutil.ignore_patterns("result.pt"))
    plain = start(folder / "plain", command)
    wait(plain, folder / "plain")
    with start_server(folder / "server", min_nodes=1 + has_helper) as server:

        def start_node(name, **variables):
            variables |= {END_FILE_VARIABLE: str(folder / f"{name}.ended"), STRATEGY_VARIABLE: strategy}
            return start(folder / name, command, GEARTRAIN_JOIN=str(server.invite_path), **variables)

        helper = start_node("helper", **(helper_variables or {})) if has_helper else None
        main = start_node("main", GEARTRAIN_MAIN="1", **{ALONE_VARIABLE: "1"})
        for _ in range(3 * has_helper):  # as `join` does, start it again after a failure
            if multiprocessing.connection.wait([main.sentinel, helper.sentinel], 60) != [helper.sentinel]:
                break
            helper.join()
            if not (folder / "helper.ended").exists():
                helper = start_node("helper")
        wait(main, folder / "main")
        deadline = time.monotonic() + 20
        while helper and helper.is_alive() and not (folder / "helper.ended").exists() and time.monotonic() < deadline:
            time.sleep(0.02)
        for process in multiprocessing.active_children():
            process.kill()


def main(folder, cases):
    modules = ["accelerate", "torch._dynamo", "geartrain.elastic.node", "geartrain.integrations.accelerate.script"]
    for module in [*modules, "geartrain.attach.elastic_steps", "geartrain.strategies"]:
        importlib.import_module(module)
    del os.environ[END_FILE_VARIABLE]
    for name, case in json.loads(cases).items():
        run_case(Path(folder, name), **case)


if __name__ == "__main__":
    main(*sys.argv[1:])
