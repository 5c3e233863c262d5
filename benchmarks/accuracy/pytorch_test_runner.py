"""Runs PyTorch's own CUDA and NCCL tests on simulated GPUs, and prints the pass rate of each file.

    pip install expecttest
    python benchmarks/accuracy/pytorch_test_runner.py [PYTORCH_CHECKOUT] --sample 20 --log results.jsonl

Without a checkout, it runs the tests of collectives and DDP that are installed with PyTorch.

Tests run unchanged, with simulated ranks in place of the processes that they would spawn. Consecutive tests share a
simulated run until one ends it. Crashes and timeouts count as failures; skips are those that the tests request.
"""

import argparse
import contextlib
import importlib
import json
import multiprocessing
import os
import random
import signal
import sys
import tempfile
import unittest
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
import torch.distributed.checkpoint  # imported once here instead of in every rank
import torch.distributed.fsdp
from geartrain.user_scripts.ranks.run import simulate_script

from geartrain.common.errors import GeartrainError
from geartrain.runtime.launch.loopback import default_to_loopback
from geartrain.simulator.cluster.files import load_cluster

GPUS_BY_FILE = {
    "test_cuda.py": 2,
    "test_cuda_multigpu.py": 2,
    "distributed/test_c10d_nccl.py": 2,
    "distributed/test_c10d_ops_nccl.py": 2,
    "distributed/test_distributed_spawn.py": 2,
    "distributed/_composable/fsdp/test_fully_shard_state_dict.py": 2,
    "distributed/_composable/fsdp/test_fully_shard_mixed_precision.py": 2,
    "distributed/tensor/test_random_ops.py": 4,
    "distributed/tensor/test_redistribute.py": 4,
}
INSTALLED_TESTS = """
from torch.testing._internal.distributed import distributed_test
class TestNccl(distributed_test.TestDistBackend, distributed_test.DistributedTest._DistTestBase): ...
"""
SCRIPT = os.path.abspath(__file__)
CPU_SECONDS_PER_TEST = 5
WALL_SECONDS_PER_TEST = 60
CLUSTER = """
name = "test"
source = "chosen: small GPUs, because some tests fill the memory"
topology = {{ kind = "star", link = {link}, intra_node = {link} }}
[[nodes]]
count = 1
devices_per_node = {gpus}
[nodes.device]
name = "test"
flops = {{ fp32 = "20 TFLOP/s", bf16 = "300 TFLOP/s" }}
memory = "1 GiB"
memory_bandwidth = "2 TB/s"
source = "chosen"
"""


def load_tests(path: Path) -> dict[str, Any]:
    """Import a test file in a simulated rank, and return its tests by name."""
    sys.path.insert(0, str(path.parent))
    with mock.patch.dict(os.environ, WORLD_SIZE=str(torch.cuda.device_count())):
        module = importlib.import_module(path.stem)
    vars(module).pop("load_tests", None)  # it needs the options of PyTorch's own runner
    suites: Any = unittest.defaultTestLoader.loadTestsFromModule(module)
    return {test.id().partition(".")[2]: test for suite in suites for test in suite}


def required_ranks(test: Any) -> int:
    """Return the number of processes that a test would spawn."""
    if not hasattr(test, "_spawn_processes"):
        return 1
    gpus = torch.cuda.device_count()
    with mock.patch.dict(os.environ, WORLD_SIZE=str(gpus)):
        return min(int(test.world_size), gpus) if int(test.world_size) > 0 else gpus


def run_single_process_test(test: Any) -> tuple[str, str]:
    """Run a test with its fixtures, and return its outcome and error message."""
    result = unittest.TestSuite([test]).run(unittest.TestResult())
    outcome = "failed" if not result.wasSuccessful() else "skipped" if result.skipped else "passed"
    return outcome, "".join(text for _, text in result.errors + result.failures)


def run_distributed_test(test: Any, rank: int, store_file: str) -> None:
    """Do what a process spawned by the test would do. Raise `SkipTest` or another error unless it passes."""
    skips = sys.modules["torch.testing._internal.common_distributed"].TEST_SKIPS
    test_class = type(test)
    (errors, error_pipe) = multiprocessing.Pipe()
    marked = any(getattr(owner, "__unittest_skip__", False) for owner in (test, getattr(test, test._testMethodName)))
    if marked or int(test.world_size) > torch.cuda.device_count():
        raise unittest.SkipTest
    try:
        if hasattr(test_class, "_run_test_given_id"):
            test_class.rank = rank
            test_class.world_size = required_ranks(test)
            test_class._init_pg(rank, test_class.world_size, store_file)
            test_class._run_test_given_id(test.id())
        else:
            with mock.patch.object(test_class, "_start_processes"), mock.patch("tempfile.tempdir", os.getcwd()):
                test.setUp()
            os.environ["TEMP_DIR"] = f"{store_file}-shared"  # `setUp` is meant to run once for all ranks
            for name in ("barrier", "test_dir"):
                Path(os.environ["TEMP_DIR"], name).mkdir(parents=True, exist_ok=True)
            test_class._run(rank, test._testMethodName, store_file, error_pipe)
    except SystemExit as system_exit:
        if system_exit.code in [skip.exit_code for skip in skips.values()]:
            raise unittest.SkipTest from None
        assert not system_exit.code, errors.recv() if errors.poll() else system_exit.code


def run_rank(path: Path, names: list[str]) -> None:
    """Run the named tests in this rank and record their outcomes. Without names, list the file's tests."""
    del sys.argv[1:]
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # PyTorch logs each failure
    tests = load_tests(path)
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    if not names:
        Path("tests.json").write_text(json.dumps({name: required_ranks(test) for name, test in tests.items()}))
    for index, name in enumerate(names):
        signal.setitimer(signal.ITIMER_PROF, CPU_SECONDS_PER_TEST)
        signal.alarm(WALL_SECONDS_PER_TEST)
        torch.cuda.set_device(0)
        outcome = "skipped", ""
        with contextlib.suppress(unittest.SkipTest), mock.patch.dict(os.environ):
            if hasattr(tests[name], "_spawn_processes"):
                run_distributed_test(tests[name], rank, os.path.abspath(f"store-{name}"))
                outcome = "passed", ""
            else:
                outcome = run_single_process_test(tests[name])
        if dist.is_initialized():
            dist.destroy_process_group()
        Path(f"{name}.rank{rank}").write_text(json.dumps(outcome))
        dist.TCPStore("localhost", 1 + index, size)  # a simulated store, which waits for all ranks
    os._exit(0)  # some tests leave threads behind


def simulate_tests(path: Path, names: list[str], ranks: int) -> str:
    """Run `run_rank` in a simulation, and return the error that ended it, if any."""
    with open(os.devnull, "w") as null, contextlib.redirect_stdout(null), contextlib.redirect_stderr(null):
        try:
            simulate_script(SCRIPT, ["--rank", str(path), *names], load_cluster("cluster.toml"), ranks, seed=0)
        except GeartrainError as error:
            return str(error)
    return ""


def run_file(path: Path, options: argparse.Namespace) -> Iterator[tuple[str, str, str]]:
    """Yield the name, outcome and error message of each selected test of a file."""
    if error := simulate_tests(path, [], 1):
        yield "(import)", "failed", error
        return
    ranks_by_test = json.loads(Path("tests.json").read_text())
    names = [name for name in ranks_by_test if any(word in name for word in options.match)]
    names = sorted(names, key=lambda name: random.Random(f"{options.seed} {name}").random())[: options.sample]
    for ranks in sorted(set(ranks_by_test.values())):
        pending = sorted(name for name in names if ranks_by_test[name] == ranks)
        while pending:
            error = simulate_tests(path, pending, ranks)
            while pending and all(Path(f"{pending[0]}.rank{rank}").exists() for rank in range(ranks)):
                name = pending.pop(0)
                outcome, message = json.loads(Path(f"{name}.rank0").read_text())
                yield name, outcome, message
            if pending:
                timed_out = "SIGPROF" in error or "SIGALRM" in error
                yield pending.pop(0), "timeout" if timed_out else "crashed" if "by SIG" in error else "failed", error


def format_counts(label: str, counts: Counter[str]) -> str:
    """Return one line of the report."""
    details = ", ".join(f"{counts[outcome]} {outcome}" for outcome in ("failed", "crashed", "timeout", "skipped"))
    return f"{label}: {counts['passed']} of {counts.total() - counts['skipped']} passed ({details})"


def main() -> None:
    """Run the selected files and print the report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path, nargs="?", help="folder that contains PyTorch's test/ folder")
    parser.add_argument("--files", nargs="+", default=list(GPUS_BY_FILE), help="files below test/")
    parser.add_argument("--match", nargs="+", default=[""], help="run only tests with one of these in their name")
    parser.add_argument("--sample", type=int, help="number of random tests per file (default: all)")
    parser.add_argument("--seed", type=int, default=0, help="seed of the sample")
    parser.add_argument("--log", type=argparse.FileType("w"), default=os.devnull, help="write each result as JSON")
    options = parser.parse_args()
    total = Counter[str]()
    default_to_loopback()
    checkout = options.checkout and options.checkout.resolve()
    for file in options.files if checkout else ["installed_tests.py"]:
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            path = checkout / "test" / file if checkout else Path(folder, file)
            counts = Counter[str]()
            if not checkout:
                path.write_text(INSTALLED_TESTS)
            os.environ.update(BACKEND="nccl", TEMP_DIR=folder)
            link = '{ bandwidth = "100 GB/s", latency = "3 us" }'
            Path("cluster.toml").write_text(CLUSTER.format(gpus=GPUS_BY_FILE.get(file, 2), link=link))
            for name, outcome, error in run_file(path, options):
                counts[outcome] += 1
                print(json.dumps([file, name, outcome, error]), file=options.log, flush=True)
        print(format_counts(path.name, counts), flush=True)
        total += counts
    print(format_counts("total", total))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--rank"]:
        run_rank(Path(sys.argv[2]), sys.argv[3:])
    main()
