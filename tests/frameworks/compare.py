"""Runs a framework's program alone, under Cleancut, and with a kill in each call, and says how the three differ.

    python -m tests.frameworks.compare tests.frameworks.compared_langgraph [PROGRAM ...] [--no-kills] [--verbose]

A *program* is a function marked `@program` that returns a `Talk`: an agent of the framework, what the user says to it,
and what the model answers. Any module can have some, also outside of the repository.

These must be the same, but for ids that are drawn anew: each request to a model with its whole body, each tool call,
the questions to people, the answers or errors, and the files in the working folder. So under fire only the call that
was interrupted is made again. A tool that was cut off must be in doubt unless the talk names it in `repeated`, and
nothing else may be. A person then says that it did not happen, which is true.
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
from tests.frameworks.rig import Rig, act_blocking, follow_plan
from tests.waiting import block_until

ALONE, HOSTED, KILLED = "alone", "under Cleancut", "with kills"
PATIENCE = int(os.environ.get("RIG_PATIENCE", "40"))
"""Seconds for an answer. A turn that fails is tried again for minutes."""
BREAK, OVERFLOW = {"raise": "ConnectionError"}, {"raise": "context_length_exceeded"}
"""Answers of the model: the connection breaks; the context window is full."""
_DRAWN = re.compile(
    r"(?<![0-9a-f])(?:[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{32}|[0-9a-f]{16})(?![0-9a-f])"
)
_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?")
_GATE = " begins"
_talk = _books = None
_warmed = set()


def program(function):
    """Marks a function for `programs_of`."""
    return function


def programs_of(module):
    """Their names, read without importing a framework."""
    tree = ast.parse(Path(importlib.util.find_spec(module).origin).read_text())
    return [each.name for each in tree.body if "program" in map(ast.unparse, getattr(each, "decorator_list", ()))]


class Talk:
    """A conversation. Each framework has a subclass with `alone` and `kind`.

    Args:
        agent: As the framework's users write it.
        texts: The user's messages. One that ends with an error comes last: what a program alone keeps of it is its own
        affair.
        plans: For a part of the user's last message, the model's answer in each round. Past their end it tells the
            tools' results. A message without a plan is read as `follow_plan` reads it. An answer is what a script of
            `StandInModel` returns, `BREAK`, `OVERFLOW`, or a function of the call that gives one of these.
        script: A function of the call that comes before the plans, unless it returns None. ``call.before`` is how often
        the
            same request has ended before.
        person: Gives the answer to a question.
        repeated: Tools that must be made again after a kill, without a person.
        fails: The error that ends the talk when it runs alone. Any other means that the program itself is wrong.
        options: For ``kind``. `alone` gives them to the framework.
    """

    def __init__(self, agent, *texts, plans=None, script=None, person=None, repeated=(), fails=None, **options):
        self.agent, self.texts, self.plans, self.script = agent, texts, plans or {}, script or (lambda _: None)
        self.person, self.repeated, self.fails, self.options = person or (lambda _: True), repeated, fails, options

    def alone(self):
        """An async function that takes the user's next message, and returns the answer."""
        raise NotImplementedError

    def kind(self):
        """The class of the kind ``talk``."""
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


def note(book, what, token=None):
    """Write into a book that outlasts kills. What has the same token counts once."""
    if _books:
        with _books.open("a") as file:
            file.write(json.dumps([book, plain(what), token]) + "\n")


def gate(tool, arguments):
    """A place to be killed at, for a tool of a package, which cannot call `act`. It is not counted."""
    if _books:
        act_blocking(f"{tool} {json.dumps(plain(arguments), sort_keys=True)}{_GATE}")


# --- in the process that has the framework
# ---------------------------------------------------------------------------------


def prepare(module, name, work):
    """Builds the agent once for all starts."""
    global _talk  # noqa: PLW0603
    warmed = False
    try:
        programs = importlib.import_module(module)
        programs.warm_up()
        warmed = True
        with contextlib.chdir(work):
            _talk = getattr(programs, name)()
    except Exception:  # noqa: BLE001 - this process serves other programs, too
        return {"error": traceback.format_exc(), "unavailable": warmed}
    gc.freeze()
    return {"repeated": list(_talk.repeated), "fails": _talk.fails}


def answer(messages, tools, body, before):
    call = ModelCall([tuple(each) for each in messages], tools, body)
    call.before = before
    return _talk.answer(call)


def _error(error):
    status, cause = getattr(error, "status_code", None), error.__cause__ or error
    return {"error": type(error).__name__, "cause": type(cause).__name__, "status": status, "text": str(error)}


async def _alone(talk):
    say, answers = talk.alone(), []
    for text in talk.texts:
        try:
            answers.append({"answer": plain(await say(text))})
        except Exception as error:  # noqa: BLE001 - it is compared
            traceback.print_exc()
            answers.append(_error(error))
    return answers


async def _person(talk, host):
    while True:
        for each in host.questions():
            await host.answer(each.token, talk.ask(each.question, each.token))
        for each in host.parked:
            if each.cause != "in-doubt":
                raise AssertionError(f"the turn is parked at {each.step}: {each.reason}")
            note("doubts", each.step.removeprefix("tool ").partition(" (in step")[0])
            await host.settle(each.token, DidNotHappen())
        await asyncio.sleep(0.02)


async def _hosted(talk, folder):
    answers = []
    async with Participant(hosts=[talk.kind()], folder=folder) as host, asyncio.TaskGroup() as group:
        person = group.create_task(_person(talk, host))
        for number, text in enumerate(talk.texts):
            try:
                reply = await talk.send(host, text, token=str(number), timeout=PATIENCE)
                answers.append({"answer": plain(reply)})
            except (Rejected, CallFailed, TimeoutError) as error:
                told = f"{error} {vars(error)}"
                answers.append({**_error(error), "status": getattr(error, "status", None), "text": told})
        person.cancel()
    return answers


async def play(folder, way):
    global _books  # noqa: PLW0603
    _books = Path(folder).with_name("books")
    os.chdir(_books.with_name("work"))
    return await (_alone(_talk) if way == ALONE else _hosted(_talk, folder))


def warm(*programs):
    """For a module's ``warm_up``: a first run imports much and builds many schemas, which each start would pay for."""
    if not (programs := [each for each in programs if each not in _warmed]):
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
        for number, each in enumerate(programs):
            model.script = (talk := each()).answer
            asyncio.run(_alone(talk))
            asyncio.run(_hosted(talk, f"{folder}/{number}"))
    os.environ.update(environment)
    # Cleancut's own pools start anew in a child.
    block_until(
        lambda: sum(not each.name.startswith("participant-") for each in threading.enumerate()) == 1, "no thread"
    )


# --- in the test's process
# -------------------------------------------------------------------------------------------------


def same_form(value):
    """As JSON, with ids numbered as they appear. So a result that belongs to another call still differs."""
    ids = {}
    text = _TIME.sub("TIME", json.dumps(value, sort_keys=True))
    return _DRAWN.sub(lambda found: f"ID{ids.setdefault(found[0], len(ids))}", text)


def _request(call):
    return same_form({key: each for key, each in call.body.items() if key not in {"stream", "stream_options"}})


class Comparison:
    """`beside`: another module of programs for the same framework.

    Sharing its warm process saves seconds of imports.
    """

    def __init__(self, rig, module, name, beside=None):
        self.rig, self._module, self._work = rig, beside or module, rig.folder / "work"
        self._work.mkdir()
        self._made = rig.ask(f"{self._module}:tests.frameworks.compare:prepare", module, name, str(self._work))
        if self._made.get("unavailable"):
            raise Unavailable(self._made["error"])
        assert "error" not in self._made, self._made["error"]
        shutil.copytree(self._work, rig.folder / "work-at-first")
        rig.model.script, rig.world.script = self._model, self._world
        self.runs, self.logs = {}, {}

    def _name(self, call):
        """What tells a call from all others of the run, and is the same when it is made again after a kill."""
        if not hasattr(call, "name"):
            of_world = call in self.rig.world.calls
            what, calls = (call.said, self.rig.world.calls) if of_world else (_request(call), self.rig.model.calls)
            ended = [each for each in calls if each.state in {"answered", "failed"} or hasattr(each, "broken")]
            before = sum(each.name[0] == what for each in ended)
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

    def run(self, way, only=None):
        rig, spared, outputs = self.rig, set(), []
        rig.model.calls.clear()
        rig.world.calls.clear()
        (rig.folder / "books").write_text("")
        shutil.rmtree(rig.folder / "data", ignore_errors=True)
        for each in self._work.iterdir():
            shutil.rmtree(each) if each.is_dir() else each.unlink()
        shutil.copytree(rig.folder / "work-at-first", self._work, dirs_exist_ok=True)
        # Calls that are made anew at each start would never let it end.
        most = 2 * len(self.runs[ALONE]["calls"]) if way == KILLED else 0
        rig.model.hold = rig.world.hold = lambda call: (
            len(outputs) < most and call.name not in spared and only in {None, call.name}
        )
        while True:
            process = rig.start(f"{self._module}:tests.frameworks.compare:play", way)
            block_until(lambda: rig.held or process.ended(), "a call", PATIENCE + 60)  # noqa: B023
            if process.ended():
                break
            names = sorted({call.name for call in rig.kill(process, show=False)})
            outputs.append(process.output)
            # Of calls side by side, one is cut off once more, when the others have ended.
            spared.update(names[:-1] or names)
        self.logs[way] = "--- killed\n".join([*outputs, process.output])
        self.runs[way] = self._read(None if process.failed() else process.result())
        return self.runs[way]

    def _read(self, answers):
        rig, books = self.rig, {"tool calls": [], "questions": [], "doubts": []}
        notes = [json.loads(line) for line in (rig.folder / "books").read_text().splitlines()]
        for book, what, _ in {
            token or number: (book, what, token) for number, (book, what, token) in enumerate(notes)
        }.values():
            books[book].append(what if book == "doubts" else same_form(what))
        acts = [each.said for each in rig.world.calls if each.state == "answered" and not each.said.endswith(_GATE)]
        files = [each for each in self._work.rglob("*") if each.is_file()]
        return {
            **books,
            "requests": [each.name[0] for each in rig.model.calls if each.state != "cut" or hasattr(each, "broken")],
            "tool calls": books["tool calls"] + [same_form(each) for each in acts],
            "files": [same_form([str(each.relative_to(self._work)), each.read_text("latin-1")]) for each in files],
            "answers": answers,
            "calls": [each.name for each in (*rig.world.calls, *rig.model.calls) if each.state == "answered"],
            "cut": [each.said.split()[0] for each in rig.world.calls if each.state == "cut"],
        }

    def differences(self, kills="each"):
        """Sentences. The run with a kill in ``each`` call is left out if the one without kills differs.

        ``last`` is cheap: one run, with a kill in the last request that is answered. ``none``: no kills.
        """
        alone = self.run(ALONE)
        errors = [each["error"] for each in alone["answers"] or [{"error": "a crash"}] if "error" in each]
        if errors != [*filter(None, [self._made["fails"]])]:
            raise Unavailable(f"the program fails alone:\n{self.logs[ALONE]}")
        last = alone["calls"][-1] if kills == "last" and alone["calls"] else None
        for way in {"each": (HOSTED, KILLED), "last": (KILLED,), "none": (HOSTED,)}[kills]:
            if self.run(way, last)["answers"] is None:
                return [f"{way}: the program has not come to its end: {self.logs[way].strip()[-400:]}"]
            if found := differences(alone, self.runs[way], self._made["repeated"]):
                return [f"{way}: {each}" for each in found]
        return []


def differences(alone, other, repeated):
    found = []
    for book in ("requests", "tool calls", "questions", "files"):
        missing, more = (
            [*(Counter(a[book]) - Counter(b[book])).elements()] for a, b in ((alone, other), (other, alone))
        )
        if missing and more:
            found.append(f"{book}: {len(missing)} missing and {len(more)} new; {_where(missing[0], more[0])}")
        elif missing or more:
            kind = "missing" if missing else "repeated" if more[0] in alone[book] else "new"
            found.append(f"{book}: {len(missing or more)} {kind}, such as {_short((missing or more)[0])}")
    for number, (one, two) in enumerate(zip(alone["answers"], other["answers"], strict=True)):
        if not _same_end(one, two):
            found.append(f"answers: to message {number}, {_where(same_form(one), same_form(two))}")
    wanted, doubts = set(other["cut"]) - set(repeated), set(other["doubts"])
    found += [f"doubts: {each} waits for a person" for each in sorted(doubts - wanted)]
    return found + [f"doubts: {each} was cut off, and nobody was asked" for each in sorted(wanted - doubts)]


def _same_end(alone, hosted):
    """An error reaches a caller as `Rejected`, with the model's status or with the name of its class or its cause's."""
    if "error" not in alone or "error" not in hosted:
        return same_form(alone) == same_form(hosted)
    named = alone["error"] in hosted["text"] or alone["cause"] in hosted["text"]
    return hosted["error"] == "Rejected" and (alone["status"] == hosted["status"] if alone["status"] else named)


def _short(text):
    body = json.loads(text)
    messages = body.get("messages", body.get("input")) if isinstance(body, dict) else None
    return json.dumps(messages)[-300:] if messages else text[:300]


def _where(one, two):
    start = max(0, len(os.path.commonprefix([one, two])) - 80)  # noqa: RUF071 - of texts, not of paths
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
    if found := comparison.differences("last" if cheap else "each"):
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
    given, failed = parser.parse_args(), False
    for name in given.programs or programs_of(given.module):
        begun, comparison = time.monotonic(), None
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
        counts = [f"{len(runs[ALONE][book])} {book}" for book in ("requests", "tool calls") if runs]
        print(
            f"{name}: {'DIFFERS' if found else 'same'}",
            *counts,
            f"{rig.kills} kills",
            f"{time.monotonic() - begun:.1f} s",
            sep=", ",
        )
        print("".join(f"    {each}\n" for each in found), end="", flush=True)
        for way, run in runs.items() if given.verbose else ():
            print(f"=== {way}\n{comparison.logs[way]}", *run["tool calls"], run["answers"], sep="\n")
        failed |= bool(found)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
