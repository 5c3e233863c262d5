"""Whether a thread waits for something: it sleeps, and has not run since somebody looked last."""

from __future__ import annotations

from pathlib import Path


def asleep(thread: int, process: int | str = "self") -> str:
    """A mark that stays the same while a thread (the system's number) sleeps; empty for one that runs or wants to.

    Sleeping at one moment says little: a thread that computes does so for as long as another holds Python's lock.
    """
    folder = Path(f"/proc/{process}/task/{thread}")
    try:
        state = (folder / "stat").read_text().rpartition(")")[2].split()[0]
        return (folder / "schedstat").read_text() if state == "S" else ""
    except OSError:
        return ""
