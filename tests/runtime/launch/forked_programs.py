"""Runs programs as `python` would, but in forks of the fork server, which has imported the large libraries.

Use a new interpreter if a test depends on what happens during imports, or at exit. Pass environment variables as
arguments: the fork server would keep those that a test has set, and pass them on to later tests.
"""

import multiprocessing
import os
import runpy
import signal
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import CompletedProcess

from geartrain.runtime.launch.local_launcher import start_fork_server

TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--start-method=fork"]


def run_forked(arguments, folder, *, timeout, **variables):
    """Run a script, or "-m" and a module, in `folder`."""
    [done] = run_forked_together(arguments, folder, [variables], timeout=timeout)
    return done


def run_forked_torchrun(script, arguments, folder, *, timeout, processes=2, **variables):
    """Run a script under torchrun. It must not call `sys.exit`: with forks, torchrun waits for a return value."""
    command = [*TORCHRUN, f"--nproc-per-node={processes}", "--run-path", script, *arguments]
    return run_forked(command, folder, timeout=timeout, **variables)


def run_forked_together(arguments, folder, variables_by_process, *, timeout):
    """Run a program once for each set of additional environment variables, all at the same time."""
    start_fork_server()
    context = multiprocessing.get_context("forkserver")
    arguments = list(map(str, arguments))
    with tempfile.TemporaryDirectory() as log_folder, ExitStack() as stack:
        started = []
        for index, variables in enumerate(variables_by_process):
            logs = [Path(log_folder, f"{index}.{stream}") for stream in ("stdout", "stderr")]
            for log in logs:
                log.touch()
            process = context.Process(target=_run, args=(arguments, folder, {**os.environ, **variables}, logs))
            process.start()
            stack.callback(_kill_with_children, process)
            started.append((process, logs))
        results = []
        for process, logs in started:
            process.join(timeout)
            stdout, stderr = (log.read_text(errors="replace") for log in logs)
            assert process.exitcode is not None, f"it has not ended within {timeout} s:\n{stderr}"
            results.append(CompletedProcess(arguments, process.exitcode, stdout, stderr))
        return results


def _kill_with_children(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.kill()
    process.join()


def _run(arguments, folder, environment, logs):
    os.setsid()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})  # the fork server blocks it
    multiprocessing.set_start_method("fork", force=True)  # as in a script
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    for descriptor, log in enumerate(logs, start=1):
        with log.open("a") as file:
            os.dup2(file.fileno(), descriptor)
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        runpy.run_path(arguments[0], run_name="__main__")
