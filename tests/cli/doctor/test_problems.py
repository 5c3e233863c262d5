"""Tests the diagnoses of `geartrain doctor` on synthetic data and on network namespaces."""

import itertools
import json
import sys
from dataclasses import replace

import pytest

from geartrain.cli.doctor.connectivity import ProbeServer, check_reachability, measure_bandwidth
from geartrain.cli.doctor.machine_info import MachineInfo
from geartrain.cli.doctor.problems import find_problems
from geartrain.simulator.cluster.round_robin import round_robin_pairs
from tests.simulator.emulated import namespace_hosts

MACHINES = [
    MachineInfo(
        name=f"node-{number}",
        interfaces={"lo": "127.0.0.1", "eth0": f"10.77.0.{number + 1}", "eth1": f"10.90.{number}.1"},
        default="eth0",
        requested_interface="",
        link_bandwidths={},
        ports=(32768, 60999),
        versions={"torch": "2.13.0"},
        devices=(),
    )
    for number in range(3)
]
PAIRS = list(itertools.permutations(range(3), 2))
UNIFORM_BANDWIDTHS = dict.fromkeys(PAIRS, 1.25e9)


def with_changes(number, **values):
    return [replace(machine, **values) if at == number else machine for at, machine in enumerate(MACHINES)]


def unreachable_pairs(*machines):
    return {(source, target): "no answer" for source, target in PAIRS if target in machines}


@pytest.mark.parametrize(
    ("machines", "unreachable", "speeds", "found"),
    [
        (MACHINES, {}, UNIFORM_BANDWIDTHS, []),
        (
            with_changes(1, requested_interface="eth1"),
            unreachable_pairs(1),
            UNIFORM_BANDWIDTHS,
            ["node-1: wrong interface: GLOO_SOCKET_IFNAME=eth1, but no other"],
        ),
        (
            with_changes(1, requested_interface="ib0"),
            {},
            UNIFORM_BANDWIDTHS,
            ["node-1: wrong interface: GLOO_SOCKET_IFNAME=ib0, but no interface with that name"],
        ),
        (
            with_changes(1, requested_interface="eth1"),
            {},
            UNIFORM_BANDWIDTHS,
            [],
        ),  # another network that joins them, too
        (
            MACHINES,
            unreachable_pairs(2),
            UNIFORM_BANDWIDTHS,
            ["node-2: blocked port: no other machine can connect to 10.77.0.3 (no answer)"],
        ),
        (
            MACHINES,
            {(0, 1): "refused"},
            UNIFORM_BANDWIDTHS,
            ["node-1: blocked port: node-0 cannot connect to 10.77.0.2 (refused)"],
        ),
        # A machine firewalled in both directions is reported, but the machines it cannot reach are not.
        (MACHINES, {**unreachable_pairs(2), (2, 0): "x", (2, 1): "x"}, {}, ["node-2: blocked port: no other machine"]),
        (
            MACHINES,
            {},
            {**UNIFORM_BANDWIDTHS, (0, 1): 1e6},
            ["node-0 to node-1: slow link: 8 Mbit/s, compared with 10"],
        ),
        (
            MACHINES,
            {},
            {**UNIFORM_BANDWIDTHS, (2, 0): 1e6, (2, 1): 2e6},
            ["node-2: slow link: what it sends reaches at most 16 Mbit/s"],
        ),
        (
            with_changes(0, versions={"torch": "2.9.1"}),
            {},
            UNIFORM_BANDWIDTHS,
            ["different versions of torch: 2.9.1 on node-0; 2.13.0 on"],
        ),
        (
            with_changes(2, clock_offset=-40.0),
            {},
            UNIFORM_BANDWIDTHS,
            ["node-2: its clock is 40 s behind that of node-0"],
        ),
        (
            with_changes(2, devices=("H100",)),
            {},
            UNIFORM_BANDWIDTHS,
            ["different CUDA devices: node-0 has none; node-1 has none; node-2"],
        ),
    ],
)
def test_each_problem_is_reported_once(machines, unreachable, speeds, found):
    lines = find_problems(machines, unreachable, speeds)
    assert len(lines) == len(found), lines
    assert all(line.startswith(begin) for line, begin in zip(lines, found, strict=True)), lines


@pytest.mark.parametrize("number", [1, 2, 5, 8])
def test_rounds_cover_all_pairs_with_each_machine_once_per_round(number):
    found = list(round_robin_pairs(number))
    for pairs in found:
        ends = [end for pair in pairs for end in pair]
        assert len(ends) == len(set(ends))
    every = {frozenset(pair) for pair in itertools.combinations(range(number), 2)}
    assert len(list(itertools.chain(*found))) == len(every) and set(map(frozenset, itertools.chain(*found))) == every


def test_probe_server_is_reachable_and_measurable():
    with ProbeServer("127.0.0.1") as listener:
        assert check_reachability([listener.endpoint]) == [""]
        there, back = measure_bandwidth(listener.endpoint)
        assert there > 0 and back > 0
    assert check_reachability([listener.endpoint]) == ["connection refused"]


@pytest.mark.emu
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.xdist_group("processes")
def test_a_blocked_port_a_slow_link_and_a_wrong_interface_are_found(tmp_path):
    command = [sys.executable, "-m", "geartrain", "doctor", "--json"]
    launch_env = {"WORLD_SIZE": "4", "MASTER_ADDR": "node-0", "MASTER_PORT": "29400"}
    more = [{}, {"closed": [30_000, 60_999]}, {"rate": 1e6}, {"environ": {"GLOO_SOCKET_IFNAME": "eth1"}}]
    machines = [
        {"command": command, **one, "environ": {**launch_env, "RANK": str(rank), **one.get("environ", {})}}
        for rank, one in enumerate(more)
    ]
    (code, text, errors), *others = namespace_hosts.run(machines, tmp_path)
    assert code == 1 and others == [(0, "", "")] * 3, errors
    found = [line.split(":")[:2] for line in json.loads(text)["problems"]]
    assert found == [["node-3", " wrong interface"], ["node-1", " blocked port"], ["node-2", " slow link"]]
