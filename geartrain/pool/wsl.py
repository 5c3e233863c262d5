"""Explains how other machines can reach a server inside the Windows Subsystem for Linux."""

from __future__ import annotations

import os
import platform
import subprocess

from geartrain.common.result import Paragraph

_WSL_CREATOR_ID = "{40E0AC32-46A5-438A-A0B2-2B479E8F2E90}"  # by which Hyper-V's firewall knows WSL


def is_wsl() -> bool:
    """Return whether this process runs inside WSL. Under sudo or SSH, only the kernel's name tells."""
    return "WSL_DISTRO_NAME" in os.environ or "microsoft" in platform.release().lower()


def steps_to_open_port(name: str, own_address: str, port: int) -> list[Paragraph]:
    """Return what the user must do on Windows so that the machine `name` reaches `port`."""
    mode = _networking_mode()
    allow = f"netsh advfirewall firewall add rule name=geartrain dir=in action=allow protocol=TCP localport={port}"
    if mode == "mirrored":
        allow = (
            "New-NetFirewallHyperVRule -Name geartrain -DisplayName geartrain -Direction Inbound "
            f"-VMCreatorId '{_WSL_CREATOR_ID}' -Protocol TCP -LocalPorts {port}"
        )
    if mode in ("mirrored", "wsl1", "bridged"):
        return [
            Paragraph("This is WSL. To open the port, run this once in PowerShell, as administrator:"),
            Paragraph(f"  {allow}", "code"),
        ]
    forward = f"netsh interface portproxy add v4tov4 listenport={port} connectport={port} connectaddress={own_address}"
    return [
        Paragraph(f"This is WSL behind NAT, so {name} cannot reach it yet. In PowerShell, as administrator, run:"),
        Paragraph(f"  {forward}\n  {allow}", "code"),
        Paragraph("Then look up the IPv4 address of Windows with `ipconfig`, and get the invite for it here:"),
        Paragraph(f"  geartrain invite {name} --address WINDOWS_ADDRESS", "code"),
        Paragraph(
            "The first command must be repeated when WSL restarts with another address. On Windows 11, avoid that "
            "with `networkingMode=mirrored` under `[wsl2]` in %UserProfile%\\.wslconfig. "
            "Then run `wsl --shutdown`, and invite again."
        ),
    ]


def _networking_mode() -> str:
    try:
        return subprocess.check_output(
            ["wslinfo", "--networking-mode"], text=True, timeout=5, stderr=subprocess.DEVNULL
        ).strip()
    except (OSError, subprocess.SubprocessError):  # releases without wslinfo have no mirrored mode either
        return "wsl1" if platform.release().endswith("-Microsoft") else "nat"
