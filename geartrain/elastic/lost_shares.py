"""Finds the samples of a step that no member has delivered, and decides how the job makes up for them.

A node may fail, have its update rejected, or skip its batch. Its round is committed in any case:

    the members are still in that step    the commit is void, and they repeat the step with new shares
    they have gone on, with look-ahead    the commit lists the samples as lost, and the main node adds them to a step

A step whose loss has just changed is void too, since no test has divided that loss. The main node repeats it alone.

A loop takes part by reporting its share. One with local steps or local data cannot, and its samples are dropped.
"""

from __future__ import annotations

from collections.abc import Mapping

from geartrain.common.job_record import JobRecord, Report, SharePiece
from geartrain.elastic.record_shares import assign_shares


def review_delivery(record: JobRecord, reports: Mapping[str, Report], *, has_new_loss: bool = False) -> JobRecord:
    """Return the record of a round that is being committed, with its `lost` and `is_repeated`."""
    record = record.replace(lost=(), is_repeated=False)
    main = reports[record.main_id]
    if main.share is None or main.has_skipped or any(report.has_overflow for report in reports.values()):
        return record  # alone, the script would not have trained on this step either

    can_repeat = main.can_repeat and not any(report.is_delayed for report in reports.values())
    is_divided = not record.are_shares_whole and len(main.share.positions) < (record.spec.batch or 0)
    if has_new_loss and is_divided and can_repeat:
        others = (member.replace(is_verified=False) for member in record.members[1:])
        alone = record.replace(members=(record.main, *others), is_repeated=True)
        if _can_take_batch(alone):
            return alone

    delivered = []
    members = []
    for member in record.members:
        report = reports[member.id]
        share = report.share
        has_delivered = not (member.strikes or report.has_skipped)
        if share is not None and share.step == main.share.step and has_delivered:
            delivered.append(share)
        members.append(member.replace(is_muted=True) if share and share.positions and not has_delivered else member)
    lost = _gaps(delivered, main.share.step, record.spec.batch or 0)
    if not lost and not main.owes_samples:
        return record

    if can_repeat:
        repeated = record.replace(members=tuple(members), is_repeated=True)
        if _can_take_batch(repeated):
            return repeated
    return record.replace(lost=lost) if _can_take_batch(record) else record


def _gaps(pieces: list[SharePiece], step: int, batch: int) -> tuple[SharePiece, ...]:
    gaps = []
    position = 0
    for start, stop in [*sorted((piece.start, piece.stop) for piece in pieces if piece.positions), (batch, batch)]:
        if start > position:
            gaps.append(SharePiece(step=step, start=position, stop=min(start, batch)))
        position = max(position, stop)
    return tuple(gaps)


def _can_take_batch(record: JobRecord) -> bool:
    """Members whose limits add up to less than a batch drop the rest of every step, and are told so."""
    members = assign_shares(record.replace(is_delayed=False)).members
    return sum(len(member.share) for member in members if not member.is_muted) == record.spec.batch
