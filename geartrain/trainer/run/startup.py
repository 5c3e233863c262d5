"""`Startup`: what was found out about a run before it starts."""

from __future__ import annotations

from dataclasses import dataclass, replace

from geartrain.checkpoint.disks import SHARED_DISK, Disks
from geartrain.checkpoint.files import CheckpointMetadata


@dataclass(frozen=True, kw_only=True)
class Startup:
    """The results of validating a run's task and of inspecting its output folder.

    Attributes:
        checkpoint: The checkpoint to resume from; see `with_resume_point`.
        resumes_own_state: See `CheckpointConfig`.
        disks: Which processes of the launch see the same output folder.
        remote_ranks: The processes that reach it through rank 0 instead; see `share_folder`.
        notes: What to show before the run, and to keep with its result.
        warnings: What qualifies the result's first line; see `RunResult.warnings`.
        config_file: The text of the config file that repeats the training, if one is saved.
    """

    checkpoint: CheckpointMetadata | None = None
    resumes_own_state: bool = False
    disks: Disks = SHARED_DISK
    remote_ranks: tuple[int, ...] = ()
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    config_file: str | None = None

    def with_notes(self, *notes: str) -> Startup:
        """Return a copy with further notes."""
        return replace(self, notes=(*self.notes, *notes))
