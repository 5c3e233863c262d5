"""Compares strategies in third-party training loops with each library's DDP, on two processes."""

import importlib.util
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.runtime.launch.forked_programs import run_forked_torchrun
from tests.tiers import slow

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(1200)]
HERE = Path(__file__).parent
CASES = {
    "lightning_trainer": ["torch-ddp", "torch-ddp accumulate=4"],
    "fabric_loop": ["torch-ddp", "torch-ddp accumulate=2"],
    "hf_trainer": ["torch-ddp", "torch-ddp accumulate=4 bf16=1"],
    "accelerate_loop": ["torch-ddp", "torch-ddp accumulate=4"],
}
LIBRARIES = dict.fromkeys(CASES, "lightning") | {"hf_trainer": "transformers", "accelerate_loop": "accelerate"}
SOAK = ("accelerate_loop", "fabric_loop")  # the two trainers are built on these
DELAYED_DILOCO = "diloco:period=3,delay=2,codec=int8,error_feedback=true"  # it has the most state to resume


@pytest.mark.parametrize("methods", [[DELAYED_DILOCO], slow(["diloco:period=3", "powersgd"])], ids=" ".join)
@pytest.mark.parametrize("script", [slow(name) if name in SOAK else name for name in CASES])
def test_a_library_trains_with_strategies(script, methods, tmp_path):
    """`ddp` matches DDP bitwise, other strategies converge, and resumed runs match uninterrupted ones."""
    if importlib.util.find_spec(LIBRARIES[script]) is None:
        pytest.skip(f"{LIBRARIES[script]} is not installed; the extra 'libraries' has it")
    own = CASES[script]
    equal = [case.removeprefix("torch-") for case in own]
    resumed = [f"{method} resume=1" for method in methods]
    automatic = ["auto:exact=true", "auto:exact=true resume=1"]
    cases = [*own, *equal, *methods, *resumed, *automatic]
    done = run_forked_torchrun(HERE / f"{script}.py", [tmp_path, *cases], tmp_path, timeout=1100)
    assert done.returncode == 0, done.stdout + done.stderr
    # The ranks share stdout, so a record may follow an unfinished line of the other rank.
    records = map(json.loads, re.findall(r'\{"case".*', done.stdout))
    found = {(record["case"], record["rank"]): record for record in records}
    assert len(found) == 2 * len(cases)

    def same(case, other):
        return all(
            found[case, rank][key] == found[other, rank][key] for rank in (0, 1) for key in ("losses", "weights")
        )

    assert all(same(case, other) for case, other in zip(own, equal, strict=True))
    assert all(same(case, other) for case, other in zip(methods, resumed, strict=True))
    assert all(same(case, own[0]) for case in automatic)
    for method in methods:
        losses = found[method, 0]["losses"]
        assert losses[-1] < 0.9 * losses[0] and not same(method, own[0])
        assert found[method, 0]["weights"] == found[method, 1]["weights"]


@pytest.mark.slow
def test_each_library_can_scale_and_clip_gradients(tmp_path):
    for library in ("lightning", "transformers"):
        pytest.importorskip(library)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    subprocess.run([*torchrun, HERE / "scaled_loops.py", tmp_path], check=True, timeout=600)


def test_the_trainer_and_lightning_look_ahead_by_the_plain_rule(tmp_path):
    for library in ("lightning", "transformers"):
        pytest.importorskip(library)
    done = run_forked_torchrun(HERE / "look_ahead_loops.py", [tmp_path], tmp_path, timeout=600)
    assert done.returncode == 0, done.stderr
