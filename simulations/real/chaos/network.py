"""Hosts on one Linux machine: a network namespace for each, and a router between them that can drop packets.

This process moves into a new namespace and is the router there. So it reaches every host whatever is dropped, and nothing has a route
to the machine's own network. The namespaces have no names: the kernel removes them when their last process ends, however it ends.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Final

from protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

ROUTER: Final = "10.77.0.1"
"""The address of this process, for all hosts."""
PROGRAMS: Final = {"ip": "iproute2", "nft": "nftables", "nsenter": "util-linux"}
"""Program -> Debian's package."""
_CLONE_NEWNET: Final = 0x40000000


class Network:
    """Makes the hosts. Call it before any thread is started: only the calling thread and its later children move.

    Args:
        names: The hosts.

    Raises:
        ConfigError: A program is missing, or the right to make namespaces.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self._programs = {name: _program(name) for name in PROGRAMS}
        self.addresses = {name: f"10.77.{number}.2" for number, name in enumerate(names, 1)}
        self._namespaces = {name: _new_namespace() for name in names}
        _new_namespace()
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1", encoding="ascii")
        self._run("ip", ["link set lo up", f"addr add {ROUTER}/32 dev lo"])
        for number, (name, address) in enumerate(self.addresses.items(), 1):
            link, gateway = f"to{number}", f"10.77.{number}.1"
            pair = f"link add {link} type veth peer name eth0 netns {self._namespaces[name]}"
            self._run("ip", [pair, f"addr add {gateway}/24 dev {link}", f"link set {link} up"])
            up = ["link set lo up", "link set eth0 up"]
            self._run("ip", [f"addr add {address}/24 dev eth0", *up, f"route add default via {gateway}"], on=name)
        self._run("nft", ["table ip faults { chain between { type filter hook forward priority 0; }; }"])

    def on(self, name: str) -> list[str]:
        """The words before a command that is to run on a host. The command keeps the process id."""
        return [self._programs["nsenter"], f"--net={self._namespaces[name]}"]

    def drop(self, sources: Iterable[str], targets: Iterable[str], percent: int = 100) -> None:
        """From now on, so many of the packets from these hosts to those vanish. Nobody is told."""
        source, target = (", ".join(self.addresses[name] for name in names) for names in (sources, targets))
        some = f"numgen random mod 100 < {percent}" if percent < 100 else ""
        self._run("nft", [f"add rule ip faults between ip saddr {{ {source} }} ip daddr {{ {target} }} {some} drop"])

    def cut(self, these: Sequence[str], those: Sequence[str]) -> None:
        """Drop all packets in both directions."""
        self.drop(these, those)
        self.drop(those, these)

    def heal(self) -> None:
        """Drop nothing any more."""
        self._run("nft", ["flush chain ip faults between"])

    def _run(self, program: str, lines: list[str], *, on: str = "") -> None:
        words = [*(self.on(on) if on else ()), self._programs[program], "-batch" if program == "ip" else "-f", "-"]
        done = subprocess.run(words, input="\n".join(lines) + "\n", text=True, capture_output=True, check=False)  # noqa: S603 - our own words
        if done.returncode:
            raise ConfigError("--hosts", f"{program} has failed: {done.stderr.strip()}")


def _program(name: str) -> str:
    found = shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")
    if found is None:
        raise ConfigError("--hosts", f"{name} is not installed. On Debian or Ubuntu: apt-get install {PROGRAMS[name]}")
    return found


def _new_namespace() -> str:
    """Move this thread into a new network namespace. Returns a path that names it while this process lives."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        why = os.strerror(ctypes.get_errno())
        raise ConfigError("--hosts", f"a network namespace cannot be made ({why}): run it as root, with CAP_SYS_ADMIN")
    return f"/proc/{os.getpid()}/fd/{os.open('/proc/thread-self/ns/net', os.O_RDONLY)}"
