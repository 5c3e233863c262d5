"""How many of TrainCheck's silent errors `check` finds, and whether it accepts their repairs.

The cases are those of Jiang et al., "Training with Confidence" (OSDI 2025), under the names that they have there. The
scripts in `silent_errors` are ours, and re-create in a few lines what an old version of a library did.
"""

from __future__ import annotations

import contextlib
import tempfile
from dataclasses import dataclass
from pathlib import Path

from geartrain.user_scripts.check.report import ScriptCheckReport

import geartrain as gt
from benchmarks.common.results import Header, Outputs

FOLDER = Path(__file__).with_name("silent_errors")


@dataclass(frozen=True)
class Case:
    """A silent error. `sign` is the rule that names its cause, or a part of the error with which it must fail."""

    name: str
    bug: str
    sign: str | None


CASES = (
    Case("X-DDP", "the module inside DDP is called", "replicas-differ"),
    Case("PT-104336", "moving the model removes DDP's hooks", "replicas-differ"),
    Case("DS-1801", "one tensor-parallel rank clips the norms", "replicas-differ"),
    Case("PT-84911", "the optimizer has only frozen weights", "not-updated"),
    Case("SO-60335387", "no `zero_grad()`", "stale-gradient"),
    Case("SO-67180955", "loader workers share NumPy's seed", "repeated-draws"),
    Case("TF-29903", "saving drops an LSTM's weights", "partial-save"),
    Case("DS-5794", "experts' all-to-alls have different sizes", "CollectiveMismatch"),
    Case("MM-702", "layers are frozen after DDP wraps them", "Expected to have finished reduction"),
    Case("TF-33844", "attention drops out in evaluation", "eval-mode"),
    Case("TF-34204", "a processor returns one sample of a batch", "missing-data"),
    Case("PT-51800", "spectral norm is evaluated before training", "uninitialized"),
    Case("TF-17877", "weights are initialized several times", None),
    Case("TF-33455", "training ends a few steps early", None),
)


def _check(case: Case, *args: str) -> ScriptCheckReport:
    script = FOLDER / f"{case.name.lower().replace('-', '_')}.py"
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        return gt.check_script(script, args, progress=False)


def _describe_detection(case: Case, report: ScriptCheckReport) -> str | None:
    for finding in report.findings:
        if finding.rule == case.sign:
            return f"{finding.severity} `{finding.rule}`"
    if case.sign and report.error and case.sign in report.error:
        return "the run fails"
    return None


def detection_rates(quick: bool) -> Outputs:
    cases = CASES[:1] if quick else CASES
    num_found = 0
    num_alarms = 0
    yield Header("case", "bug", "result", "repaired script")
    for case in cases:
        detection = _describe_detection(case, _check(case))
        repaired = _check(case, "--repaired")
        has_alarm = bool(repaired.findings or repaired.error)
        num_found += detection is not None
        num_alarms += has_alarm
        yield case.name, case.bug, detection or "**missed**", "**false alarm**" if has_alarm else "no finding"
    yield f"Found: {num_found} of {len(cases)}. False alarms, counting warnings: {num_alarms} of {len(cases)}."
