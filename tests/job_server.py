"""A real server of an elastic job on loopback, for the fixture `job_server`."""

import os
from pathlib import Path

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.pool.nats_program import find_nats_server
from geartrain.pool.server import JobServer, serve


def require_nats_server() -> str:
    """Return the path of `nats-server`. Without it, skip the test, or fail it in CI."""
    try:
        return find_nats_server()
    except ConfigurationError as error:
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up(str(error))


def start_server(folder: Path, min_nodes: int = 1) -> JobServer:
    """Start a server on a free port. Use the result as a context manager."""
    require_nats_server()
    return serve("127.0.0.1:0", folder, min_nodes=min_nodes)
