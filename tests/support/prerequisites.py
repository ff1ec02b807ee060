"""Checks for prerequisites outside the repository: third-party test vectors, installed programs and root privileges.

If such a thing is missing, its tests are skipped, with a line that says how to get it. With `CI=true` they fail
instead, because a build that could not run them has not passed.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn

import pytest

ROOT = Path(__file__).resolve().parents[2]
SHARED = ROOT.parent / "shared"
"""Vectors that others wrote are read from here and never copied: some state no licence, so the repository has none."""

DEBIAN_PACKAGES = {
    "gcc": "gcc libc6-dev",
    "go": "golang-go",
    "mosquitto_passwd": "mosquitto",
    "mariadbd": "mariadb-server-core",
    "initdb": "postgresql",
    "pg_basebackup": "postgresql",
    "ip": "iproute2",
    "node": "nodejs",
    "nft": "nftables",
    "nsenter": "util-linux",
    "promtool": "prometheus",
    "systemd-analyze": "systemd",
    "unshare": "util-linux",
}
"""Program -> package, if their names differ."""


def in_ci() -> bool:
    return os.environ.get("CI") == "true"


def leave_out(why: str, *, is_vector: bool = False) -> NoReturn:
    """Skip the running test, or fail it in CI. With `REQUIRE_SERVERS=1`, only missing test vectors are skipped.

    Raises:
        FileNotFoundError: In CI.
    """
    if in_ci() or (os.environ.get("REQUIRE_SERVERS") == "1" and not is_vector):
        raise FileNotFoundError(why)
    pytest.skip(why)


def shared_path(relative: str) -> Path:
    """A file or folder of `SHARED`; without that folder the test is skipped.

    Raises:
        FileNotFoundError: `SHARED` exists but does not contain this path.
    """
    path = SHARED / relative
    if not SHARED.exists():
        leave_out(
            "others' test vectors are not in the repository, since some of them state no licence: "
            f"{SHARED} is missing. Cases of our own test the same rules",
            is_vector=True,
        )
    if not path.exists():
        raise FileNotFoundError(f"{path} is missing, though {SHARED} is there")
    return path


def others_cases(relative: str) -> list[dict[str, Any]]:
    """Load third-party cases from `SHARED`. Outside CI, a missing folder gives none; a separate test reports that."""
    if not SHARED.exists() and not in_ci():
        return []
    return json.loads(shared_path(relative).read_text())


def program(name: str) -> str:
    """The path of a program that the test starts as its child; without it the test is skipped."""
    # Debian keeps daemons out of an ordinary user's PATH.
    postgresql = "".join(f":{path}" for path in Path("/usr/lib/postgresql").glob("*/bin"))
    found = shutil.which(name, path=f"{os.environ['PATH']}:/usr/local/sbin:/usr/sbin:/sbin{postgresql}")
    if found is None:
        package = DEBIAN_PACKAGES.get(name, name)
        leave_out(f"{name} is not installed. On Debian or Ubuntu, as root: apt-get install {package}")
    return found


def need_kafka() -> None:
    """For a test that starts Apache Kafka. Without Java or Kafka's jars, the test is skipped."""
    from simulations.processes.kafka import what_is_missing

    if missing := what_is_missing():
        leave_out(missing)


def need_namespaces() -> None:
    """For a test that makes network namespaces and drops packets in them.

    Only root may; for others the test is skipped.
    """
    program("ip")
    program("nsenter")
    command = [program("unshare"), "--net", program("nft"), "add table ip trial"]
    tried = subprocess.run(command, capture_output=True, text=True, check=False)
    if tried.returncode:
        leave_out(f"this test's network namespaces cannot be made; run it as root: {tried.stderr.splitlines()[0]}")


@contextmanager
def small_disk(folder: Path, size: str) -> Iterator[Path]:
    """A file system of its own, which a test can fill. Only root may mount one; for others the test is skipped."""
    folder.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "tmpfs", str(folder)]
    mounted = subprocess.run(command, capture_output=True, text=True, check=False)
    if mounted.returncode:
        leave_out(f"the disk that this test fills cannot be mounted; run it as root: {mounted.stderr.splitlines()[0]}")
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", str(folder)], check=True)
