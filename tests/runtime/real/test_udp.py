"""Tests that sockets with and without the kernel's offload interoperate."""

import itertools
import socket
import time
from unittest import mock

import numpy as np
import pytest

from geartrain.runtime.real import udp

WIDTH = 1000


def open_socket():
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    sock.bind(("127.0.0.1", 0))
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    return sock


def wrap_or_skip(offloads, sock, addresses):
    if offloads and not udp.enable_udp_offload(sock):
        pytest.skip("this kernel does not cut packets")
    with mock.patch.object(udp, "IS_LINUX", offloads):
        return udp.PacketSocket(sock, addresses, 20_000)


@pytest.mark.parametrize(("sender", "receiver"), [*itertools.product((True, False), repeat=2)])
def test_packets_arrive_as_they_were_sent(sender, receiver):
    with open_socket() as source, open_socket() as target:
        addresses = [source.getsockname(), target.getsockname()]
        outgoing = wrap_or_skip(sender, source, addresses)
        incoming = wrap_or_skip(receiver, target, addresses)
        long = np.arange(100 * WIDTH, dtype=np.uint64).view(np.uint8).reshape(-1, WIDTH)[:100]
        short = np.arange(48, dtype=np.uint8).reshape(3, 16)
        assert outgoing.send(1, long) == 100
        assert outgoing.send(1, short) == 3
        buffer = np.zeros((300, 1024), np.uint8)
        lengths = np.zeros(300, np.uint32)
        got = 0
        end = time.monotonic() + 10
        while got < 103 and time.monotonic() < end:
            got += incoming.receive(buffer[got:], lengths[got:])
        assert got == 103
        assert lengths[:103].tolist() == [WIDTH] * 100 + [16] * 3
        assert (buffer[:100, :WIDTH] == long).all() and (buffer[100:103, :16] == short).all()
        assert incoming.receive(buffer, lengths) == 0


@pytest.mark.parametrize("offloads", [True, False])
def test_full_send_buffer_returns_count_without_error(offloads):
    with open_socket() as source, open_socket() as target:
        source.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        outgoing = wrap_or_skip(offloads, source, [target.getsockname()])
        packets = np.zeros((500, WIDTH), np.uint8)
        assert 0 < outgoing.send(0, packets) <= 500
