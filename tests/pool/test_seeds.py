"""The random numbers with which the copies of a script start."""

import itertools
import os
import random
import subprocess
import sys

import pytest

from geartrain.pool.environment import script_environment
from geartrain.pool.run_record import RecordFile, RunRequest
from geartrain.pool.seeds import JobSeeds

pytestmark = pytest.mark.multi

DRAW = "import random; print(random.random(), hash('cat'))"


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a script several times in one command, as a machine would."""
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    numbers = itertools.count()

    def start(seeds, source, ranks=("0",)):
        (tmp_path / "train.py").write_text(source)
        environment = os.environ | script_environment(os.environ, end_file=tmp_path / "ended", strategy=None)
        environment |= seeds.variables(tmp_path / str(next(numbers)))
        command = [sys.executable, tmp_path / "train.py"]
        return [subprocess.check_output(command, env=environment | {"LOCAL_RANK": rank}).split() for rank in ranks]

    return start


def test_machines_and_workers_draw_alike_but_runs_and_repetitions_do_not(start):
    seeds = JobSeeds.create(None)
    first, other_worker, repeated = start(seeds, DRAW, ranks="010")
    assert start(JobSeeds.create(seeds.seed), DRAW, ranks="00") == [first, repeated]
    assert first == other_worker and first[0] != repeated[0]
    assert set(start(JobSeeds.create(None), DRAW)[0]).isdisjoint(first)


def test_own_seeds_win(start, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    source = "import os, random; random.seed(1); print(random.random(), os.environ['PYTHONHASHSEED'])"
    assert start(JobSeeds.create(None), source) == [[str(random.Random(1).random()).encode(), b"7"]]


def test_forked_processes_draw_their_own_numbers(start):
    source = f"import os\nfor _ in 'ab':\n  if not os.fork():\n    {DRAW}; raise SystemExit\n  os.wait()"
    [[first, _, second, _]] = start(JobSeeds.create(None), source)
    assert first != second


@pytest.mark.extended
def test_numpy_and_pytorch_draw_alike(start):
    source = "import numpy, torch; print(numpy.random.rand(), torch.rand(()).item())"
    first, second = start(JobSeeds.create(None), source, ranks="01")
    assert first == second


def test_resuming_takes_the_seed_of_the_run_that_has_trained(tmp_path, monkeypatch):
    def run(command, seed, *, trains):
        record_file = RecordFile(tmp_path / "record.json", RunRequest(command=command.split()).command_hash)
        with record_file.edit() as record:
            record.seed = seed
        monkeypatch.setenv("GEARTRAIN_SEED", f"{seed}:folder")
        if trains:
            record_file.note_training(command.split()[0])
        return record_file

    run("a.py first", 1, trains=True)
    run("a.py second", 2, trains=True)
    run("b.py", 3, trains=True)
    record = run("a.py first", 4, trains=False).read()
    for command, seed in {"a.py first": 1, "src/a.py second --lr 1": 2, "b.py": 3, "c.py": 4}.items():
        assert record.seed_to_resume(RunRequest(command=command.split())) == seed
