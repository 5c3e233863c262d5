"""`geartrain doctor`: what it makes of what machines say, and what it finds between machines that are namespaces."""

import itertools
import json
import sys
from dataclasses import replace

import pytest

from geartrain.engines.doctor.machine import Machine
from geartrain.engines.doctor.problems import problems
from geartrain.engines.doctor.wires import Listener, knock, rates
from geartrain.perf.cluster.round_robin import rounds
from tests.engines.emulated import wired

MACHINES = [
    Machine(
        name=f"node-{number}",
        interfaces={"lo": "127.0.0.1", "eth0": f"10.77.0.{number + 1}", "eth1": f"10.90.{number}.1"},
        default="eth0",
        asked="",
        rates={},
        ports=(32768, 60999),
        versions={"torch": "2.13.0"},
        devices=(),
    )
    for number in range(3)
]
PAIRS = list(itertools.permutations(range(3), 2))
EVEN = dict.fromkeys(PAIRS, 1.25e9)


def changed(number, **values):
    return [replace(machine, **values) if at == number else machine for at, machine in enumerate(MACHINES)]


def shut(*machines):
    return {(source, target): "no answer" for source, target in PAIRS if target in machines}


@pytest.mark.parametrize(
    ("machines", "unreached", "speeds", "found"),
    [
        (MACHINES, {}, EVEN, []),
        (changed(1, asked="eth1"), shut(1), EVEN, ["node-1: wrong interface: GLOO_SOCKET_IFNAME=eth1, but no other"]),
        (changed(1, asked="ib0"), {}, EVEN, ["node-1: wrong interface: GLOO_SOCKET_IFNAME=ib0, but it has none"]),
        (changed(1, asked="eth1"), {}, EVEN, []),  # another network that joins them, too
        (MACHINES, shut(2), EVEN, ["node-2: blocked port: no other machine can connect to 10.77.0.3 (no answer)"]),
        (MACHINES, {(0, 1): "refused"}, EVEN, ["node-1: blocked port: node-0 cannot connect to 10.77.0.2 (refused)"]),
        # Behind a firewall that closes both ways a machine is told of, and not those that it does not reach.
        (MACHINES, {**shut(2), (2, 0): "x", (2, 1): "x"}, {}, ["node-2: blocked port: no other machine"]),
        (MACHINES, {}, {**EVEN, (0, 1): 1e6}, ["node-0 to node-1: slow link: 8 Mbit/s, between other machines at 10"]),
        (MACHINES, {}, {**EVEN, (2, 0): 1e6, (2, 1): 2e6}, ["node-2: slow link: what it sends arrives at 16 Mbit/s"]),
        (
            changed(0, versions={"torch": "2.9.1"}),
            {},
            EVEN,
            ["different versions of torch: 2.9.1 on node-0; 2.13.0 on"],
        ),
        (changed(2, ahead=-40.0), {}, EVEN, ["node-2: its clock is 40 s behind that of node-0"]),
        (changed(2, devices=("H100",)), {}, EVEN, ["different CUDA devices: node-0 has none; node-1 has none; node-2"]),
    ],
)
def test_what_is_wrong_is_named_once(machines, unreached, speeds, found):
    lines = problems(machines, unreached, speeds)
    assert len(lines) == len(found), lines
    assert all(line.startswith(begin) for line, begin in zip(lines, found, strict=True)), lines


@pytest.mark.parametrize("number", [1, 2, 5, 8])
def test_pairs_are_measured_in_rounds_in_which_no_machine_is_twice(number):
    found = list(rounds(number))
    for pairs in found:
        ends = [end for pair in pairs for end in pair]
        assert len(ends) == len(set(ends))
    every = {frozenset(pair) for pair in itertools.combinations(range(number), 2)}
    assert len(list(itertools.chain(*found))) == len(every) and set(map(frozenset, itertools.chain(*found))) == every


def test_a_listener_is_reached_and_measured():
    with Listener("127.0.0.1") as listener:
        assert knock([listener.door]) == [""]
        there, back = rates(listener.door)
        assert there > 0 and back > 0
    assert knock([listener.door]) == ["connection refused"]


@pytest.mark.emu
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.xdist_group("processes")
def test_a_blocked_port_a_slow_link_and_a_wrong_interface_are_found(tmp_path):
    command = [sys.executable, "-m", "geartrain", "doctor", "--json"]
    told = {"WORLD_SIZE": "4", "MASTER_ADDR": "node-0", "MASTER_PORT": "29400"}
    more = [{}, {"closed": [30_000, 60_999]}, {"rate": 1e6}, {"environ": {"GLOO_SOCKET_IFNAME": "eth1"}}]
    machines = [
        {"command": command, **one, "environ": {**told, "RANK": str(rank), **one.get("environ", {})}}
        for rank, one in enumerate(more)
    ]
    (code, text, errors), *others = wired.run(machines, tmp_path)
    assert code == 1 and others == [(0, "", "")] * 3, errors
    found = [line.split(":")[:2] for line in json.loads(text)["problems"]]
    assert found == [["node-3", " wrong interface"], ["node-1", " blocked port"], ["node-2", " slow link"]]
