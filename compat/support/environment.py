"""Where the releases' data is, and the environment in which checks run."""

import os
from pathlib import Path

RELEASES_FOLDER = Path(__file__).resolve().parents[1] / "releases"


def isolate_environment() -> None:
    """Prepare this process's environment, which all child processes inherit."""
    # A developer's CLEANCUT_DATABASE, for example, would point commands at a real cluster.
    for name in list(os.environ):
        if name.startswith(("CLEANCUT_", "SIM_")):
            del os.environ[name]
    # Child processes start in other folders, where relative paths would not resolve.
    if paths := os.environ.get("PYTHONPATH"):
        os.environ["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths.split(os.pathsep)))
