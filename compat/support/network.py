"""Adapts the ports and certificates of an unpacked cluster to this machine and date."""

import contextlib
import re
import secrets
import shutil
import socket
import time
from pathlib import Path
from typing import Any

_LOOPBACK_ADDRESS = re.compile(r"(127\.0\.0\.1:)(\d+)")


def free_ports(count: int) -> list[int]:
    """Return unused loopback ports below the ephemeral range, so that no client socket takes them."""
    ports: set[int] = set()
    while len(ports) < count:
        port = 10_240 + secrets.randbelow(21_000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("127.0.0.1", port))
            ports.add(port)
    return sorted(ports)


def take_free_ports(folder: Path, *participants: Path) -> None:
    """Replace the ports in an unpacked cluster's settings with ports that are free on this machine."""
    files = [*sorted(folder.glob("*.toml")), *(parent / "cleancut.json" for parent in (folder, *participants))]
    old = sorted({match[2] for file in files for match in _LOOPBACK_ADDRESS.finditer(file.read_text())})
    new = dict(zip(old, free_ports(len(old)), strict=True))
    for file in files:
        file.write_text(_LOOPBACK_ADDRESS.sub(lambda match: f"{match[1]}{new[match[2]]}", file.read_text()))


def renew_certificates(folder: Path, expected: dict[str, Any]) -> None:
    """Replace a fixture's Raft certificates if today is outside their ten years of validity."""
    names = [file.stem for file in folder.glob("c?.toml")]
    age_days = (time.time() - expected["made_at"]) / 86400
    # Certificates are backdated by one day.
    if len(names) <= 1 or -0.9 < age_days < 3600:
        return
    from coordinator import make_certificates
    from protocol import CoordinatorId

    print("the fixture's certificates are not valid today; using new ones for this run", flush=True)
    shutil.rmtree(folder / "tls")
    make_certificates(folder / "tls", {CoordinatorId(name): ["127.0.0.1"] for name in names}, cluster=folder.name)
