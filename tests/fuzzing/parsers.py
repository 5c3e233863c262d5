"""What reads inputs of others, called directly: thousands of changed inputs take seconds.

    read = PARSERS["clusters"];   read(random, folder)

Each changes a valid input and reads it: it may return, or raise an error of geartrain's own.
"""

import hashlib
import json
import shutil
import tempfile
import warnings
from contextlib import suppress
from functools import cache
from pathlib import Path

from geartrain.analysis.report.run_loader import read_runs, read_trace
from geartrain.analysis.validation.published import load_figures
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.cluster.load import load_cluster, parse_cluster
from geartrain.perf.trace.files import read_sealed, sealed
from geartrain.strategies import parse, parse_list
from geartrain.training.checkpoint.manager import Checkpoints, last_sound, read_info, whole_record
from geartrain.training.checkpoint.serialization import read_state
from geartrain.training.trainer import Training
from tests.conformance.tasks import Curve
from tests.fuzzing import commands, mutations


def strategies(random, folder):
    parse_list(mutations.text(random, random.choice(commands.STRATEGIES)))


def clusters(random, folder):
    source = random.choice(sorted(commands.ROOT.glob("examples/clusters/*.toml")))
    parse_cluster(mutations.text(random, source.read_text()))


def figures(random, folder):
    source = random.choice(sorted(commands.ROOT.glob("geartrain/analysis/studies/*.toml")))
    (folder / "paper.toml").write_text(mutations.text(random, source.read_text()))
    load_figures(folder / "paper.toml")


def runs(random, folder):
    _, where = commands.report(random, folder)
    for run in read_runs([Path(where)]):
        read_trace(run)


@cache
def _saved():
    """The record of a run with checkpoints, and its files by name."""
    with tempfile.TemporaryDirectory() as folder:
        kept = Checkpoints(folder=Path(folder), every=1)
        main = Training(strategy=parse("synchronous"), task=Curve(), steps=3, batch=8, checkpoints=kept)
        record = SimulatedEngine().run(main, load_cluster("ethernet-1g"), workers=2)
        files = {path.relative_to(folder): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}
    return record, files


def checkpoints(random, folder):
    """One file is changed; often its checksum is, too, as by somebody who wants it to be read."""
    where, (record, files) = folder / "saved", _saved()
    shutil.rmtree(where, ignore_errors=True)
    for path, content in files.items():
        (where / path).parent.mkdir(parents=True, exist_ok=True)
        (where / path).write_bytes(content)
    last = max(path.parent for path in where.rglob("checkpoint.json"))
    told = read_sealed(last / "checkpoint.json", "checkpoint")
    changed = where / random.choice(sorted(files))
    if changed.name == "checkpoint.json":
        with suppress(ValueError):
            told = json.loads(mutations.data(random, told))
    else:
        changed.write_bytes(mutations.damaged(random, changed.read_bytes()))
        checksum = hashlib.sha256(changed.read_bytes()).hexdigest()
        for names, name in ((told["log"], changed.name), (told["state"], f"{changed.parent.name}/{changed.name}")):
            if name in names:
                names[name] = checksum
    if random.random() < 0.7 and isinstance(told, dict):
        (last / "checkpoint.json").write_bytes(sealed(told))
    found, _ = last_sound(where)
    if found is not None:
        saved = read_info(found)
        with warnings.catch_warnings(action="ignore"):
            for position in range(len(saved.ranks)):
                read_state(saved.folder_of(position))
        whole_record(record, saved)


PARSERS = {read.__name__: read for read in (strategies, clusters, figures, runs, checkpoints)}
