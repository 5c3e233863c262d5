"""Reads what the main node trains, before another node starts its workers."""

from __future__ import annotations

from contextlib import closing

from geartrain.common.errors import RunError
from geartrain.common.job_record import JobSpec, Member
from geartrain.common.progress import note_progress
from geartrain.elastic.log import JobLog
from geartrain.elastic.participant import Participant
from geartrain.elastic.presence import Activity
from geartrain.elastic.protocol import JobLostError, random_id
from geartrain.network.client import Client
from geartrain.network.invite import Invite

_POLL_SECONDS = 0.1


def look_up_job(invite: Invite, timeout: float) -> JobSpec:
    """Do what `ElasticNode.wait_for_job` does, for `timeout` seconds at most."""
    node = Member(id=random_id(), name=invite.machine_name)
    with closing(Client(invite, node.id, "node")) as client:
        participant = Participant(client, node, timeout=timeout)
        log = JobLog(participant)
        try:
            while (spec := participant.poll_job()) is None:
                note_progress()
                participant.tick(Activity.WAITING)
                log.update()
                client.wait(_POLL_SECONDS)
        except JobLostError as error:
            raise RunError("this node could not join the job: {}", str(error)) from None
        finally:
            participant.leave()
    return spec
