"""Fetches the jars of the Java servers that tests and benchmarks start."""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path
from typing import Final

CACHE: Final = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "cleancut"
_PROJECT: Final = (
    "<project><modelVersion>4.0.0</modelVersion><groupId>cleancut</groupId><artifactId>server</artifactId>"
    "<version>1</version><dependencies>{}</dependencies></project>"
)
_DEPENDENCY: Final = "<dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version></dependency>"
_COPY_JARS: Final = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies"


def fetch(target: Path, *artifacts: str) -> None:
    """Fill a new folder with each ``group:name:version`` and its dependencies, from Maven's configured repository."""
    target.parent.mkdir(parents=True, exist_ok=True)
    dependencies = "".join(_DEPENDENCY.format(*artifact.split(":")) for artifact in artifacts)
    command = ["mvn", "--quiet", "--batch-mode", "--strict-checksums", _COPY_JARS, "-DoutputDirectory=jars"]
    with tempfile.TemporaryDirectory(dir=target.parent) as folder:
        Path(folder, "pom.xml").write_text(_PROJECT.format(dependencies))
        subprocess.run(command, cwd=folder, check=True)  # noqa: S603 - a fixed command
        # The rename keeps an interrupted download from looking complete.
        Path(folder, "jars").rename(target)
