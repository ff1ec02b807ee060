"""Hosts on one Linux machine: a network namespace for each, and a router between them that can drop packets.

This process moves into a new namespace and acts as the router. It therefore reaches every host despite partitions, and
nothing has a route to the machine's real network. The namespaces are anonymous, so the kernel removes them when their
last process exits, even after a crash.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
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
    """The hosts' network. Create it before starting threads: only this thread and its later children change namespace.

    Args:
        names: The hosts.

    Raises:
        ConfigError: A required program is missing, or creating namespaces is not permitted.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self._programs = {name: program(name) for name in PROGRAMS}
        self.addresses: dict[str, str] = {}
        self._namespaces: dict[str, str] = {}
        _new_namespace()
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1", encoding="ascii")
        self._run("ip", ["link set lo up", f"addr add {ROUTER}/32 dev lo"])
        for name in names:
            self.add(name)
        self._run("nft", ["table ip faults { chain between { type filter hook forward priority 0; }; }"])
        self._run("nft", ["table ip faults { chain own { type filter hook output priority 0; }; }"])

    def add(self, name: str) -> None:
        """Add a host."""
        with ThreadPoolExecutor(1) as thread:  # unshare() moves the calling thread, so use a disposable one
            self._namespaces[name] = thread.submit(_new_namespace).result()
        number = len(self._namespaces)
        link = f"to{number}"
        net = f"10.{77 + number // 256}.{number % 256}"
        self.addresses[name] = f"{net}.2"
        pair = f"link add {link} type veth peer name eth0 netns {self._namespaces[name]}"
        self._run("ip", [pair, f"addr add {net}.1/24 dev {link}", f"link set {link} up"])
        up = ["link set lo up", "link set eth0 up"]
        self._run("ip", [f"addr add {net}.2/24 dev eth0", *up, f"route add default via {net}.1"], on=name)

    def unplug(self, name: str) -> None:
        """Drop all of this host's outgoing packets, so that peers do not see its connections close when it exits."""
        self._run("nft", ["table ip gone { chain out { type filter hook output priority 0; policy drop; }; }"], on=name)

    def on(self, name: str) -> list[str]:
        """Return the prefix that runs a command on this host, without changing its process id."""
        return [self._programs["nsenter"], f"--net={self._namespaces[name]}"]

    def drop(self, sources: Iterable[str], targets: Iterable[str], percent: int = 100) -> None:
        """Silently drop `percent` of the packets from `sources` to `targets`."""
        source, target = (", ".join(self.addresses[name] for name in names) for names in (sources, targets))
        sampling = f"numgen random mod 100 < {percent}" if percent < 100 else ""
        self._run(
            "nft", [f"add rule ip faults between ip saddr {{ {source} }} ip daddr {{ {target} }} {sampling} drop"]
        )

    def cut(self, side_a: Sequence[str], side_b: Sequence[str]) -> None:
        """Drop all packets in both directions."""
        self.drop(side_a, side_b)
        self.drop(side_b, side_a)

    def silence(self, port: int) -> None:
        """Drop all packets from this port of the router, as if its server's machine had been lost."""
        self._run("nft", [f"add rule ip faults own tcp sport {port} drop"])

    def heal(self) -> None:
        """Remove the router's packet drop rules."""
        self._run("nft", ["flush table ip faults"])

    def _run(self, program: str, lines: list[str], *, on: str = "") -> None:
        words = [*(self.on(on) if on else ()), self._programs[program], "-batch" if program == "ip" else "-f", "-"]
        done = subprocess.run(words, input="\n".join(lines) + "\n", text=True, capture_output=True, check=False)  # noqa: S603 - our own words
        if done.returncode:
            raise ConfigError("--hosts", f"{program} has failed: {done.stderr.strip()}")


def program(name: str) -> str:
    """The path of one of `PROGRAMS`, or of one of PostgreSQL's. Raises `ConfigError` if it is missing."""
    postgresql = "".join(f":{directory}" for directory in sorted(Path("/usr/lib/postgresql").glob("*/bin")))
    executable = shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin{postgresql}")
    if executable is None:
        package = PROGRAMS.get(name, "postgresql")
        raise ConfigError("chaos", f"{name} is not installed. On Debian or Ubuntu: apt-get install {package}")
    return executable


def _new_namespace() -> str:
    """Move this thread into a new network namespace. Returns a path that names it while this process lives."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        why = os.strerror(ctypes.get_errno())
        raise ConfigError("--hosts", f"a network namespace cannot be made ({why}): run it as root, with CAP_SYS_ADMIN")
    return f"/proc/{os.getpid()}/fd/{os.open('/proc/thread-self/ns/net', os.O_RDONLY)}"
