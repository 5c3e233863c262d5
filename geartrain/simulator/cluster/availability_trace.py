"""Reads a CSV file of the nodes' availability and bandwidth, as the events of a cluster.

time,node,available,bandwidth
0 s,phone-0,1,20 Mbit/s
90 s,phone-0,0,                 it completes its round, and then leaves
5 min,phone-0,1,2 Mbit/s

A value holds until the node's next one, and an empty cell changes nothing. A node is available until a row says
otherwise. A bandwidth limits both directions of the node's link, and cannot raise them. Other columns are ignored.
"""

from __future__ import annotations

import csv
import difflib
import io
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass

from geartrain.common.errors import ClusterError, UnknownNameError
from geartrain.common.table_header import find_header
from geartrain.common.units import BANDWIDTH, TIME
from geartrain.simulator.cluster.injected_faults import FaultAction, InjectedFault
from geartrain.simulator.cluster.spec import Cluster

_COLUMNS = ("time", "node", "available", "bandwidth")
_TRUTH_VALUES = dict.fromkeys(("1", "1.0", "true", "yes"), True) | dict.fromkeys(("0", "0.0", "false", "no"), False)
_DECIMAL_COMMA = re.compile(r"(?<=\d),(?!\d{3}(?!\d))")  # before three digits, it may separate thousands
_THOUSANDS_POINT = re.compile(r"[1-9]\d{0,2}\.\d{3}(?!\d)")  # as spreadsheets that separate cells with ";" write it


@dataclass(frozen=True)
class _Row:
    time: float
    node: int
    available: bool | None
    bandwidth: float | None


def parse_availability(text: str, location: str, cluster: Cluster) -> list[InjectedFault]:
    """Return the events that the CSV `text` describes. Raises a `ClusterError` that names the first invalid row."""
    lines = io.StringIO(text, newline=None).readlines()
    rows_by_node: dict[int, list[_Row]] = {}
    number = 1
    try:
        header = find_header(lines, _COLUMNS)
        number += header.line
        _check_header(header.names)
        num_cells = 1 + max(index for index, name in enumerate(header.names) if name in _COLUMNS)
        reader = csv.reader(lines[header.line + 1 :], delimiter=header.separator, skipinitialspace=True)
        for cells in reader:
            number = header.line + 1 + reader.line_num
            if not any(cell.strip() for cell in cells):
                continue
            if len(cells) < num_cells or any(cell.strip() for cell in cells[len(header.names) :]):
                raise ValueError(
                    f"it has {len(cells)} cell(s); expected {len(header.names)}: {', '.join(header.names)}"
                )
            values = {name: cell.strip() for name, cell in zip(header.names, cells, strict=False)}
            for name in ("time", "bandwidth"):
                if header.separator == ";" and _THOUSANDS_POINT.match(values.get(name, "")):
                    raise ValueError(f"{values[name]!r} is ambiguous; remove its point, or add a fourth decimal")
            row = _parse_row(values, cluster)
            rows = rows_by_node.setdefault(row.node, [])
            if rows and row.time <= rows[-1].time:
                raise ValueError(f"its time is not after that of the previous row of {cluster.node_name(row.node)}")
            rows.append(row)
    except (ValueError, UnknownNameError, csv.Error) as error:
        raise ClusterError(f"{location}, row {number}: {error}") from error
    if not rows_by_node:  # as after a failed export; every node would silently be available
        raise ClusterError(f"{location} has no rows below its header")

    events = []
    for node, rows in rows_by_node.items():
        events += _events_of_node(node, rows)
    return events


def _check_header(header: tuple[str, ...]) -> None:
    used = [name for name in header if name in _COLUMNS]
    if len(set(used)) != len(used) or not {"time", "node"} < set(used):
        raise ValueError(f"the columns are {list(header)}; expected time and node, with available, bandwidth or both")
    missing = [name for name in _COLUMNS if name not in used]
    for name in header:
        # Ignoring a column like "bandwith" or "bandwidth (Mbit/s)" would lose its values.
        meant = [known for known in missing if known in name] or difflib.get_close_matches(name, missing, cutoff=0.75)
        if name not in used and meant:
            raise ValueError(f"the column {name!r} is unknown; name it {meant[0]!r}, or remove it")


def _parse_row(cells: Mapping[str, str], cluster: Cluster) -> _Row:
    time_text = _DECIMAL_COMMA.sub(".", cells["time"])
    try:
        time = float(time_text)  # seconds
    except ValueError:
        time = TIME.parse(time_text)
    if not 0 <= time < math.inf:
        raise ValueError(f"time is {cells['time']!r}; give 0 or more seconds")
    nodes = _find_nodes(cells["node"], cluster)
    if nodes.stop - nodes.start != 1:
        raise ValueError(f"{cells['node']!r} names several nodes; give one, like {cluster.node_name(nodes.start)!r}")

    available = None
    if cells.get("available"):
        available = _TRUTH_VALUES.get(cells["available"].lower())
        if available is None:
            raise ValueError(f"available is {cells['available']!r}; give 1 or 0")
    bandwidth = None
    if cells.get("bandwidth"):
        bandwidth = BANDWIDTH.parse(_DECIMAL_COMMA.sub(".", cells["bandwidth"]))
        if bandwidth <= 0:
            raise ValueError("the bandwidth is 0; for an outage, leave it empty and set available to 0")
    return _Row(time, nodes.start, available, bandwidth)


def _find_nodes(name: str, cluster: Cluster) -> range:
    if name.isdecimal():
        return cluster.find(int(name))
    group, dash, index = name.rpartition("-") if re.search(r"-\d+$", name) else (name, "", "")
    spellings = [known.name for known in cluster.nodes if known.name.lower() == group.lower()]
    return cluster.find(spellings[0] + dash + index if len(spellings) == 1 else name)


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
