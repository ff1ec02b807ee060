"""Runs a page's commands as a reader would, in a folder of their own, and starts the shop that many pages use."""

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

from simulations.processes.demo.ports import free_ports
from tests.doc_pages import ROOT, Command, same_shape

PATIENCE = 30.0
"""Seconds to wait for something that takes one second on an idle machine."""
START_PATIENCE = 120.0
"""The same for commands in the background. One of them is a whole demo."""
POLL_SECONDS = 0.1
STAYS = re.compile(
    r"cleancut coordinator (?!.*--check)|cleancut demo .*--keep|python (examples/(first|shop|ping_pong)|host)\.py"
    r"|.* &$"
)
"""Commands that do not end by themselves, and run in the background."""
LOOKS = re.compile(
    r"cleancut (status|participants|topology|doctor|\S+ (list|show|state|why|verify|history))\b|(cat|tail|ls|curl -s) "
)
"""Commands that change nothing. They are run again until they show what the page shows."""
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
"""How the top of `examples/shop.py` says that it is started."""


class Shell:
    """What a reader types, one command after the other: variables, folder and processes in the background stay."""

    def __init__(self, folder: Path, database: str = "") -> None:
        self.folder, self._database = folder, database
        self._state = folder / ".shell"
        self._values: dict[str, str] = {}
        """What the page shows -> what came."""
        self._ports: dict[str, str] = {}
        self._background: list[subprocess.Popen[bytes]] = []
        (folder / "examples").symlink_to(ROOT / "examples")
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("CLEANCUT_")}
        self._environment = {
            **inherited,
            "PATH": f"{Path(sys.executable).parent}:{inherited['PATH']}",
            "PYTHONUNBUFFERED": "1",  # what goes to two streams comes in the order of a terminal
        }
        self._state.write_text(f"declare -x PWD={shlex.quote(str(folder))}\n")

    def carry_out(self, command: Command) -> None:
        """Run a command and compare what it says with what the page shows.

        Raises:
            AssertionError: It ended otherwise, or said something else.
        """
        text = self._real(command.text)
        assert text != command.text or KILL_PROGRAM.fullmatch(text) or not text.startswith("kill "), (
            f"line {command.line}: whose process would that be?"
        )
        if text == "wait $!":  # each command has its own bash, which knows nothing of the background
            self._background[-1].wait(START_PATIENCE)
            return
        if STAYS.match(text):
            self._stay(text.removesuffix(" &"), command)
            return
        until = time.monotonic() + PATIENCE
        while True:
            done = subprocess.run(
                self._bash(text),
                cwd=self.folder,
                env=self._environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                check=False,
                timeout=START_PATIENCE if text.startswith("python ") else PATIENCE,
            )
            came = done.stdout.splitlines()
            found = same_shape(command.shown, came) if command.shown else {}
            if found is not None and (done.returncode != 0) is command.fails:
                self._values.update({shown: value for shown, value in found.items() if _stands_alone(shown)})
                return
            if not LOOKS.match(text) or time.monotonic() > until:
                raise AssertionError(_difference(command, text, done.returncode, done.stdout))
            time.sleep(POLL_SECONDS)

    def close(self) -> None:
        """End what was left in the background, as Ctrl-C does.

        Raises:
            AssertionError: It does not end by that.
        """
        until = time.monotonic() + START_PATIENCE
        stuck = []
        for process in reversed(self._background):
            # One after the other, since participants need the coordinators to leave.
            process.send_signal(signal.SIGINT)
            try:
                process.wait(max(0.0, until - time.monotonic()))
            except subprocess.TimeoutExpired:
                stuck.append(process.args)
                process.kill()
                process.wait()
        assert not stuck, f"Ctrl-C did not end {stuck}"

    def _stay(self, text: str, command: Command) -> None:
        """Leave it running, once it has said what the page shows."""
        assert command.shown, f"line {command.line}: show what it says when it is ready: that is waited for"
        log = self.folder / f".background-{len(self._background)}"
        with log.open("wb") as output:
            process = subprocess.Popen(
                self._bash(f"exec {text}"), cwd=self.folder, env=self._environment, stdout=output, stderr=output
            )
        self._background.append(process)
        until = time.monotonic() + START_PATIENCE
        while (found := same_shape([*command.shown, "..."], log.read_text().splitlines())) is None:
            if process.poll() is not None or time.monotonic() > until:
                raise AssertionError(_difference(command, text, process.returncode, log.read_text()))
            time.sleep(POLL_SECONDS)
        self._values.update({shown: value for shown, value in found.items() if _stands_alone(shown)})

    def _bash(self, text: str) -> list[str]:
        state = shlex.quote(str(self._state))
        return ["bash", "-c", f'set -a; . {state}; cd "$PWD"; trap "export -p >{state}" EXIT\n{text}']

    def _real(self, text: str) -> str:
        """The command with what came in place of what the page shows."""
        text = re.sub(r"[\w-]+", lambda word: self._values.get(word[0], word[0]), text)
        return PORT.sub(lambda port: self._port(port[0]), text).replace(DATABASE, self._database)

    def _port(self, shown: str) -> str:
        if shown not in self._ports:
            self._ports[shown] = str(free_ports(1)[0])
        return self._ports[shown]


def _stands_alone(shown: str) -> bool:
    """Whether a value is long enough to be recognised in a later command, such as a token, a digest or a process id."""
    return len(shown) >= 4 and shown.isalnum()


def _difference(command: Command, text: str, code: int | None, came: str) -> str:
    shown = "\n".join(command.shown) or "(nothing)"
    return f"line {command.line}: $ {text}\nended with {code} and said:\n{came}\nthe page shows:\n{shown}"
