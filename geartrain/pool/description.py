"""Describes this machine and its link to the server for `geartrain status`. It does not import PyTorch."""

from __future__ import annotations

import importlib.metadata
import os
import platform
import subprocess
import threading
from contextlib import suppress

import psutil

from geartrain.common.errors import RunError
from geartrain.elastic.presence import MachineDescription
from geartrain.network.connection import ServerConnection
from geartrain.network.invite import Invite, is_loopback
from geartrain.network.probe import probe_server_link

_PROBE_BYTES = 2**22
_PROBE_SECONDS = 0.25


def describe_hardware() -> MachineDescription:
    """Return the device on which a script would train, and its memory."""
    build = _torch_build()
    host_memory = psutil.virtual_memory().total
    if gpus := ([] if build == "cpu" else _nvidia_gpus()):
        names = [name for name, _ in gpus]
        labels = [name if names.count(name) == 1 else f"{names.count(name)} x {name}" for name in dict.fromkeys(names)]
        return MachineDescription(device=", ".join(labels), memory=sum(memory for _, memory in gpus))
    if build.startswith("rocm") and os.path.exists("/dev/kfd"):
        return MachineDescription(device="AMD GPU")
    if (platform.system(), platform.machine()) == ("Darwin", "arm64"):
        return MachineDescription(device="Apple GPU", memory=host_memory)
    return MachineDescription(device="CPU", memory=host_memory)


def _torch_build() -> str:
    try:
        return importlib.metadata.version("torch").partition("+")[2]
    except importlib.metadata.PackageNotFoundError:  # scripts then use another environment
        return ""


def _nvidia_gpus() -> list[tuple[str, int]]:
    """Return the name and the bytes of each GPU that CUDA may use."""
    command = ["nvidia-smi", "--query-gpu=index,uuid,name,memory.total", "--format=csv,noheader,nounits"]
    try:
        listing = subprocess.check_output(command, text=True, timeout=10, stderr=subprocess.DEVNULL)
    except (OSError, subprocess.SubprocessError):
        return []
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    selected = None if visible is None else [word.strip() for word in visible.split(",")]
    gpus = []
    for row in (line.split(", ") for line in listing.splitlines() if line.count(", ") == 3):
        index, uuid, name, mebibytes = row
        if selected is None or any(
            word == index or (word[:4] == "GPU-" and uuid.startswith(word)) for word in selected
        ):
            memory = int(mebibytes) * 2**20 if mebibytes.isdigit() else 0  # it is "[N/A]" with unified memory
            gpus.append((name.removeprefix("NVIDIA ").removeprefix("GeForce "), memory))
    return gpus


class Describer:
    """Keeps the description of a joined machine current. It measures the link once for each address."""

    def __init__(self, invite: Invite) -> None:
        self._invite = invite
        self._hardware = describe_hardware()
        self._measured_address: str | None = None
        self._link_speed: float | None = None

    def describe(self, connection: ServerConnection | None, *, is_idle: bool) -> MachineDescription:
        """Return what is known now. A measurement would disturb a job, so it begins only if `is_idle`."""
        if connection is None or not connection.is_connected:
            return self._hardware
        address = connection.own_host
        if is_loopback(address):
            return self._hardware.replace(address=address, route="local")
        if is_idle and address != self._measured_address:
            self._measured_address = address
            self._link_speed = None
            threading.Thread(target=self._measure_link, name="link probe", daemon=True).start()
        return self._hardware.replace(address=address, route="relay", link_speed=self._link_speed)

    def _measure_link(self) -> None:
        with suppress(RunError, RuntimeError):  # the second is from a channel that closes as `join` ends
            self._link_speed = probe_server_link(self._invite, _PROBE_BYTES, _PROBE_SECONDS).bandwidth
