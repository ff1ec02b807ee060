"""Runs the `cleancut` command through its installed entry point."""

import contextlib
import io
import json
import signal
import sys
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

_SCRIPT = (
    "import sys; from importlib.metadata import entry_points;"
    "(script,) = entry_points(group='console_scripts', name='cleancut'); sys.exit(script.load()())"
)


def executable(interpreter: str) -> list[str]:
    """Return the command line that starts `cleancut` in an interpreter's environment."""
    script = Path(interpreter).with_name("cleancut")
    return [str(script)] if script.exists() else [interpreter, "-c", _SCRIPT]


def cleancut(*arguments: object) -> tuple[int, str, str]:
    """Run the command in this process, to save start-up time. Return its exit code, stdout and stderr."""
    (script,) = entry_points(group="console_scripts", name="cleancut")
    output = io.TextIOWrapper(io.BytesIO(), "utf-8")
    errors = io.TextIOWrapper(io.BytesIO(), "utf-8")
    before = sys.argv
    sys.argv = ["cleancut", *map(str, arguments)]
    code: object = 0
    try:
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(errors):
            try:
                code = script.load()()
            except SystemExit as end:
                if end.code == 128 + signal.SIGTERM:  # The checker itself is being terminated.
                    raise
                code = end.code
    finally:
        sys.argv = before
    texts = []
    for stream in (output, errors):
        stream.flush()
        texts.append(stream.buffer.getvalue().decode())
    return int(code or 0) if isinstance(code, int | None) else 1, texts[0], texts[1]


def run_json(*arguments: object) -> Any:
    """Run a command and return its JSON output, or its exit code and error text if it fails."""
    code, output, errors = cleancut(*arguments, "--json")
    return json.loads(output) if code == 0 else {"exit": code, "error": (output + errors)[-600:]}


def run_checked(*arguments: object) -> None:
    """Run a command that must succeed."""
    code, _, errors = cleancut(*arguments)
    assert code == 0, (arguments, errors)
