import socket

import pytest

from geartrain.engines.launch.watchdog.connections import moved, reverse


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::ffff:127.0.0.1")])
def test_both_ends_of_a_connection_tell_its_bytes(family, host):
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket(family) as near:
        near.connect((host, server.getsockname()[1]))
        far, _ = server.accept()
        with far:
            before = moved()
            near.sendall(b"x" * 1000)
            far.recv(1000, socket.MSG_WAITALL)
            grown = {name: nbytes - before[name] for name, nbytes in moved().items() if nbytes != before.get(name)}
            assert len(grown) == 2 and all(1000 <= nbytes <= 1001 for nbytes in grown.values())
            assert {reverse(name) for name in grown} == set(grown)


def test_what_is_no_tcp_connection_is_left_out():
    before = moved()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as datagrams, socket.create_server(("127.0.0.1", 0)):
        datagrams.bind(("127.0.0.1", 0))
        one, other = socket.socketpair()
        with one, other:
            assert moved() == before
