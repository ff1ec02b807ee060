"""Finds the peers. They may have an environment of their own, because Cleancut does not depend on them."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Final, NamedTuple

PACKAGES: Final = {"DBOS": "dbos", "Bytewax": "bytewax", "Flink": "apache-flink-libraries"}
_LIST: Final = """
import importlib.metadata, json
print(json.dumps({each.name: [each.version, str(each.locate_file(""))] for each in importlib.metadata.distributions()}))
"""


class Installed(NamedTuple):
    """What one interpreter has."""

    versions: dict[str, str]
    """By the name of each peer that can run."""
    missing: list[str]
    """For each other one, a sentence that says how to install it."""
    flink_jars: list[Path]


def find(python: str) -> Installed:
    """Ask an interpreter for the peers.

    Raises:
        ValueError: It is no interpreter.
    """
    try:
        found = json.loads(subprocess.check_output([python, "-c", _LIST], stdin=subprocess.DEVNULL))  # noqa: S603 - the user names it
    except (OSError, ValueError, subprocess.CalledProcessError):
        raise ValueError(f"{python} does not run as Python; name bin/python of the peers' environment") from None
    installed = Installed({}, [], [])
    for peer, package in PACKAGES.items():
        needs = [] if package in found else [f"run `{shlex.quote(python)} -m pip install {package}`"]
        if peer == "Flink" and not (shutil.which("java") and shutil.which("javac")):
            needs.append("install a JDK, 17 or later (`apt-get install default-jdk-headless`)")
        if needs:
            installed.missing.append(f"{peer} is missing: {' and '.join(needs)}")
            continue
        installed.versions[peer], folder = found[package]
        if peer == "Flink":
            for pattern in ("flink-dist*.jar", "log4j*.jar"):
                installed.flink_jars.extend(Path(folder, "pyflink", "lib").glob(pattern))
    return installed
