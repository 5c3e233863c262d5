"""Which checkpoint `geartrain run --resume` continues from, and which files it sends."""

import signal

import pytest

from tests.pool.machines import Machines

pytestmark = [pytest.mark.extended, pytest.mark.multi]

# It stands for a Trainer. With the file "broken", it fails before it trains.
SCRIPT = """
import os, pathlib, sys
if os.path.exists("broken"):
    sys.exit(1)
from geartrain.integrations.unchanged.trainings import script_training
with script_training(is_first_process=True) as training:
    found = training.find_checkpoint(lambda: None)
    print("continues from", found and os.path.basename(found), flush=True)
    checkpoint = pathlib.Path("checkpoint-" + sys.argv[1])
    checkpoint.touch()
    training.note_checkpoint(checkpoint)
"""


@pytest.mark.parametrize(
    ("failed", "resumed", "expected"),
    [
        pytest.param("new", [], "None", id="new experiment", marks=pytest.mark.slow),
        pytest.param("old", [], "checkpoint-old", id="repeated by mistake"),
        pytest.param("new", ["sft.py", "old"], "checkpoint-old", id="earlier experiment", marks=pytest.mark.slow),
    ],
)
def test_resume_after_a_run_that_failed_before_it_trained(tmp_path, monkeypatch, failed, resumed, expected):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with Machines(tmp_path) as machines:
        project = machines.folder("desktop")
        (project / "sft.py").write_text(SCRIPT)
        machines.run("desktop", "run", "sft.py", "old")
        (project / "broken").touch()
        machines.start("desktop", "run", "sft.py", failed).wait(1)
        (project / "broken").unlink()
        run = machines.start("desktop", "run", "--resume", *resumed).wait()
        assert f"continues from {expected}" in run.output


KILLING_SCRIPT = """
import os, pathlib, signal
if not os.path.exists("model.pt"):
    with open("model.pt", "wb") as file:
        file.truncate(600_000_000)  # it takes no space, but is more than `run` would send
    os.kill(os.getppid(), signal.SIGKILL)
"""


def test_the_outputs_of_a_killed_run_are_not_sent(tmp_path):
    with Machines(tmp_path) as machines:
        (machines.folder("desktop") / "train.py").write_text(KILLING_SCRIPT)
        machines.start("desktop", "run", "train.py").wait(-signal.SIGKILL)
        machines.start("desktop", "run", "--resume").wait(0)


# It stands for a loop, whose `finish` lists its temporary checkpoints.
FINISHING_SCRIPT = """
import os, pathlib, sys
from geartrain.checkpoint.finished_runs import list_finished_run
print("has trained")
list_finished_run(pathlib.Path(os.environ["GEARTRAIN_END_FILE"]).parent, pathlib.Path("runs/script/run-1"))
sys.exit(os.path.exists("broken"))
"""


def test_a_finished_run_is_not_trained_again(tmp_path):
    with Machines(tmp_path) as machines:
        project = machines.folder("desktop")
        (project / "train.py").write_text(FINISHING_SCRIPT)
        machines.run("desktop", "run", "train.py")
        output = machines.run("desktop", "run", "--resume").output
        assert "train.py has finished" in output and "has trained" not in output

        (project / "broken").touch()
        machines.run("desktop", "run", "train.py", code=1)
        assert "has trained" in machines.run("desktop", "run", "--resume", code=1).output
