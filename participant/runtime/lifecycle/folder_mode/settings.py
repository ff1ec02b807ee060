"""Derives a participant's settings from the description file in its ``folder=``."""

from __future__ import annotations

import os
import re
from typing import Any, Final

from protocol.errors import ConfigError, IllegalName
from protocol.ids import cluster_name
from protocol.keys import is_named
from protocol.settings import read_path
from protocol.system.folder import (
    DEFAULT_ID,
    DESCRIPTION_NAME,
    LOCAL_NAME,
    SECRET_NAME,
    STORE_NAME,
    how_to_grow,
    read_description,
)

_FOR_CLUSTERS: Final = ("coordinators", "ca_file", "advertise", "targets", "store", "local", "secret", "secret_file")


class NamedFolder:
    """A folder of ``cleancut keys init``, or that of a program in folder mode. Nothing is written here.

    Attributes:
        path: The folder, absolute.
        alone: The coordinator runs in this process.

    Raises:
        ConfigError: It is not a folder, its description is corrupt, or it moved to a database (unless `also_moved`).
    """

    def __init__(self, folder: str | os.PathLike[str], *, also_moved: bool = False) -> None:
        if not os.fspath(folder):
            raise ConfigError("folder", "is empty: specify the folder that keeps everything, such as './shop'")
        self.path = read_path("folder", os.path.expanduser(folder)).absolute()
        self._also_moved = also_moved
        self._described = self.read()
        self.alone = not self._described or bool(self._described.get("embedded"))

    def read(self) -> dict[str, Any]:
        """The folder's description as it is now; empty: it has none yet."""
        exists = os.path.exists(self.path / DESCRIPTION_NAME)
        return read_description("folder", self.path, also_moved=self._also_moved) if exists else {}

    def complete(self, given: dict[str, Any]) -> dict[str, Any]:
        """The participant's settings: those that the program has given, and the folder's for the rest."""
        described = self._described
        if self.alone:
            self._refuse_what_needs_a_cluster(given)
            given = {**given, "transport": "memory"}
        defaults = {
            "id": given["id"] or self._id(),
            "cluster": described.get("cluster") or self._cluster_name(),
            "coordinators": tuple(described.get("coordinators") or ()),
            "store": described.get("store", str(self.path / STORE_NAME)),
            "local": str(self.path / described.get("local", LOCAL_NAME)),
            "durability": described.get("durability", "turn" if self.alone else "epoch"),
            "ca_file": described.get("ca"),
        }
        if given["secret"] is None:
            defaults["secret_file"] = described.get("secret_file", str(self.path / SECRET_NAME))
        return given | {name: value for name, value in defaults.items() if not given[name]}

    def _id(self) -> str:
        """Return the default participant id. If the key is for a wildcard pattern, that is the host (pod) name."""
        name: str = self._described.get("participant", DEFAULT_ID)
        if "*" not in name:
            return name
        machine = os.uname().nodename.partition(".")[0].lower()
        if not is_named(machine, name):
            raise ConfigError(
                "id", f"missing: the key in {self.path} is for {name}, and this machine is called {machine}"
            )
        return machine

    def _cluster_name(self) -> str:
        try:
            return cluster_name(re.sub(r"[^a-z0-9]+", "-", self.path.name.lower()).strip("-"))
        except IllegalName:
            return "cleancut"

    def _refuse_what_needs_a_cluster(self, given: dict[str, Any]) -> None:
        wrong = [name for name in _FOR_CLUSTERS if given[name]]
        if given["transport"] not in {"websocket", "memory"}:
            wrong.append("transport")
        if given["listen"] not in {"", "127.0.0.1:0"}:
            wrong.append("listen")
        if wrong:
            advice = how_to_grow(self.path) if self._described else "`cleancut keys init` makes the folder of a cluster"
            raise ConfigError(wrong[0], f"is for a cluster, but {self.path} is a single-process folder; {advice}")
