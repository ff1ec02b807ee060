"""Differential tests: runs a framework's program alone, under Cleancut, and with a kill in each call.

    python -m tests.frameworks.compare tests.frameworks.programs.compared_NAME [PROGRAM ...] [--no-kills]

A *program* is a function marked `@program` that returns a `Scenario`: an agent of the framework, the user's messages,
and the model's responses. Any module can define programs, even outside the repository.

Apart from random ids and timestamps, the runs must have the same model requests, tool calls, questions, answers or
errors, and files in the working folder. So after a kill, only the interrupted call may be repeated.

An interrupted tool must be in doubt unless the scenario lists it in `repeated`, and no other step may be. A simulated
operator then settles it, correctly, as not having happened.
"""

import argparse
import ast
import asyncio
import contextlib
import dataclasses
import gc
import importlib.util
import json
import os
import re
import shutil
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter
from pathlib import Path

from cleancut import CallFailed, DidNotHappen, Participant, Rejected, Say
from cleancut.testing import ModelCall, StandInModel
from protocol.prefixes import common_prefix
from tests.frameworks.rig import Rig, act_blocking, follow_plan
from tests.support.waiting import block_until

ALONE = "alone"
HOSTED = "under Cleancut"
KILLED = "with kills"
PATIENCE = int(os.environ.get("RIG_PATIENCE", "40"))
"""Seconds to wait for an answer. Without a timeout, a failing turn would be retried for minutes."""
BREAK = {"raise": "ConnectionError"}
OVERFLOW = {"raise": "context_length_exceeded"}
"""Special model responses: a broken connection, and a full context window."""
_RANDOM_ID = re.compile(
    r"(?<![0-9a-f])(?:[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{32}|[0-9a-f]{16})(?![0-9a-f])"
)
_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?")
_GATE = " begins"
_scenario = _observations_file = None
_warmed = set()


def program(function):
    """Marks a function for `programs_of`."""
    return function


def programs_of(module):
    """The names of a module's programs, read from its source so that no framework is imported."""
    tree = ast.parse(Path(importlib.util.find_spec(module).origin).read_text())
    return [value.name for value in tree.body if "program" in map(ast.unparse, getattr(value, "decorator_list", ()))]


class Scenario:
    """A conversation. Each framework has a subclass with `alone` and `kind`.

    Args:
        agent: The framework's agent, without changes for Cleancut.
        texts: The user's messages. One that fails must be last, because frameworks differ in what they keep of it.
        plans: Maps a substring of the user's last message to the model's response in each round. After the last round
            the model replies with the tools' results. Other messages go to `follow_plan`. A response is what a script
            of `StandInModel` returns, `BREAK`, `OVERFLOW`, or a function of the call that returns one of these.
        script: A function of the call that overrides the plans unless it returns None. ``call.before`` counts the
            earlier completions of the same request.
        person: Returns the answer to a question.
        repeated: Tools that must be retried after a kill without an operator.
        fails: The error expected without Cleancut. Any other error means that the program itself is wrong.
        options: Passed to the adapter by `kind`, and to the framework by `alone`.
    """

    def __init__(self, agent, *texts, plans=None, script=None, person=None, repeated=(), fails=None, **options):
        self.agent = agent
        self.texts = texts
        self.plans = plans or {}
        self.script = script or (lambda _: None)
        self.person = person or (lambda _: True)
        self.repeated = repeated
        self.fails = fails
        self.options = options

    def alone(self):
        """An async function that takes the user's next message, and returns the answer."""
        raise NotImplementedError

    def kind(self):
        """The Cleancut agent class, of the kind ``talk``, that wraps the framework's agent."""
        raise NotImplementedError

    def send(self, host, text, **settings):
        return host.call("talk/ann", Say(text), **settings)

    def ask(self, question, token=None):
        note("questions", question, token)
        return self.person(question)

    def answer(self, call):
        if (answer := self.script(call)) is not None:
            return answer
        plan = next((plan for part, plan in self.plans.items() if part in call.said), None)
        if plan is None and not isinstance(answer := follow_plan(call), str):
            return answer
        if plan and call.round < len(plan):
            return plan[call.round](call) if callable(plan[call.round]) else plan[call.round]
        return ", ".join(call.results)[:300] or f"You said: {call.said[:300]}"


def plain(value):
    def of(thing):
        if dataclasses.is_dataclass(thing):
            return vars(thing)
        return thing.model_dump(mode="json") if hasattr(thing, "model_dump") else str(thing)

    return json.loads(json.dumps(value, default=of))


def note(category, what, token=None):
    """Record an observation in a file that survives kills. Observations with the same token count once."""
    if _observations_file:
        with _observations_file.open("a") as file:
            file.write(json.dumps([category, plain(what), token]) + "\n")


def gate(tool, arguments):
    """Add a kill point to a third-party tool, which cannot call `act`. It does not count as a tool call."""
    if _observations_file:
        act_blocking(f"{tool} {json.dumps(plain(arguments), sort_keys=True)}{_GATE}")


# --- code that runs in the framework's process ---


def prepare(module, name, work):
    """Builds the agent once for all starts."""
    global _scenario  # noqa: PLW0603
    warmed = False
    try:
        programs = importlib.import_module(module)
        programs.warm_up()
        warmed = True
        with contextlib.chdir(work):
            _scenario = getattr(programs, name)()
    except Exception:  # noqa: BLE001 - this process serves other programs, too
        return {"error": traceback.format_exc(), "unavailable": warmed}
    gc.freeze()
    return {"repeated": list(_scenario.repeated), "fails": _scenario.fails}


def answer(messages, tools, body, before):
    call = ModelCall([tuple(message) for message in messages], tools, body)
    call.before = before
    return _scenario.answer(call)


def _error(error):
    status = getattr(error, "status_code", None)
    cause = error.__cause__ or error
    return {"error": type(error).__name__, "cause": type(cause).__name__, "status": status, "text": str(error)}


async def _alone(scenario):
    say = scenario.alone()
    answers = []
    for text in scenario.texts:
        try:
            answers.append({"answer": plain(await say(text))})
        except Exception as error:  # noqa: BLE001 - it is compared
            traceback.print_exc()
            answers.append(_error(error))
    return answers


async def _operator(scenario, host):
    while True:
        for question in host.questions():
            await host.answer(question.token, scenario.ask(question.question, question.token))
        for parked_turn in host.parked:
            if parked_turn.cause != "in-doubt":
                raise AssertionError(f"the turn is parked at {parked_turn.step}: {parked_turn.reason}")
            note("doubts", parked_turn.step.removeprefix("tool ").partition(" (in step")[0])
            await host.settle(parked_turn.token, DidNotHappen())
        await asyncio.sleep(0.02)


async def _hosted(scenario, folder):
    answers = []
    participant = Participant(hosts=[scenario.kind()], folder=folder)
    async with participant as host, asyncio.TaskGroup() as group:
        person = group.create_task(_operator(scenario, host))
        for number, text in enumerate(scenario.texts):
            try:
                reply = await scenario.send(host, text, token=str(number), timeout=PATIENCE)
                answers.append({"answer": plain(reply)})
            except (Rejected, CallFailed, TimeoutError) as error:
                description = f"{error} {vars(error)}"
                answers.append({**_error(error), "status": getattr(error, "status", None), "text": description})
        person.cancel()
    return answers


async def play(folder, mode):
    global _observations_file  # noqa: PLW0603
    _observations_file = Path(folder).with_name("books")
    os.chdir(_observations_file.with_name("work"))
    return await (_alone(_scenario) if mode == ALONE else _hosted(_scenario, folder))


def warm(*programs):
    """For a module's ``warm_up``: a first run imports much and builds many schemas, which each start would pay for."""
    if not (programs := [program for program in programs if program not in _warmed]):
        return
    _warmed.update(programs)
    environment = dict(os.environ)
    with (
        StandInModel() as model,
        StandInModel(lambda _: "did it") as world,
        tempfile.TemporaryDirectory() as folder,
        contextlib.chdir(folder),
    ):
        os.environ.update(model.environment, RIG_WORLD=world.url.removeprefix("http://"))
        for number, program in enumerate(programs):
            model.script = (scenario := program()).answer
            asyncio.run(_alone(scenario))
            asyncio.run(_hosted(scenario, f"{folder}/{number}"))
    os.environ.update(environment)
    # Cleancut's own thread pools restart in a forked child. No other thread may run at the fork.
    block_until(
        lambda: sum(not thread.name.startswith("participant-") for thread in threading.enumerate()) == 1, "no thread"
    )


# --- code that runs in the test's process ---


def normalized(value):
    """Encode as JSON with timestamps masked. Ids are numbered, so a result of the wrong call still differs."""
    ids = {}
    text = _TIME.sub("TIME", json.dumps(value, sort_keys=True))
    return _RANDOM_ID.sub(lambda found: f"ID{ids.setdefault(found[0], len(ids))}", text)


def _request(call):
    return normalized({key: value for key, value in call.body.items() if key not in {"stream", "stream_options"}})


class Comparison:
    """Runs one program in each mode and compares the observations.

    `beside` names another module of programs for the same framework. Sharing its fork server saves seconds of imports.
    """

    def __init__(self, rig, module, name, beside=None):
        self.rig = rig
        self._module = beside or module
        self._work = rig.folder / "work"
        self._work.mkdir()
        self._prepared = rig.ask(f"{self._module}:tests.frameworks.compare:prepare", module, name, str(self._work))
        if self._prepared.get("unavailable"):
            raise Unavailable(self._prepared["error"])
        assert "error" not in self._prepared, self._prepared["error"]
        shutil.copytree(self._work, rig.folder / "work-at-first")
        rig.model.script = self._model
        rig.world.script = self._world
        self.runs = {}
        self.logs = {}

    def _name(self, call):
        """A key that is unique within the run, and stays the same when the call is retried after a kill."""
        if not hasattr(call, "name"):
            of_world = call in self.rig.world.calls
            what, calls = (call.said, self.rig.world.calls) if of_world else (_request(call), self.rig.model.calls)
            ended = [
                recorded_call
                for recorded_call in calls
                if recorded_call.state in {"answered", "failed"} or hasattr(recorded_call, "broken")
            ]
            before = sum(earlier_call.name[0] == what for earlier_call in ended)
            call.name = what, 0 if what.endswith(_GATE) else before
        return call.name

    def _model(self, call):
        arguments = call.messages, call.tools, call.body, self._name(call)[1]
        said = self.rig.ask(f"{self._module}:tests.frameworks.compare:answer", *arguments)
        if said == BREAK:
            call.broken = True
            raise ConnectionError
        if isinstance(said, dict):
            raise ValueError(said["raise"])  # noqa: TRY004 - the stand-in answers 400 with this text
        return said

    def _world(self, call):
        return f"did {call.said}{' again' * self._name(call)[1]}"

    def run(self, mode, only=None):
        rig = self.rig
        spared = set()
        outputs = []
        rig.model.calls.clear()
        rig.world.calls.clear()
        (rig.folder / "books").write_text("")
        shutil.rmtree(rig.folder / "data", ignore_errors=True)
        for path in self._work.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        shutil.copytree(rig.folder / "work-at-first", self._work, dirs_exist_ok=True)
        # Limit the kills: a program whose calls differ at every start would never finish.
        max_kills = 2 * len(self.runs[ALONE]["calls"]) if mode == KILLED else 0
        rig.model.hold = rig.world.hold = lambda call: (
            len(outputs) < max_kills and call.name not in spared and only in {None, call.name}
        )
        while True:
            process = rig.start(f"{self._module}:tests.frameworks.compare:play", mode)
            block_until(lambda: rig.held or process.ended(), "a call", PATIENCE + 60)  # noqa: B023
            if process.ended():
                break
            names = sorted({call.name for call in rig.kill(process, show=False)})
            outputs.append(process.output)
            # Among parallel calls, one is interrupted again after the others have finished.
            spared.update(names[:-1] or names)
        self.logs[mode] = "--- killed\n".join([*outputs, process.output])
        self.runs[mode] = self._read(None if process.failed() else process.result())
        return self.runs[mode]

    def _read(self, answers):
        rig = self.rig
        observations = {"tool calls": [], "questions": [], "doubts": []}
        notes = [json.loads(line) for line in (rig.folder / "books").read_text().splitlines()]
        for category, what, _ in {
            token or number: (category, what, token) for number, (category, what, token) in enumerate(notes)
        }.values():
            observations[category].append(what if category == "doubts" else normalized(what))
        acts = [call.said for call in rig.world.calls if call.state == "answered" and not call.said.endswith(_GATE)]
        files = [path for path in self._work.rglob("*") if path.is_file()]
        return {
            **observations,
            "requests": [call.name[0] for call in rig.model.calls if call.state != "cut" or hasattr(call, "broken")],
            "tool calls": observations["tool calls"] + [normalized(action) for action in acts],
            "files": [normalized([str(file.relative_to(self._work)), file.read_text("latin-1")]) for file in files],
            "answers": answers,
            "calls": [call.name for call in (*rig.world.calls, *rig.model.calls) if call.state == "answered"],
            "cut": [call.said.split()[0] for call in rig.world.calls if call.state == "cut"],
        }

    def differences(self, kills="each"):
        """Describe each difference. The run with a kill in ``each`` call is skipped if the one without kills differs.

        ``last`` is cheap: one run, with a kill in the last request that is answered. ``none``: no kills.
        """
        alone = self.run(ALONE)
        errors = [answer["error"] for answer in alone["answers"] or [{"error": "a crash"}] if "error" in answer]
        if errors != [*filter(None, [self._prepared["fails"]])]:
            raise Unavailable(f"the program fails alone:\n{self.logs[ALONE]}")
        last = alone["calls"][-1] if kills == "last" and alone["calls"] else None
        for mode in {"each": (HOSTED, KILLED), "last": (KILLED,), "none": (HOSTED,)}[kills]:
            if self.run(mode, last)["answers"] is None:
                return [f"{mode}: the program has not come to its end: {self.logs[mode].strip()[-400:]}"]
            if found := differences(alone, self.runs[mode], self._prepared["repeated"]):
                return [f"{mode}: {difference}" for difference in found]
        return []


def differences(alone, other, repeated):
    found = []
    for category in ("requests", "tool calls", "questions", "files"):
        missing, more = (
            [*(Counter(a[category]) - Counter(b[category])).elements()] for a, b in ((alone, other), (other, alone))
        )
        if missing and more:
            found.append(
                f"{category}: {len(missing)} missing and {len(more)} new; {_first_difference(missing[0], more[0])}"
            )
        elif missing or more:
            kind = "missing" if missing else "repeated" if more[0] in alone[category] else "new"
            found.append(f"{category}: {len(missing or more)} {kind}, such as {_short((missing or more)[0])}")
    for number, (one, two) in enumerate(zip(alone["answers"], other["answers"], strict=True)):
        if not _same_outcome(one, two):
            found.append(f"answers: to message {number}, {_first_difference(normalized(one), normalized(two))}")
    wanted = set(other["cut"]) - set(repeated)
    doubts = set(other["doubts"])
    found += [f"doubts: {tool} waits for a person" for tool in sorted(doubts - wanted)]
    return found + [f"doubts: {tool} was interrupted, and nobody was asked" for tool in sorted(wanted - doubts)]


def _same_outcome(alone, hosted):
    """An error reaches a caller as `Rejected`, with the model's status or with the name of its class or its cause's."""
    if "error" not in alone or "error" not in hosted:
        return normalized(alone) == normalized(hosted)
    named = alone["error"] in hosted["text"] or alone["cause"] in hosted["text"]
    return hosted["error"] == "Rejected" and (alone["status"] == hosted["status"] if alone["status"] else named)


def _short(text):
    body = json.loads(text)
    messages = body.get("messages", body.get("input")) if isinstance(body, dict) else None
    return json.dumps(messages)[-300:] if messages else text[:300]


def _first_difference(one, two):
    start = max(0, len(common_prefix([one, two])) - 80)
    return f"alone `{one[start : start + 300]}`, here `{two[start : start + 300]}`"


def cases(module, differing):
    """For ``parametrize``. `differing` has the cause for each program that is known to differ."""
    import pytest

    marks = {name: pytest.mark.xfail(reason=cause, strict=True, raises=Differs) for name, cause in differing.items()}
    return [pytest.param(name, marks=marks.get(name, ())) for name in programs_of(module)]


class Unavailable(AssertionError):
    """The program does not work even without Cleancut, as when it uses a feature of a newer framework version."""


class Differs(AssertionError):
    pass


def check(request, module, name, beside, *, in_full):
    """CI kills only the programs `in_full` in each call, and the others in their last request."""
    comparison = Comparison(request.getfixturevalue("rig"), module, name, beside)
    cheap = request.config.getoption("no_thorough") and name not in in_full
    found = comparison.differences("last" if cheap else "each")
    if found:
        print(*comparison.logs.values(), sep="\n=====\n")
        raise Differs("\n".join(found))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("module")
    parser.add_argument("programs", nargs="*", help="default: all of the module")
    parser.add_argument("--kills", choices=("each", "last", "none"), default="each", help="which calls get a kill")
    parser.add_argument("--no-kills", action="store_const", dest="kills", const="none")
    parser.add_argument("--skip-unavailable", action="store_true", help="skip programs that fail without Cleancut")
    parser.add_argument("--verbose", action="store_true", help="show each run's log, tool calls and answers")
    given = parser.parse_args()
    failed = False
    for name in given.programs or programs_of(given.module):
        begun = time.monotonic()
        comparison = None
        with tempfile.TemporaryDirectory() as folder, Rig(folder) as rig:
            try:
                comparison = Comparison(rig, given.module, name)
                found = comparison.differences(given.kills)
            except AssertionError as error:
                if given.skip_unavailable and isinstance(error, Unavailable):
                    print(f"{name}: skipped, {str(error).strip().splitlines()[-1]}", flush=True)
                    continue
                found = [str(error)[-1500:]]
        runs = comparison.runs if comparison else {}
        counts = [f"{len(runs[ALONE][category])} {category}" for category in ("requests", "tool calls") if runs]
        print(
            f"{name}: {'DIFFERS' if found else 'same'}",
            *counts,
            f"{rig.kills} kills",
            f"{time.monotonic() - begun:.1f} s",
            sep=", ",
        )
        print("".join(f"    {difference}\n" for difference in found), end="", flush=True)
        for mode, run in runs.items() if given.verbose else ():
            print(f"=== {mode}\n{comparison.logs[mode]}", *run["tool calls"], run["answers"], sep="\n")
        failed |= bool(found)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
