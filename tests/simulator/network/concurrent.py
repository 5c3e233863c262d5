"""The time of one collective that several groups run at once."""

from geartrain.simulator.network.transfer_times import route_collective, time_with_link_contention


def concurrent_collectives_time(placement, kind, nbytes, groups, element_size=1):
    """Return the seconds until all `groups` of ranks finish the same collective while they share links."""
    collectives = [
        route_collective(placement, kind, tuple(ranks), nbytes, element_size=element_size) for ranks in groups
    ]
    return time_with_link_contention(placement, collectives).seconds
