"""The pass rate, on simulated GPUs, of the tests of collectives and DDP that are installed with PyTorch."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import textwrap
from collections import Counter
from pathlib import Path

import torch

from benchmarks.common.results import Header, Outputs


def pass_rate(quick: bool) -> Outputs:
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "results.jsonl")
        runner = Path(__file__).with_name("pytorch_test_runner.py")
        subprocess.run([sys.executable, runner, "--log", log, *(["--sample", "3"] if quick else [])], check=True)
        results = [json.loads(line) for line in log.read_text().splitlines()]
    if results[0][1] == "(import)":
        raise RuntimeError(f"PyTorch's tests could not be imported: {results[0][3]}")
    counts = Counter(outcome for _, _, outcome, _ in results)
    failed = sorted(name.partition(".")[2] for _, name, outcome, _ in results if outcome not in ("passed", "skipped"))
    yield Header("PyTorch", "passed", "failed", "skipped by the test itself")
    yield torch.__version__.partition("+")[0], counts["passed"], len(failed), counts["skipped"]
    if failed:
        yield textwrap.fill("Failed: " + ", ".join(f"`{name}`" for name in failed) + ".", 120)
