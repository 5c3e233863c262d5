"""One model and batch get the same answers, whichever framework trains them."""

import importlib.util
import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(900)]
STYLES = ("closure", "lightning", "transformers", "accelerate")
SIMULATE_ALL = """import sys, geartrain as gt, json, pathlib
script, *styles = sys.argv[1:]
for style in styles:
    run = gt.simulate(script, [style], gpu="rtx-4090", workers=1, shapes_only=True, repeatable=True)
    pathlib.Path(style + ".json").write_text(json.dumps(run.as_json()))
"""


@pytest.fixture(scope="module")
def answers(tmp_path_factory):
    """The JSON of each style, from a new process because frameworks look for GPUs on import."""
    for package in STYLES[1:]:
        if importlib.util.find_spec(package) is None:
            pytest.skip(f"{package} is not installed; the extra 'libraries' has it")
    folder = tmp_path_factory.mktemp("answers")
    script = Path(__file__).with_name("same_job.py")
    subprocess.run([sys.executable, "-c", SIMULATE_ALL, script, "loop", *STYLES], cwd=folder, check=True)
    return {file.stem: json.loads(file.read_text()) for file in folder.glob("*.json")}


def test_all_frameworks_get_the_answers_of_the_plain_loop(answers):
    def numbers(answer):
        memory = answer["memory"]
        return {
            "step time": answer["step_time"],
            # Only the Trainer uses a process group with one rank.
            "required": memory["required"] - memory["overhead"].get("NCCL buffers", 0),
            "activations": memory["kinds"]["activations"],
            **{name: memory["advice"]["batch"][name] for name in ("current", "largest")},
            **{fix["kind"]: fix["saving"] for fix in memory["advice"]["fixes"]},
            **{cause["kind"]: cause["gain"] for cause in answer["causes"]},
        }

    expected = numbers(answers["loop"])
    assert expected["current"] == 8 < expected["largest"] < 32
    for style in STYLES:
        assert numbers(answers[style]) == pytest.approx(expected, rel=0.02), style
