"""Reruns a user's test in a subprocess for ``cleancut simulate replay | shrink | explain``, and reads the outcome."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Final

import click
import msgspec

from coordinator.cli.exits import Exit, Failure
from simulations.options import Run
from simulations.run import Outcome
from simulations.user_agents.location import FOLDER, PROGRESS, REPLAY, RESULT, TRACE, VARIABLES, code_of, find_root

if TYPE_CHECKING:
    from typing import TextIO

    from simulations.options import UserTest

_TAIL: Final = 30


class RerunResult(msgspec.Struct):
    """The result file that `simulate` writes (`simulations.user_agents.report`).

    Attributes:
        outcome: The run's `Outcome`, as JSON.
        said: Status lines about saving, shrinking and drawing the run.
        message: The failure message; empty if the run passed.
        smaller: The shrunk run, if there is one.
    """

    outcome: Any
    said: list[str]
    message: str
    smaller: Run | None = None

    def result(self) -> Outcome:
        """Decode the outcome."""
        return msgspec.convert(self.outcome, Outcome)


def run_test(file: Path, run: Run, settings: dict[str, str]) -> RerunResult:
    """Execute a replay file of users' agents by running the test that it names.

    Args:
        file: The replay file.
        run: Its content.
        settings: Additional environment variables for `simulate`.

    Raises:
        Failure: The test cannot be found, or does not reach the run.
    """
    user = run.user
    assert user is not None, "only called for runs of users' agents"
    if not user.test:
        raise Failure(
            Exit.USAGE,
            f"{file} was written by a script, not by a test",
            f"run it yourself: {REPLAY}={shlex.quote(str(file))} {user.command}",
        )
    root = find_root(file, user.test)
    if root is None:
        raise Failure(
            Exit.NOT_FOUND,
            f"{file} belongs to the test {user.test}, which was not found",
            f"run this command in pytest's root directory, or keep the file in its {FOLDER} folder",
        )
    if user.code and user.code != code_of(root, user.test):
        click.echo(
            f"{user.test.partition('::')[0]} has changed since the run was saved; its events may differ", err=True
        )
    with TemporaryDirectory(prefix="cleancut-") as folder:
        result = Path(folder) / "result.json"
        environment = {
            name: text for name, text in os.environ.items() if name not in {*VARIABLES, "PYTEST_CURRENT_TEST"}
        }
        # Shrinking takes minutes. pytest-timeout uses this variable unless the test or configuration sets a timeout.
        environment |= {"PYTEST_TIMEOUT": "0", TRACE: os.devnull, **settings}
        environment |= {REPLAY: str(file.absolute()), RESULT: str(result)}
        command = [sys.executable, "-m", "pytest", "-q", "-s", "--", user.test]
        with (Path(folder) / "output.txt").open("w+", encoding="utf-8", errors="replace") as output:
            code = _run(command, root, environment, output)
            if not result.exists():
                output.seek(0)
                raise _no_result_error(user, root, code, output.read())
        return msgspec.json.decode(result.read_bytes(), type=RerunResult)


def _run(command: list[str], root: Path, environment: dict[str, str], output: TextIO) -> int:
    """Run pytest, forwarding shrinking progress as it arrives."""
    with subprocess.Popen(  # noqa: S603 - no shell; a test of the user's own
        command,
        cwd=root,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.PIPE,
        text=True,
        errors="replace",
    ) as process:
        assert process.stderr is not None, "stderr is a pipe"
        for line in process.stderr:
            if line.startswith(PROGRESS):
                click.echo(line.removeprefix(PROGRESS).rstrip(), err=True)
            else:
                output.write(line)
        return process.wait()


def _no_result_error(user: UserTest, root: Path, code: int, output: str) -> Failure:
    tail = "\n".join(output.strip().splitlines()[-_TAIL:])
    if code == 0:
        problem = f"{user.test} passed without making simulate() call number {user.call}"
    else:
        problem = f"{user.test} did not reach simulate() call number {user.call}"
    return Failure(Exit.NOT_FOUND, f"{problem}; output of pytest in {root}:\n{tail}", "has the test changed?")
