"""Identifies a model request or nested run inside a node or a tool.

On replay, `participant.agents.steps.inputs` uses the identity to find the call's record even if the order has changed.

A *lane* is the handler or one of its asyncio tasks, with a name that stays the same on replay.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import textwrap
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, cast
from uuid import NAMESPACE_OID, uuid5

from cleancut.adapters.identity import legacy
from cleancut.adapters.identity.digest import Digest, Digester, combine
from cleancut.adapters.identity.fingerprints import identity_of
from cleancut.adapters.identity.scope import Starter, assigned_context_variables, current_scope, enter_call
from cleancut.adapters.identity.watches import Watch
from cleancut.adapters.pinned import is_system_message, prompts_and_functions
from cleancut.adapters.turns import Work, awaited, setting
from participant import Context, current
from participant.agents.hosting.running import report
from participant.agents.persistence.code_digest import code_version
from participant.agents.replay.lanes import LANE
from participant.agents.steps.identity import Identity
from participant.agents.steps.nested import InnerContext, top_of
from participant.agents.steps.rules import INNER
from participant.effects.entries import plain_name
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once
from protocol import checks

_PREVIEW_CHARS: Final = 1_000
_STEP: Final = "a {} gets its name"
RUN_NAMED: Final = _STEP.format("run")
_FIRST_STEPS: Final = {"graph": "node ", "task": "node ", "run": "model", "call": "tool "}
_SHOWN_CHARS: Final = 200
NAMES_ALL_RUNS: Final[ContextVar[object]] = ContextVar("cleancut step that names all runs", default=None)
"""A step whose ``model`` records are its own requests, and not those of an unnamed run of an earlier release."""
_DECLARED: Final[ContextVar[tuple[object, object] | None]] = ContextVar("cleancut declared identity", default=None)
"""The step that has called `identified_by`, and its key."""


def identified_by(key: object) -> AbstractContextManager[None]:
    """Identify the nested runs and model requests in this block by `key` and their messages.

    Their agent, model, settings and ``deps`` are then not compared on replay. Use it in a node or a tool if those hold
    a value that differs in each process, or if the calls differ only in global state.

    Args:
        key: Plain data that says what the calls are about, such as an invoice's number. Operators can see it.
    """
    return setting(_DECLARED, (INNER.get(), key))


def _declared_key() -> tuple[object, ...]:
    """Return the key of `identified_by`, if any. It does not apply inside the tools of the declared run."""
    declared = _DECLARED.get()
    return declared[1:] if declared is not None and declared[0] is INNER.get() else ()


class Identified(NamedTuple):
    """What the step of a request or a run is matched by."""

    identity: Identity
    literal: str
    """See `Digest.literal`."""
    argument: str
    """The step's argument. Only the records of earlier releases are found by it."""


class Input(NamedTuple):
    """Everything that is passed to a request or a run."""

    data: object
    """Its messages, arguments or graph state."""
    objects: object = None
    """Its agent, model, tools and settings."""
    deps: object = None

    def identify(self, watches: dict[int, Watch]) -> Identified:
        """Identify a call with this input in the current turn, and add its mutable objects to `watches`."""
        turn = cast("Context", TURN_CONTEXT.get())
        assert turn.host.steps is not None, "the call is about to become a step"
        digester = Digester(current_scope(), watches)
        digest = self._read(digester)
        version = code_version(turn.host.agent.__cleancut_program__(), "") if digester.tools else 0
        identity = identity_of(digest, digester.tools, turn.host.steps.now_of(turn), version)
        argument = digest.literal
        if has_records_without_identity():
            argument = self._read(legacy.TimelessDigester(current_scope(), watches)).literal
        return Identified(identity, digest.literal, argument)

    def digest(self, watches: dict[int, Watch]) -> Digest:
        """Digest the input, and add its mutable objects to `watches`."""
        return self._read(Digester(current_scope(), watches))

    def _read(self, digester: Digester) -> Digest:
        try:
            if key := _declared_key():
                return combine("declared", [digester.data(self.data), digester.data(key)])
            digests = [digester.deps(self.deps), digester.data(self.data), digester.objects(self.objects)]
            return combine("call", [*digests, *map(digester.deps, assigned_context_variables())])
        except Exception as error:  # noqa: BLE001 - too deep, or an object's own method has failed
            warn_once(
                f"Cannot compare the input of a nested call ({type(error).__name__}). After a crash it runs again or "
                "waits for an operator. Declare its identity with cleancut.adapters.identified_by()"
            )
            return combine(secrets.token_hex())


def identify_request(given: Input, legacy_values: Callable[[], tuple[object, ...]]) -> Identified:
    """Identify the model request that this task makes next. `legacy_values` returns what release 0.3.0 digested."""
    watches: dict[int, Watch] = {}
    enter_call(watches)
    request = given.identify(watches)
    if _is_legacy_turn():
        return request._replace(argument=legacy.argument(*legacy_values()))
    return request


def has_records_without_identity() -> bool:
    """Whether this call may have a record of release 0.4.0."""
    step = INNER.get()
    if isinstance(step, InnerContext):
        return step.before is not None and step.before.has_legacy_records
    run = cast("Context", TURN_CONTEXT.get()).run
    return run is not None and run.records.matcher.has_legacy_records


def _is_legacy_turn() -> bool:
    """Whether a release before 0.4.0 began this turn."""
    run = top_of(cast("Any", TURN_CONTEXT.get())).run
    return run is not None and run.records.has_unversioned_records()


def stay_awake_in_step() -> None:
    """Keep the turn in memory until the current step ends. After sleep, its code could build another input."""
    context = INNER.get()
    if isinstance(context, InnerContext):
        context.stays_awake = True


def _preview(main: object, given: Input, agent: object) -> str:
    """Return the start of an input, for operators. Closures and objects are not shown, since they may hold secrets."""
    system = [value for value in prompts_and_functions(agent) if type(value) is str]
    shown = [repr(_shortened(main))]
    for label, value in (("key", _declared_key()), ("system", [*_system_messages(given.data), *system])):
        if text := _shortened(value):
            shown.append(f"{label}={text!r}")
    return f"({', '.join(shown)})"


def _system_messages(data: object, depth: int = 3) -> list[object]:
    if is_system_message(data):
        return [data]
    if not depth or not isinstance(data, list | tuple | dict):
        return []
    items = data.values() if isinstance(data, dict) else data
    return [message for item in items for message in _system_messages(item, depth - 1)]


def _shortened(value: object) -> str:
    """No word is cut, so that a secret is still recognized and hidden."""
    text = legacy.flatten(value)[:_PREVIEW_CHARS]
    return textwrap.shorten(text, _SHOWN_CHARS, break_long_words=False, break_on_hyphens=False)


def _current_starter() -> Starter:
    try:
        task = asyncio.current_task()
    except RuntimeError:  # this thread has no event loop
        task = None
    # A pool's thread outlives its function, and the step's next function may get another thread.
    step = INNER.get()
    caller = step.host.caller if isinstance(step, InnerContext) else None
    job = None if caller is None else caller.threads.current_job()
    return task or job or threading.current_thread()


def _has_ended(starter: Starter) -> bool:
    return not starter.is_alive() if isinstance(starter, threading.Thread) else starter.done()


class _Name(Work):
    async def drawn(self, _exact: str, token: str) -> str:
        return f"{uuid5(NAMESPACE_OID, token)} {self.blocking()}".rstrip()


class Naming:
    """Gives a nested run a name that is stable across replays, so that its steps find their records.

    The name is the result of a step whose argument is the run's input. Create this object in the task or thread that
    starts the run. `sort` is ``graph``, ``task``, ``run`` or ``call``.
    """

    def __init__(self, sort: str) -> None:
        self._sort = sort
        self._step = _STEP.format(sort)
        self._context = INNER.get()
        self._lane = None if self._context is None else self._context.current_lane()
        self._starter = _current_starter()
        self.memo: dict[str, str] = {}
        """Recorded with the name. After `name`, it has the value of the first run."""
        self._watches: dict[int, Watch] = {}
        self.enter()

    def enter(self) -> None:
        """Attribute the following steps of the current task, and of the tasks that it starts, to this run."""
        enter_call(self._watches)

    async def name(
        self,
        main: object,
        *also: object,
        given: Input | None = None,
        settings: object = None,
        agent: object = None,
        recorded: bool = False,
        blocks: bool = False,
        secret: bool = False,
    ) -> str:
        """Return the run's name, or "" if it is matched by position because a handler or an old release started it.

        Args:
            main: The part of the input that operators see, such as the last message.
            also: With `main`, the default for `given`, and what release 0.3.0 digested.
            given: The run's whole input.
            settings: What release 0.3.0 digested in addition.
            agent: The agent or the graph's nodes, whose system prompts operators see.
            recorded: The input comes straight from recorded state, so sleep cannot change it.
            blocks: The caller is a thread.
            secret: Operators must not see `main`.
        """
        if self._context is None or self._context is not INNER.get() or self._has_unnamed_records():
            return ""
        if not recorded:
            stay_awake_in_step()
        given = given or Input((main, *also))
        run = given.identify(self._watches)
        memo = json.dumps(self.memo) if self.memo else ""
        shown = "()" if secret else _preview(main, given, agent)
        work = _Name(lambda: memo, shown=shown)
        work.match_by_input(run.literal, run.identity)
        work.spec.no_files = True
        function = work.drawn
        argument = run.argument
        options: dict[str, Any] = {"name": self._step, "repeatable": True, "diverged": "replay"}
        if _is_legacy_turn():
            argument = legacy.argument(main, *also)
            options["intent"] = legacy.intent((main, *also), settings)
        elif has_records_without_identity():
            options["intent"] = argument
        self._warn_of_equal_runs(run.identity.stable_digest.hex(), agent)
        with setting(LANE, self._lane):
            if blocks:
                record: str = current().blocking.step(function, argument, **options)
            else:
                record = await awaited(current().step, function, argument, **options)
        name, _, recorded_memo = record.partition(" ")
        self.memo = json.loads(recorded_memo or "{}")
        if not secret:
            current_scope().run_labels[name] = _shortened(_declared_key()) or _shortened(main)
        return name

    def _warn_of_equal_runs(self, digest: str, agent: object) -> None:
        """Warn if runs with equal digests may start in any order. They may differ in a global, which is not input."""
        starters = current_scope().starters
        earlier = starters.get(digest)
        starters[digest] = self._starter
        # The runs of one task or thread have one order, and so do those that follow its end.
        if earlier is None or earlier is self._starter or _has_ended(earlier) or _declared_key():
            return
        context: Any = self._context
        kind = context.self_id.partition("/")[0]
        name = getattr(agent, "name", None)
        runs = f"{self._sort}s of {name!r}" if name else f"{self._sort}s"
        report(
            checks.EQUAL_RUNS,
            f"kind {kind}: {plain_name(context.step_name)} starts several {runs} whose input looks the same, at the "
            "same time. After a crash they may swap their records. Unless they are interchangeable, say what each is "
            "about with cleancut.adapters.identified_by()",
        )

    def _has_unnamed_records(self) -> bool:
        """Whether this step's runs were recorded without naming steps, as by releases before 0.3.0."""
        context: Any = self._context
        if self._sort == "run" and NAMES_ALL_RUNS.get() is context:
            return False
        names = context.before.names.get(context.within, ()) if context.before else ()
        first = _FIRST_STEPS[self._sort]
        named = any(_STEP.format(sort) in names for sort, prefix in _FIRST_STEPS.items() if prefix == first)
        return not named and any(name.startswith(first) for name in names)
