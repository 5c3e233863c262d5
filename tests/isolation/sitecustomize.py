"""Refuses a Python process the machine's datasets and network.

The quick tier puts this folder on PYTHONPATH, so that every process of a test imports this file as it starts.
"""

import os
import sys

DATA_FOLDERS = ("/usr/share/datasets/", "/usr/share/doc/", "/usr/share/dict/", "/usr/local/share/")
"""Where system packages put data. The folders themselves may be opened, as Landlock rules need."""

_FILE_EVENTS = frozenset({"open", "os.listdir", "os.scandir"})
_ADDRESS_EVENTS = frozenset({"socket.connect", "socket.sendto"})
_EVENTS = _FILE_EVENTS | _ADDRESS_EVENTS | {"socket.getaddrinfo", "socket.gethostbyname"}


class IsolationError(BaseException):
    """A quick test needs something that a fresh machine lacks. No `except Exception` can hide this."""


def refuse_machine(event: str, arguments: tuple) -> None:
    """The audit hook."""
    if event not in _EVENTS:
        return
    if event in _FILE_EVENTS:
        path = arguments[0]
        if isinstance(path, str | bytes | os.PathLike) and os.fsdecode(path).startswith(DATA_FOLDERS):
            _refuse(f"reads {os.fsdecode(path)}")
    elif event in _ADDRESS_EVENTS:
        address = arguments[1]
        if isinstance(address, tuple) and isinstance(address[0], str):  # not a Unix or netlink socket
            _check_host(address[0])
    elif arguments[0]:
        _check_host(os.fsdecode(arguments[0]))


def _check_host(host: str) -> None:
    local_names = ("", "0.0.0.0", "::", "::1", "localhost", os.uname().nodename)
    if host not in local_names and not host.startswith("127."):
        _refuse(f"connects to {host}")


def _refuse(action: str) -> None:
    raise IsolationError(
        f"this test {action}, but `make test` has no datasets and no network. "
        "Give the test data of its own, or mark it `extended`."
    )


if __name__ == "sitecustomize":
    sys.addaudithook(refuse_machine)
