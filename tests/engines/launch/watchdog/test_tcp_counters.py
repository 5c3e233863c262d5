import socket

import pytest

from geartrain.engines.launch.watchdog.tcp_counters import bytes_by_connection, reverse_connection_key


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::ffff:127.0.0.1")])
def test_both_endpoints_report_byte_counts(family, host):
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket(family) as near:
        near.connect((host, server.getsockname()[1]))
        far, _ = server.accept()
        with far:
            before = bytes_by_connection()
            near.sendall(b"x" * 1000)
            far.recv(1000, socket.MSG_WAITALL)
            grown = {
                name: nbytes - before[name]
                for name, nbytes in bytes_by_connection().items()
                if nbytes != before.get(name)
            }
            assert len(grown) == 2 and all(1000 <= nbytes <= 1001 for nbytes in grown.values())
            assert {reverse_connection_key(name) for name in grown} == set(grown)


def test_sockets_without_tcp_connection_are_ignored():
    before = bytes_by_connection()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as datagrams, socket.create_server(("127.0.0.1", 0)):
        datagrams.bind(("127.0.0.1", 0))
        one, other = socket.socketpair()
        with one, other:
            assert bytes_by_connection() == before
