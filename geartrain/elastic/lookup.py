"""Reads what a job trains, before a node starts its workers."""

from __future__ import annotations

import time
from contextlib import closing

from geartrain.common.job_record import JobSpec
from geartrain.elastic.client import Client
from geartrain.elastic.invite import Invite
from geartrain.elastic.presence import worker_address
from geartrain.elastic.protocol import parse_record, random_id

_TIMEOUT_SECONDS = 10.0
_POLL_SECONDS = 0.1


def look_up_job(invite: Invite) -> JobSpec | None:
    """Return the job on the server. None if there is none yet, or if the server does not answer soon."""
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    with closing(Client(invite, worker_address(random_id()))) as client:
        while time.monotonic() < deadline:
            entry = client.read()
            if entry is not None:
                record = parse_record(entry.value)
                return None if record is None else record.spec
            client.wait(_POLL_SECONDS)
    return None
