"""Reads a CSV file of the nodes' availability and bandwidth, as the events of a cluster.

time,node,available,bandwidth
0 s,phone-0,1,20 Mbit/s
90 s,phone-0,0,                 it completes its round, and then leaves
5 min,phone-0,1,2 Mbit/s

A value holds until the node's next one, and an empty cell changes nothing. A node is available until a row says
otherwise. A bandwidth limits both directions of the node's link, and cannot raise them.
"""

from __future__ import annotations

import csv
import math
from collections.abc import Mapping
from dataclasses import dataclass

from geartrain.common.errors import ClusterError, UnknownNameError
from geartrain.common.units import BANDWIDTH, TIME
from geartrain.simulator.cluster.injected_faults import FaultAction, InjectedFault
from geartrain.simulator.cluster.spec import Cluster

_COLUMNS = ("time", "node", "available", "bandwidth")
_TRUTH_VALUES = {"1": True, "true": True, "0": False, "false": False}


@dataclass(frozen=True)
class _Row:
    time: float
    node: int
    available: bool | None
    bandwidth: float | None


def parse_availability(text: str, location: str, cluster: Cluster) -> list[InjectedFault]:
    """Return the events that the CSV `text` describes. Raises a `ClusterError` that names the first invalid row."""
    reader = csv.reader(text.splitlines())
    rows_by_node: dict[int, list[_Row]] = {}
    try:
        header = [name.strip() for name in next(reader, [])]
        _check_header(header)
        for cells in reader:
            if not any(cell.strip() for cell in cells):
                continue
            if len(cells) != len(header):
                raise ValueError(f"it has {len(cells)} cell(s); expected {len(header)}: {', '.join(header)}")
            row = _parse_row({name: cell.strip() for name, cell in zip(header, cells, strict=True)}, cluster)
            rows = rows_by_node.setdefault(row.node, [])
            if rows and row.time <= rows[-1].time:
                raise ValueError(f"its time is not after that of the previous row of {cluster.node_name(row.node)}")
            rows.append(row)
    except (ValueError, UnknownNameError, csv.Error) as error:
        raise ClusterError(f"{location}, row {max(1, reader.line_num)}: {error}") from error

    events = []
    for node, rows in rows_by_node.items():
        events += _events_of_node(node, rows)
    return events


def _check_header(header: list[str]) -> None:
    names = set(header)
    if len(names) != len(header) or not {"time", "node"} < names <= set(_COLUMNS):
        raise ValueError(f"the columns are {header}; expected time and node, with available, bandwidth or both")


def _parse_row(cells: Mapping[str, str], cluster: Cluster) -> _Row:
    try:
        time = float(cells["time"])  # seconds
    except ValueError:
        time = TIME.parse(cells["time"])
    if not 0 <= time < math.inf:
        raise ValueError(f"time is {cells['time']!r}; give 0 or more seconds")
    nodes = cluster.find(int(cells["node"]) if cells["node"].isdecimal() else cells["node"])
    if nodes.stop - nodes.start != 1:
        raise ValueError(f"{cells['node']!r} names several nodes; give one, like {cluster.node_name(nodes.start)!r}")

    available = None
    if cells.get("available"):
        available = _TRUTH_VALUES.get(cells["available"].lower())
        if available is None:
            raise ValueError(f"available is {cells['available']!r}; give 1 or 0")
    bandwidth = None
    if cells.get("bandwidth"):
        bandwidth = BANDWIDTH.parse(cells["bandwidth"])
        if bandwidth <= 0:
            raise ValueError("the bandwidth is 0; for an outage, leave it empty and set available to 0")
    return _Row(time, nodes.start, available, bandwidth)


def _events_of_node(node: int, rows: list[_Row]) -> list[InjectedFault]:
    events = []
    is_available = True
    for row in rows:
        if row.available not in (None, is_available):
            is_available = not is_available
            action = FaultAction("joins" if is_available else "leaves")
            events.append(InjectedFault(at=row.time, node=node, action=action))
    limits = [(row.time, row.bandwidth) for row in rows if row.bandwidth is not None]
    ends = [time for time, _ in limits[1:]] + [math.inf]
    for (time, bandwidth), end in zip(limits, ends, strict=False):
        events.append(InjectedFault(at=time, link=node, action=FaultAction("bandwidth", bandwidth, end - time)))
    return events
