"""Fuzz cases that call parsers directly, so that thousands of inputs take seconds.

Each case mutates a valid input and parses it. It must return or raise a `GeartrainError`.
"""

import hashlib
import json
import shutil
import tempfile
import warnings
from contextlib import suppress
from functools import cache
from pathlib import Path

from geartrain.checkpoint.files import find_last_valid_checkpoint, merge_earlier_logs, read_checkpoint_metadata
from geartrain.checkpoint.manager import CheckpointConfig, read_rank_state
from geartrain.core.trace.run_files import checksummed_json, read_checksummed_json
from geartrain.reports.loader import read_runs, read_trace
from geartrain.simulator.cluster.files import load_cluster, parse_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse, parse_list
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.tasks import CurveFitTask
from tests.fuzzing import commands, mutations


def strategies(random, folder):
    parse_list(mutations.text(random, random.choice(commands.STRATEGIES)))


def clusters(random, folder):
    source = random.choice(sorted(commands.ROOT.glob("examples/clusters/*.toml")))
    parse_cluster(mutations.text(random, source.read_text()))


def runs(random, folder):
    _, where = commands.report(random, folder)
    for run in read_runs([Path(where)]):
        read_trace(run)


@cache
def _saved():
    """The record of a run with checkpoints, and its files by name."""
    with tempfile.TemporaryDirectory() as folder:
        kept = CheckpointConfig(folder=Path(folder), every=1)
        main = Trainer(strategy=parse("ddp"), task=CurveFitTask(), steps=3, batch=8, checkpoints=kept)
        record = SimulatedEngine().run(main, load_cluster("ethernet-1g"), workers=2)
        files = {path.relative_to(folder): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}
    return record, files


def checkpoints(random, folder):
    """Mutate one checkpoint file, often updating its checksum so that it is still read."""
    where, (record, files) = folder / "saved", _saved()
    shutil.rmtree(where, ignore_errors=True)
    for path, content in files.items():
        (where / path).parent.mkdir(parents=True, exist_ok=True)
        (where / path).write_bytes(content)
    last = max(path.parent for path in where.rglob("checkpoint.json"))
    manifest = read_checksummed_json(last / "checkpoint.json", "checkpoint")
    changed = where / random.choice(sorted(files))
    if changed.name == "checkpoint.json":
        with suppress(ValueError):
            manifest = json.loads(mutations.data(random, manifest))
    else:
        changed.write_bytes(mutations.corrupt_bytes(random, changed.read_bytes()))
        checksum = hashlib.sha256(changed.read_bytes()).hexdigest()
        for names, name in (
            (manifest["log_checksums"], changed.name),
            (manifest["state_checksums"], str(changed).removeprefix(f"{last}/")),
        ):
            if name in names:
                names[name] = checksum
    if random.random() < 0.7 and isinstance(manifest, dict):
        (last / "checkpoint.json").write_bytes(checksummed_json(manifest))
    found, _ = find_last_valid_checkpoint(where)
    if found is not None:
        saved = read_checkpoint_metadata(found)
        with warnings.catch_warnings(action="ignore"):
            for position in range(len(saved.ranks)):
                read_rank_state(saved, position, {})
        merge_earlier_logs(record, saved)


PARSERS = {read.__name__: read for read in (strategies, clusters, runs, checkpoints)}
