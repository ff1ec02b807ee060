"""The process in which ``cleancut dev`` runs one version of the user's agents.

It differs from a production worker in three ways. A message becomes a dead letter at its first failure, which gives the
error to its caller. Dead letters are retried at each start. And a shutdown waits for an open debugger.

Usage: ``python -m cleancut.dev_worker MODULE:AGENTS FOLDER HTTP NEW_KINDS PIPE``. Commas separate the kinds. It shuts
down when the pipe closes.
"""

from __future__ import annotations

import asyncio
import logging
import os
import pdb
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from cleancut.app import participant_of, print_load_failure
from coordinator.cli.arguments.user_code import agents_of, load
from coordinator.cli.display.output import note
from coordinator.cli.exits import Failure
from participant.agents.failures.policies import DeadLetter
from participant.runtime.participant import Participant
from participant.runtime.shared.user_code.tracebacks import traceback_of
from protocol.errors import SnapshotError
from protocol.limits import LEAVE_SECONDS

_EXIT_SECONDS: Final = LEAVE_SECONDS + 5
"""After this long, a shutdown is taken to be stuck, for example behind an endless loop in a handler."""
_POLL_SECONDS: Final = 0.1
_AT_PROMPT: Final = threading.Event()
"""Set while the debugger waits for a command."""


class _Debugger(pdb.Pdb):
    """Reports when its prompt is open."""

    def preloop(self) -> None:
        _AT_PROMPT.set()
        super().preloop()

    def postloop(self) -> None:
        super().postloop()
        _AT_PROMPT.clear()


def _breakpoint(*, header: str | None = None) -> None:
    # By default pdb takes over SIGINT after `continue`, and Ctrl-C would then reopen it instead of quitting.
    debugger = _Debugger(nosigint=True)
    if header is not None:
        debugger.message(header)
    debugger.set_trace(sys._getframe(1))  # noqa: SLF001 - documented, and what `pdb.set_trace` does


def participant_for(app: object, folder: str, http: str, new_kinds: Sequence[str] = ()) -> Participant:
    """Create the participant for what ``MODULE:AGENTS`` names. This changes the agent classes' failure policies."""
    # `database=""` ignores CLEANCUT_DATABASE, which may point at production.
    participant = participant_of(app, folder=folder, database="", http=http, new_kinds=new_kinds)
    program = participant._program  # noqa: SLF001 - internal API
    program.has_all_kinds = True
    program.on_error = _print_error
    for cls in program.classes:
        cls.failure = DeadLetter()  # type: ignore[method-assign, assignment]  # declared as a property
    return participant


def _print_error(agent: str, error: BaseException) -> None:
    for line in (f"{agent} has failed; edit the code to retry its message", *traceback_of(error).splitlines()):
        note(line)


class _Shutdown:
    """Ends this process when the parent closes the pipe. It has its own thread, since user code may block the loop."""

    def __init__(self, pipe: int) -> None:
        self.begin: Callable[[], object] = lambda: os._exit(0)
        """Starts the shutdown. Until the participant starts there is nothing to save."""
        threading.Thread(target=self._run, args=(pipe,), name="dev shutdown", daemon=True).start()

    def _run(self, pipe: int) -> None:
        os.read(pipe, 1)
        if _AT_PROMPT.is_set():
            note("waiting for the debugger: enter c to continue, or q to fail the turn")
        with suppress(RuntimeError):  # the loop has already closed
            self.begin()
        waited = 0.0
        while waited < _EXIT_SECONDS:
            time.sleep(_POLL_SECONDS)
            waited = 0.0 if _AT_PROMPT.is_set() else waited + _POLL_SECONDS
        os._exit(1)


async def _retry_dead_letters(participant: Participant) -> None:
    """Retry each dead letter once. A caller waits for its failed callees, or it would get their old errors again."""
    hosts = participant._program.roster  # noqa: SLF001 - internal API
    letters = participant.dead_letters
    waiting = {letter.id for letter in letters}
    while waiting:
        callers: set[tuple[str, str]] = set()
        ready = []
        for letter in letters:  # oldest first, and a callee fails before its caller
            message = letter.message
            if letter.id in waiting and (letter.agent, message.origin) not in callers:
                ready.append(letter.id)
            host = hosts.get(letter.agent)
            unhandled = () if host is None else (envelope.id for envelope, _ in host.unhandled())
            if message.is_call and (letter.id in waiting or message.id in unhandled):
                callers.add((str(message.source), message.origin))
        if ready:
            await participant.retry_dead_letters(ready)
            waiting.difference_update(ready)
        else:
            await asyncio.sleep(_POLL_SECONDS)
    if letters:
        note(f"failed messages retried: {len(letters)}")


async def _serve(app: object, folder: str, http: str, new_kinds: Sequence[str], shutdown: _Shutdown) -> None:
    task = asyncio.current_task()
    assert task is not None, "`asyncio.run` creates one"
    # Cancelling also ends a start that is waiting for code that can load the saved state.
    shutdown.begin = lambda: task.get_loop().call_soon_threadsafe(task.cancel)
    async with participant_for(app, folder, http, new_kinds) as participant:
        for agent in participant.stopped:
            await participant.resume_agent(agent)
        api = f", API at http://{participant.http_address}" if http else ""
        note(f"ready: agents run in {folder}{api}")
        await _retry_dead_letters(participant)
        async for _ in participant.events():
            pass  # the iteration raises if the participant fails


def main(spec: str, folder: str, http: str, new_kinds: str, pipe: str) -> int:
    """Run the agents until the parent asks for a shutdown, and return the exit code."""
    # Ctrl-C reaches the parent too, which decides. Unlike SIG_IGN, a handler is not inherited by steps' subprocesses.
    signal.signal(signal.SIGINT, lambda *_: None)
    shutdown = _Shutdown(int(pipe))
    if not os.environ.get("PYTHONBREAKPOINT"):
        sys.breakpointhook = _breakpoint
    logging.getLogger("cleancut.participant.loop").addFilter(lambda _: not _AT_PROMPT.is_set())
    try:
        app = load("the app", spec, "agents", agents_of)
        with suppress(asyncio.CancelledError):
            asyncio.run(_serve(app, folder, http, new_kinds.split(",") if new_kinds else (), shutdown))
    except Failure as failure:
        print_load_failure(failure)
        return 1
    except SnapshotError as error:
        note(f"cleancut: {error}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
