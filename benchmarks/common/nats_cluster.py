"""NATS servers as an administrator would run them, alone or as a cluster, with the means to damage them."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from geartrain.elastic.credentials import SERVER_NAME, create_credentials
from geartrain.elastic.invite import Invite
from geartrain.elastic.server import find_nats_server


class NatsCluster:
    """A context manager that runs `count` servers on one machine. It does not wait until they are ready.

    Args:
        folder: For their configurations, stores and logs.
        address: The IP address on which they accept clients.
        prefix: Words before each command, such as `Wan.prefix(ROUTER)`.
    """

    def __init__(self, folder: Path, count: int, address: str = "127.0.0.1", prefix: Sequence[str] = ()) -> None:
        self.processes: dict[int, subprocess.Popen] = {}
        self._folder = folder
        self._prefix = prefix
        ports = _free_ports(2 * count)
        servers = tuple(f"{address}:{port}" for port in ports[:count])
        routes = [f"127.0.0.1:{port}" for port in ports[count:]]
        credentials = create_credentials()
        certificate = folder / "server.pem"
        certificate.write_text(credentials.private_key + credentials.certificate)
        self.invite = Invite(servers, "job", credentials.certificate, credentials.token, server_name=SERVER_NAME)
        for index in range(count):
            lines = [
                f"server_name: server{index}",
                f'listen: "{servers[index]}"',
                f'authorization {{ token: "{self.invite.token}", timeout: 10 }}',
                f'tls {{ cert_file: "{certificate}", key_file: "{certificate}", timeout: 10 }}',
                f'jetstream {{ store_dir: "{self.store(index)}" }}',
            ]
            if count > 1:
                urls = ", ".join(f'"nats://{route}"' for route in routes)
                lines.append(f'cluster {{ name: cluster, listen: "{routes[index]}", routes: [{urls}] }}')
            (folder / f"server{index}.conf").write_text("\n".join(lines) + "\n")

    def __enter__(self) -> NatsCluster:
        for index in range(len(self.invite.servers)):
            self.start(index)
        return self

    def __exit__(self, *_: object) -> None:
        for index in self.processes:
            self.kill(index)

    def store(self, index: int) -> Path:
        """Return the folder in which a server keeps the record."""
        return self._folder / f"store{index}"

    def start(self, index: int) -> None:
        """Start a server that is not running."""
        stem = self._folder / f"server{index}"
        command = [*self._prefix, find_nats_server(), "--config", f"{stem}.conf", "--log", f"{stem}.log"]
        self.processes[index] = subprocess.Popen(command)

    def kill(self, index: int) -> None:
        """End a server without warning."""
        self.processes[index].kill()
        self.processes[index].wait()


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]
