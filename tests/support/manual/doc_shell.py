"""Runs the console commands of a documentation page in bash, and compares their output with the page.

A test creates a `Shell` in an empty folder, passes it each command from `tests.support.manual.doc_pages`, and closes
it. The commands really run, with three substitutions: free ports for the page's ports, the test's database for
`DATABASE`, and the ids that earlier commands printed for the page's sample ids. `SHOP` starts the example cluster that
many pages assume.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

from simulations.processes.demo.ports import free_ports
from tests.support.manual.doc_pages import ROOT, Command, same_shape

PATIENCE = 30.0
"""Seconds to wait for something that takes one second on an idle machine."""
START_PATIENCE = 120.0
"""The same for commands in the background. One of them is a whole demo."""
SLOW_PROGRAMS = ("python ", "npx ", "openapi-python-client ", "java ", "go ")
POLL_SECONDS = 0.1
BACKGROUND_COMMAND = re.compile(
    r"cleancut coordinator (?!.*--check)|cleancut demo .*--keep|python (examples/(first|shop|ping_pong)|host)\.py"
    r"|.* &$"
)
"""Commands that do not end by themselves, and run in the background."""
READ_ONLY_COMMAND = re.compile(
    r"cleancut (status|participants|topology|doctor|\S+ (list|show|state|why|verify|history))\b|(cat|tail|ls|curl -s) "
)
"""Commands that change nothing. They are run again until they show what the page shows."""
INFO_LINE = re.compile(r"\d{4}-\S+Z info ")
"""A server logs from several threads, so such a line can come before the one that says that it is ready."""
PORT = re.compile(r"(?:(?<=:)|(?<=--port ))7[4-7]\d\d\b")
"""Ports of the pages; each stands for a free one."""
KILL_PROGRAM = re.compile(r"kill (-9 )?\$\(cat \w+/cleancut\.lock\)( +#.*)?")
"""Names the process that the page has started in its own folder."""
DATABASE = "postgresql://team:secret@localhost/team"
"""Stands for an empty database."""
SHOP = """
$ cleancut keys init ./shop --cluster shop --coordinators c1=127.0.0.1:7500:7400
$ cleancut coordinator --config ./shop/c1.toml
coordinator c1 of shop ready at http://127.0.0.1:7400
$ python examples/shop.py ./shop host-1
host-1 is a member; its process is 1001
$ python examples/shop.py ./shop host-2
host-2 is a member; its process is 1002
"""
"""The start commands from the header of `examples/shop.py`."""


class Shell:
    """A reader's terminal. Variables, the working directory and background processes persist between commands."""

    def __init__(self, folder: Path, database: str = "") -> None:
        self.folder = folder
        self._database = database
        self._state = folder / ".shell"
        self._values: dict[str, str] = {}
        """Sample value on the page -> value in the actual output."""
        self._ports: dict[str, str] = {}
        self._background: list[subprocess.Popen[bytes]] = []
        (folder / "examples").symlink_to(ROOT / "examples")
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("CLEANCUT_")}
        self._environment = {
            **inherited,
            "PATH": f"{Path(sys.executable).parent}:{inherited['PATH']}",
            "PYTHONUNBUFFERED": "1",  # interleave stdout and stderr as a terminal does
        }
        self._state.write_text(f"declare -x PWD={shlex.quote(str(folder))}\n")

    def carry_out(self, command: Command) -> None:
        """Run a command and compare its output with the page.

        Raises:
            AssertionError: The exit status or the output differs.
        """
        text = self._substitute(command.text)
        assert text != command.text or KILL_PROGRAM.fullmatch(text) or not text.startswith("kill "), (
            f"line {command.line}: whose process would that be?"
        )
        if text == "wait $!":  # each command has its own bash, which knows nothing of the background
            self._background[-1].wait(START_PATIENCE)
            return
        if text.startswith("wait %?"):  # the job whose command contains that text
            job = text.removeprefix("wait %?")
            (process,) = (started for started in self._background if job in str(started.args))
            process.wait(START_PATIENCE)
            return
        if BACKGROUND_COMMAND.match(text):
            self._start_in_background(text.removesuffix(" &"), command)
            return
        deadline = time.monotonic() + PATIENCE
        while True:
            result = subprocess.run(
                self._bash(text),
                cwd=self.folder,
                env=self._environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                check=False,
                timeout=START_PATIENCE if text.startswith(SLOW_PROGRAMS) else PATIENCE,
            )
            actual = result.stdout.splitlines()
            values = same_shape(command.shown, actual) if command.shown else {}
            if values is not None and (result.returncode != 0) is command.fails:
                self._values.update({shown: value for shown, value in values.items() if _is_identifier(shown)})
                return
            if not READ_ONLY_COMMAND.match(text) or time.monotonic() > deadline:
                raise AssertionError(_difference(command, text, result.returncode, result.stdout))
            time.sleep(POLL_SECONDS)

    def close(self) -> None:
        """Interrupt the background processes, as Ctrl-C does.

        Raises:
            AssertionError: A process did not exit in time.
        """
        deadline = time.monotonic() + START_PATIENCE
        stuck = []
        for process in reversed(self._background):
            # One after the other, since participants need the coordinators to leave.
            process.send_signal(signal.SIGINT)
            try:
                process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                stuck.append(process.args)
                process.kill()
                process.wait()
        assert not stuck, f"Ctrl-C did not end {stuck}"

    def _start_in_background(self, text: str, command: Command) -> None:
        """Start a command and wait until it has printed what the page shows."""
        assert command.shown, f"line {command.line}: show what it says when it is ready: that is waited for"
        log = self.folder / f".background-{len(self._background)}"
        with log.open("wb") as output:
            process = subprocess.Popen(
                self._bash(f"exec {text}"), cwd=self.folder, env=self._environment, stdout=output, stderr=output
            )
        self._background.append(process)
        deadline = time.monotonic() + START_PATIENCE
        while (values := same_shape([*command.shown, "..."], _without_info_lines(log.read_text()))) is None:
            if process.poll() is not None or time.monotonic() > deadline:
                raise AssertionError(_difference(command, text, process.returncode, log.read_text()))
            time.sleep(POLL_SECONDS)
        self._values.update({shown: value for shown, value in values.items() if _is_identifier(shown)})

    def _bash(self, text: str) -> list[str]:
        """Return a bash invocation that loads the previous command's variables and saves its own on exit."""
        state = shlex.quote(str(self._state))
        return ["bash", "-c", f'set -a; . {state}; cd "$PWD"; trap "export -p >{state}" EXIT\n{text}']

    def _substitute(self, text: str) -> str:
        """Replace the page's sample ids, ports and database URL with the actual ones."""
        text = re.sub(r"[\w-]+", lambda word: self._values.get(word[0], word[0]), text)
        return PORT.sub(lambda port: self._port(port[0]), text).replace(DATABASE, self._database)

    def _port(self, shown: str) -> str:
        if shown not in self._ports:
            self._ports[shown] = str(free_ports(1)[0])
        return self._ports[shown]


def _without_info_lines(output: str) -> list[str]:
    return [line for line in output.splitlines() if not INFO_LINE.match(line)]


def _is_identifier(shown: str) -> bool:
    """Whether a value is long enough to be recognised in a later command, such as a token, a digest or a process id."""
    return len(shown) >= 4 and shown.isalnum()


def _difference(command: Command, text: str, code: int | None, actual: str) -> str:
    shown = "\n".join(command.shown) or "(nothing)"
    return f"line {command.line}: $ {text}\nended with {code} and said:\n{actual}\nthe page shows:\n{shown}"
