"""Runs programs in real processes, kills them during model and tool calls, and counts those calls.

A *program* is a function at the top of a module, async or not. It gets the rig's folder and the test's arguments, and
returns JSON. The test names it as ``"module:function"``, and so need not import the framework. One process imports the
module, calls its ``warm_up()`` if it has one (for late imports; it must start no thread), and forks for each start::

    async def chat(folder, text):                       # in tests/frameworks/programs/desk_programs.py
        async with Participant(hosts=[Desk], folder=folder) as host, auto_answering(host):
            return await host.call("desk/ann", Say(text), token="1", timeout=None)

    def test_...(rig):                                  # the fixture is in conftest.py
        reply = rig.run_with_kills("tests.frameworks.programs.desk_programs:chat", "DO buy(tea) buy(milk) | pay()")
        assert rig.model_calls() == {"DO buy(tea) buy(milk) | pay() #0": 1, ...}
        assert rig.tool_calls() == {"buy tea": 1, "buy milk": 1, "pay": 1}

Model clients find the fake model through the environment. A tool performs a side effect with ``await act("buy tea")``.
For a deploy: ``rig.kill_at("buy tea", program, ...)``, and then ``rig.run(program, ...)`` with other arguments.
"""

import asyncio
import atexit
import contextlib
import functools
import gc
import http.client
import importlib
import inspect
import json
import os
import pkgutil
import re
import secrets
import signal
import subprocess
import sys
import threading
import traceback
from collections import Counter
from pathlib import Path

from cleancut.testing import StandInModel
from protocol.history.names import segments_in
from protocol.history.segments import Segment
from protocol.offline.history import Lookup
from protocol.storage import open_store
from protocol.storage.listing import list_sizes
from tests.support.waiting import block_until

ROOT = Path(__file__).parents[2]
IDLE_POLLS = 12
_REQUEST_LOCK = threading.Lock()


def follow_plan(call):
    """The fake model's default script, which reads its plan from the user's message.

    For ``DO a(x) b(y) | c()`` it calls a and b in parallel, then c, and then replies with their results. ``x`` is the
    tool's first argument, unless it is a JSON object. ``FAIL 400`` returns that status. Other messages are echoed.
    Each reply ends with a random word, so a repeated request gets a different reply.
    """
    if failure := re.match(r"FAIL (\d+)", call.said):
        return int(failure[1])
    plan = re.search(r"DO ([^\n;]*)", call.said)
    rounds = [re.findall(r"(\w+)\(([^)]*)\)", part) for part in plan[1].split("|")] if plan else []
    if call.round < len(rounds) and rounds[call.round]:
        return [(name, _arguments(call.tools.get(name, {}), given)) for name, given in rounds[call.round]]
    return f"{', '.join(call.results) or 'You said: ' + call.said} [{secrets.token_hex(4)}]"


def _arguments(schema, given):
    if given.startswith("{"):
        return json.loads(given)
    return {next(iter(schema.get("properties") or ["what"])): given} if given else {}


def act_blocking(what):
    """Perform a side effect that the rig can count and interrupt. Return ``did WHAT``."""
    connection = http.client.HTTPConnection(os.environ["RIG_WORLD"])
    with contextlib.closing(connection):
        connection.request("POST", "/v1/responses", json.dumps({"input": what}))
        return json.load(connection.getresponse())["output"][0]["content"][0]["text"]


async def act(what):
    return await asyncio.to_thread(act_blocking, what)


@contextlib.asynccontextmanager
async def auto_answering(participant, answer=True):
    """Answer every question of the participant with `answer` while the block runs."""

    async def person():
        while True:
            for question in participant.questions():
                await participant.answer(question.token, answer)
            await asyncio.sleep(0.05)

    task = asyncio.create_task(person())
    try:
        yield
    finally:
        task.cancel()


class Rig:
    """Two fake servers and the processes that call them: `model` answers prompts, `world` receives side effects."""

    def __init__(self, folder, python=sys.executable):
        self.folder = Path(folder)
        self.python = python
        self.kills = 0
        self.model = StandInModel(follow_plan)
        self.world = StandInModel(lambda call: f"did {call.said}")
        self._processes = []

    def __enter__(self):
        self.model.__enter__()
        self.world.__enter__()
        self.environment = {
            **self.model.environment,
            "RIG_WORLD": self.world.url.removeprefix("http://"),
            **dict.fromkeys(("NO_PROXY", "no_proxy"), "127.0.0.1"),
        }
        return self

    def __exit__(self, *_):
        for process in self._processes:
            process.kill()
        self.model.__exit__()
        self.world.__exit__()

    def label(self, call):
        """Identify a tool call by its action, and a model call by the last user message and round: ``hello #0``."""
        return call.said if call in self.world.calls else f"{call.said} #{call.round}"

    def model_calls(self, state="answered"):
        """Count the model calls per label that are in `state`: ``answered``, ``cut`` (interrupted) or ``failed``."""
        return Counter(self.label(call) for call in self.model.calls if call.state == state)

    def tool_calls(self, state="answered"):
        return Counter(self.label(call) for call in self.world.calls if call.state == state)

    def tokens_read(self):
        """The input tokens that the folder's history records. The fake model reports one per request."""
        store = open_store(str(self.folder / "data" / "store"), "data", writable=False)
        segments = [Segment(store, segment_name) for segment_name in segments_in(list_sizes(store, "history/"))]
        turns = [turn for segment in segments for block in range(len(segment.spans)) for turn in segment.turns(block)]
        origins = {turn_record.message.origin for turn_record in turns} - {""}
        return sum(Lookup(store, list_sizes, {}).task(origin).usage.input_tokens for origin in origins)

    def hold(self, wanted):
        """Block future calls whose label equals `wanted`, or satisfies it if it is a function. None blocks none."""
        test = wanted if callable(wanted) else lambda label: label == wanted
        self.model.hold = self.world.hold = lambda call: test(self.label(call))

    @property
    def held(self):
        return [*self.model.held, *self.world.held]

    def start(self, program, *arguments):
        """Start ``program(folder, *arguments)`` in a process, which ends with the rig at the latest."""
        if not isinstance(program, str):
            program = f"{program.__module__}:{program.__name__}"
        module, _, function = program.partition(":")
        stem = self.folder / f"process-{len(self._processes)}"
        request = [function, [str(self.folder / "data"), *arguments], {**os.environ, **self.environment}, str(stem)]
        self._processes.append(Process(_fork_server(self.python, module), request, stem))
        return self._processes[-1]

    def ask(self, program, *arguments):
        """Call a function in the fork server, so that all later processes inherit what it creates."""
        module, _, function = program.partition(":")
        return _ask(_fork_server(self.python, module), "call", function, arguments, self.environment)

    def run(self, program, *arguments):
        """Run a program to its end, and return its result."""
        return self.start(program, *arguments).result()

    def kill_at(self, label, program, *arguments):
        """Run a program until it is in the middle of a call (see `hold`), and kill it there."""
        self.hold(label)
        process = self.start(program, *arguments)
        block_until(lambda: self.held or process.ended(), f"the call {label}")
        assert self.held, f"the program has ended before the call {label}, with {process.result()!r}"
        self.kill(process)
        self.hold(None)

    def run_with_kills(self, program, *arguments, beside=()):
        """Restart a program until it finishes, killing it once during each call. Return its result.

        `beside`: more programs, each as a tuple with its arguments, that are started and killed with it.
        """
        self.hold(lambda label: label not in self.model_calls("cut") + self.tool_calls("cut"))
        for _ in range(100):
            main, *others = [self.start(*invocation) for invocation in ((program, *arguments), *beside)]
            block_until(lambda: self.held or main.ended() or any(other.failed() for other in others), "a call")  # noqa: B023
            for process in filter(Process.failed, others):
                process.result()
            if main.ended():
                self.hold(None)
                for other in others:
                    other.kill()
                return main.result()
            self.kill(main, *others)
        raise AssertionError(f"new calls after 100 kills: {self.model_calls('cut')}")

    def kill(self, *processes, show=True):
        """Send SIGKILL once the processes are idle, and return the interrupted calls.

        An earlier kill could lose a response that is not durable yet, and its call would rightly be repeated.
        """
        idle_polls = 0
        before = None

        def is_idle():
            nonlocal idle_polls, before
            states = [call.state for call in (*self.model.calls, *self.world.calls)]
            if states != before or "running" in states:
                idle_polls = 0
                before = states
            idle_polls += all(process.sleeps() for process in processes)
            return idle_polls >= IDLE_POLLS

        block_until(is_idle, "the processes come to rest")
        held = self.held
        for process in processes:
            process.kill(show)
        self.kills += 1
        block_until(lambda: not self.held, "the held calls are cut")
        return held


class Process:
    """A child of the fork server. It writes its output to ``STEM.log`` and its result to ``STEM.json``."""

    def __init__(self, parent, request, stem):
        self._fork_server = parent
        self._stem = stem
        self._status = None
        self.pid = _ask(parent, "start", *request)

    @property
    def output(self):
        """What it has printed and logged."""
        return self._stem.with_suffix(".log").read_text(errors="replace")

    def ended(self):
        if self._status is None:
            self._status = _ask(self._fork_server, "status", self.pid)
        return self._status is not None

    def failed(self):
        return self.ended() and self._status != 0

    def result(self):
        try:
            block_until(self.ended, "the program ends")
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.output}") from None
        assert self._status == 0, f"the program has ended with {self._status}:\n{self.output}"
        return json.loads(self._stem.with_suffix(".json").read_text())

    def kill(self, show=True):
        if not self.ended():
            os.kill(self.pid, signal.SIGKILL)
            block_until(self.ended, "the killed program ends")
            print(self.output * show, end="")  # pytest shows it if the test fails

    def sleeps(self):
        """Whether no thread runs, waits for a core or waits for the disk.

        Unlike a measure of CPU use, this does not mistake a starved process for an idle one.
        """
        try:
            stats = [path.read_text() for path in Path(f"/proc/{self.pid}/task").glob("*/stat")]
        except OSError:  # a thread has just ended
            return False
        return all(stat.rpartition(")")[2].split()[0] not in "RD" for stat in stats)


# --- the fork server, which imports a module once and forks for each start ---


@functools.cache
def _fork_server(python, module):
    command = [python, "-m", "tests.frameworks.rig", module]
    parent = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    atexit.register(parent.communicate)
    return parent


def _ask(parent, *request):
    with _REQUEST_LOCK:
        print(json.dumps(request), file=parent.stdin, flush=True)
        answer = parent.stdout.readline()
    assert answer, f"{parent.args[-1]} cannot be imported: see the captured stderr"
    return json.loads(answer)


def _find(module, function):
    return pkgutil.resolve_name(function) if ":" in function else getattr(module, function)


def _child(module, function, arguments, environment, stem, log):
    status = 1
    try:
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.environ.update(environment)
        result = _find(module, function)(*arguments)
        if inspect.iscoroutine(result):
            result = asyncio.run(result)
        Path(f"{stem}.json").write_text(json.dumps(result, default=vars))
        status = 0
    except BaseException:  # noqa: BLE001 - the child must not continue as the parent
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def _serve(name):
    requests = os.fdopen(os.dup(0))
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    # A client that is made at the import must never fall back on a real service.
    os.environ.update(StandInModel().environment)
    gc.disable()
    for module_name in ("participant.runtime.participant", "coordinator.runtime.embedded.service"):
        importlib.import_module(module_name)
    module = importlib.import_module(name)
    running = set()
    getattr(module, "warm_up", lambda: None)()
    gc.freeze()
    gc.enable()
    for line in requests:
        what, *request = json.loads(line)
        if what == "start":
            log = os.open(f"{request[-1]}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            if not (answer := os.fork()):
                answers.close()
                _child(module, *request, log)
            os.close(log)
            running.add(answer)
        elif what == "call":
            os.environ.update(request[2])
            answer = _find(module, request[0])(*request[1])
        else:
            ended, status = os.waitpid(request[0], os.WNOHANG)
            running.discard(ended)
            answer = os.waitstatus_to_exitcode(status) if ended else None
        print(json.dumps(answer), file=answers, flush=True)
    for pid in running:
        os.kill(pid, signal.SIGKILL)
    os._exit(0)


if __name__ == "__main__":
    _serve(sys.argv[1])
