"""What a run leaves in its folder.

    run.json        complete effective configuration, versions, seed, summary, cluster, closed form, totals per rank,
                    who waited for whom, bytes per link, what each rank counted
    steps.jsonl     a line per rank and step: loss, time, compute, wire, wait, exposed communication, bytes, messages
    trace.json.gz   the first steps as a Chrome trace

SI units everywhere. All files are written under a temporary name first and then renamed, run.json last: where it
stands, the run is complete. A number that is not finite is written as null, since JSON has no other word for it.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import io
import json
import math
import platform
from collections.abc import Iterator, Mapping
from dataclasses import asdict, is_dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

from geartrain import __version__
from geartrain.common.errors import ConfigurationError
from geartrain.common.read import read_json
from geartrain.common.write import make_folder, write_together, writing
from geartrain.perf.trace.chrome import chrome_trace
from geartrain.perf.trace.log import RunRecord
from geartrain.perf.trace.split import RankSplit, Split
from geartrain.perf.trace.summary import summarise

FORMAT = 1
"""Version of the layout of these files."""

RUN, STEPS, TRACE = "run.json", "steps.jsonl", "trace.json.gz"

CHECKSUM = "checksum"
"""Key of an object's own checksum."""

LARGEST = 2**30
"""Bytes of a file of ours that is read as a whole."""


class RunFolder:
    """A folder that a run may write to. Made, and found writable, before anything runs; TaskError otherwise."""

    def __init__(self, path: str | Path) -> None:
        self.path = Path(path)
        make_folder(self.path)

    def begin(self) -> None:
        """Take away what says that a run is complete: another one begins here."""
        with writing(self.path / RUN):
            (self.path / RUN).unlink(missing_ok=True)

    def write(
        self,
        record: RunRecord,
        split: Split,
        *,
        config: Mapping[str, Any],
        summary: Mapping[str, Any],
        cost: Any = None,
    ) -> None:
        """Write all three files; none of them is ever seen half-written.

        Args:
            config: all that decided how the run went, the cluster and the seed included.
            summary: what came of it.
            cost: the strategy's closed form, if it has one.
        """
        lines = "".join(_line(row) + "\n" for rank in split.ranks for row in _step_rows(rank)).encode()
        others = {STEPS: lines, TRACE: packed(chrome_trace(record, split))}
        run = {
            "format": FORMAT,
            "versions": versions(),
            "config": config,
            "seed": config.get("seed"),
            "summary": summary,
            "analytical": cost,
            "waits": [[rank, other, seconds] for (rank, other), seconds in sorted_waits(split)],
            "link_bytes": record.link_bytes,
            "counts": {str(log.rank): log.counts for log in record.logs if log.counts},
            **({"emulation": record.emulation} if record.emulation else {}),
            **({"events": record.incidents, "restarts": record.restarts} if _disturbed(record) else {}),
            **summarise(record, split),
            "files": {name: hashlib.sha256(content).hexdigest() for name, content in others.items()},
        }
        parts = {**others, RUN: sealed(run)}
        write_together({self.path / name: content for name, content in parts.items()})


def _disturbed(record: RunRecord) -> bool:
    return bool(record.incidents or record.restarts)


def write_trace(path: str | Path, record: RunRecord, split: Split) -> None:
    """A Chrome trace alone; packed unless the name ends in .json."""
    target, trace = Path(path), chrome_trace(record, split)
    content = _line(trace).encode() if target.suffix == ".json" else packed(trace)
    write_together({target: content})


def versions() -> dict[str, str]:
    """What computed: geartrain, Python, torch, numpy, and the kind of machine."""
    found = {"geartrain": __version__, "python": platform.python_version(), "machine": platform.machine()}
    for name in ("torch", "numpy"):
        with contextlib.suppress(metadata.PackageNotFoundError):
            found[name] = metadata.version(name)
    return found


def sorted_waits(split: Split) -> list[tuple[tuple[int, int | None], float]]:
    """The wait matrix without its zeros, in order of ranks; waiting for no rank in particular comes first."""
    return sorted(split.waits().items(), key=lambda item: (item[0][0], -1 if item[0][1] is None else item[0][1]))


def plain(value: Any) -> Any:
    """The same in JSON's words: dataclasses as objects, tuples as lists, what is not finite as null."""
    if is_dataclass(value) and not isinstance(value, type):
        return plain(asdict(value))
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [plain(item) for item in value]
    if isinstance(value, bool | int | str) or value is None:
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    return str(value)


def packed(value: Any) -> bytes:
    """JSON, gzip; the same value gives the same bytes, whenever and wherever it is written."""
    buffer = io.BytesIO()
    with gzip.GzipFile(filename="", fileobj=buffer, mode="wb", mtime=0, compresslevel=6) as file:
        file.write(_line(value).encode())
    return buffer.getvalue()


def readable(value: Any) -> bytes:
    """JSON on several lines, for files that people look into."""
    return (json.dumps(plain(value), indent=1, allow_nan=False) + "\n").encode()


def sealed(value: Mapping[str, Any]) -> bytes:
    """The same for an object, with a checksum in it: `read_sealed` notices when anything was changed since."""
    content = plain(value)
    return readable({**content, CHECKSUM: _checksum(content)})


def read_sealed(path: Path, what: str) -> dict[str, Any]:
    """The object in a file that `sealed` made, without its checksum; ConfigurationError when it is not as written.

    Args:
        path: of the file.
        what: it is called, for messages, like "checkpoint".
    """
    content = read_json(path, what, ConfigurationError, most=LARGEST)
    if not isinstance(content, dict) or CHECKSUM not in content:
        raise ConfigurationError(f"{str(path)!r} is not a {what} of this version of geartrain")
    checksum = content.pop(CHECKSUM)
    if checksum != _checksum(content):
        raise ConfigurationError(f"the {what} {str(path)!r} is damaged: it is not as it was written")
    return content


def _checksum(content: Any) -> str:
    return hashlib.sha256(_line(content).encode()).hexdigest()


def _line(value: Any) -> str:
    return json.dumps(plain(value), allow_nan=False, separators=(",", ":"))


def _step_rows(rank: RankSplit) -> Iterator[dict[str, Any]]:
    for step in rank.steps:
        shares = step.shares
        yield {
            "rank": rank.rank,
            "step": step.step,
            "loss": step.values.get("loss"),
            "begin": shares.begin,
            "end": shares.end,
            "time": shares.time,
            "compute": shares.compute,
            "communication": shares.wire,
            "wait": shares.wait,
            "exposed_communication": shares.exposed_communication,
            "hidden_communication": shares.hidden_communication,
            "bytes": shares.bytes_sent,
            "messages": shares.messages,
            **{key: value for key, value in step.values.items() if key != "loss"},
        }
