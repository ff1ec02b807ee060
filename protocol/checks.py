"""The table of all checks. `docs/reference/checks.md` is generated from it. No I/O.

In a turn, `Context.report_mistake` does what a check's `Action` says. Nobody can turn a check off, so each one that
stops work needs a declaration or an edit that passes it.

Choose a new check's action by what is known when it fires. Something that only resembles a mistake warns. Work stops
only if it is certainly lost or repeated, or if continuing could repeat a side effect and the program can declare that
it does not.
"""

from __future__ import annotations

import enum
from typing import Final

import msgspec


class Action(enum.Enum):
    """What a check does with its finding."""

    SAVES = "saves it"
    REFUSES_START = "refuses the start"
    REFUSES_REQUEST = "refuses the request"
    FAILS_TURN = "fails the turn"
    STOPS_AGENT = "stops the agent"
    ALERTS = "warns once, with an alert"
    WARNS = "warns once"


class Check(msgspec.Struct, frozen=True, eq=False):
    """One row of the table. The texts are Markdown, and links are relative to the reference."""

    name: str
    action: Action
    finds: str
    remedy: str

    def describe(self, mistake: str) -> str:
        """Add the check's name to a message, so that it can be looked up."""
        return f"{mistake} [check: {self.name}]"


# Saved

UNDONE_FIRST: Final = Check(
    "undone-first",
    Action.SAVES,
    finds="After a rollback, a turn would use a state that lacks [undone side effects](failures.md#after-a-rollback).",
    remedy="It waits for their replay. If they will not return, run `cleancut turns accept`. If no message depends "
    "on another, set `Retry(overtake=True)`.",
)
RENAMED_FIELD: Final = Check(
    "renamed-field",
    Action.SAVES,
    finds="A deploy renames a field of a message, reply or answer that [a workflow has consumed]"
    "(deploys.md#the-messages-of-a-workflow).",
    remedy="The workflow is held. Deploy code that has the old field too.",
)
EXACT_REPLAY: Final = Check(
    "exact-replay",
    Action.SAVES,
    finds="A replay does not ask for [exactly what was recorded](deploys.md#exact-replay).",
    remedy="The turn is held. Put the edit under `ctx.patched`, or deploy the code that it has run on. "
    "If [the code is the same](deploys.md#when-the-code-is-the-same), remove what varies, or accept the difference.",
)
CHANGED_LOOKUP: Final = Check(
    "changed-lookup",
    Action.SAVES,
    finds="A replayed `repeatable` step has [other arguments](steps.md#repeatable-steps-with-other-arguments) than "
    "its record.",
    remedy='None is needed: it runs again. To keep the recorded result, pass `intent=` or `diverged="replay"`.',
)
CHANGED_FILES: Final = Check(
    "changed-files",
    Action.SAVES,
    finds="After an undo, a side effect that [has used the workspace](undo.md#steps-that-use-the-workspace) would run "
    "again for other files.",
    remedy="It is in doubt. Declare a step that is safe to repeat as `repeatable`, and such a tool with "
    '`cut_off={NAME: "repeat"}`.',
)
KNOWN_OUTCOME: Final = Check(
    "known-outcome",
    Action.SAVES,
    finds="A step raises, and [may have happened](steps.md#unknown-outcomes). The handler cannot catch that error.",
    remedy="The next attempt repeats the step, resolves it or parks. To catch the error, declare a read as "
    "`repeatable`, raise `StepFailed` for a refusal, or accept the unknown outcome with `retry=`.",
)
IDEMPOTENT_EFFECT: Final = Check(
    "idempotent-effect",
    Action.SAVES,
    finds="A turn fails after an `idempotent` step that has neither a `token` parameter nor a `key=`.",
    remedy="The turn is [half done](failures.md#half-done-turns). Declare a step that only reads as `repeatable`.",
)
ACTED_FIRST: Final = Check(
    "acted-first",
    Action.SAVES,
    finds="In [a cycle of calls](calls.md#call-cycles), a call would pass a turn that has had a side effect.",
    remedy="A turn that has not otherwise acted withdraws its call. If there is none, cancel one of the turns.",
)

# Refused at the start

COPIED_FOLDER: Final = Check(
    "copied-folder",
    Action.REFUSES_START,
    finds="The folder is [a copy](folders.md#a-folder-that-is-a-copy), and would repeat its original's later steps.",
    remedy="Run `cleancut recover`. If the folder was only moved, delete `local/ID/original`.",
)
FOLDER_OR_DATABASE: Final = Check(
    "folder-or-database",
    Action.REFUSES_START,
    finds="A program or a client names a new `folder=` while [`CLEANCUT_DATABASE`](database.md#cleancut_database) "
    "is set.",
    remedy='To use the database, leave `folder=` out. To use the folder, pass `database=""`.',
)
FORGOTTEN_DATABASE: Final = Check(
    "forgotten-database",
    Action.REFUSES_START,
    finds="The last run used [`CLEANCUT_DATABASE`](database.md#cleancut_database), and this one would start empty.",
    remedy="Set the variable again.",
)
RENAMED_KIND: Final = Check(
    "renamed-kind",
    Action.REFUSES_START,
    finds="A [kind has been replaced](state.md#renamed-kinds) by another, whose agents would start empty.",
    remedy="Keep the old `kind=`, or use `renamed_from=`. Declare a kind that is new with `new_kinds=`, or with "
    "`cleancut dev --new-kind`.",
)
REDEFINED_CLASS: Final = Check(
    "redefined-class",
    Action.REFUSES_START,
    finds="A notebook has [redefined a class](agents.md#message-types) whose old code a participant still has.",
    remedy="Run the agents' cells again, and start a new participant.",
)
PARTIAL_RESTORE: Final = Check(
    "partial-restore",
    Action.REFUSES_START,
    finds="[`restore()` ignores a part](state.md#custom-capture-and-restore) of what `capture()` has returned. "
    "After a failed turn, that agent stops.",
    remedy="Set it in `restore()`, or leave it out of `capture()` if it is no state.",
)
UNREADABLE_LOG: Final = Check(
    "unreadable-log",
    Action.REFUSES_START,
    finds="Logged state [does not fit its class](state.md#changing-the-code), so a field would be dropped.",
    remedy="Raise `state_version`, and add a migration.",
)
SINK_SETTINGS: Final = Check(
    "sink-settings",
    Action.REFUSES_START,
    finds="The `config=` of [a Kafka sink without transactions](kafka.md#without-transactions) could lose outputs, or "
    "allows no producer.",
    remedy="Remove the setting that the error names.",
)

# Refused requests

INPUT_WITHOUT_LOG: Final = Check(
    "input-without-log",
    Action.REFUSES_REQUEST,
    finds="[Input](input.md) reaches a participant that has no log, so a rollback would lose it.",
    remedy="Give the participant `local=`, `folder=` or `database=`.",
)
UNCONFIRMED_INPUT: Final = Check(
    "unconfirmed-input",
    Action.REFUSES_REQUEST,
    finds="[Another thread](clients.md#threads-loops-and-forks) calls `ingest_nowait`, and would not see a refusal.",
    remedy="Use `await participant.ingest(...)`, or a `BlockingClient`.",
)
EXPIRED_TOKEN: Final = Check(
    "expired-token",
    Action.REFUSES_REQUEST,
    finds="An input reuses [an expired token](input.md#how-long-tokens-last) whose steps are still recorded.",
    remedy="Send a new request with a new token.",
)
UNCHECKED_ANSWER: Final = Check(
    "unchecked-answer",
    Action.REFUSES_REQUEST,
    finds="An answer comes before the replay of its turn has reached the question, so its type is not known.",
    remedy="Answer again when the turn has reached the question.",
)
UNBOUND_UNDO: Final = Check(
    "unbound-undo",
    Action.REFUSES_REQUEST,
    finds="[An undo](undo.md#busy-agents-and-repeated-commands) names no input, so after a restore it may revert "
    "another one.",
    remedy="Name the input with `before=`.",
)
COPIED_TIMERS: Final = Check(
    "copied-timers",
    Action.REFUSES_REQUEST,
    finds="[A copy of an agent](undo.md#copies) would get timers, whose work both agents would do.",
    remedy="Choose `timers=False` or `timers=True`.",
)
REORDERED_INPUT: Final = Check(
    "reordered-input",
    Action.REFUSES_REQUEST,
    finds="After [a restore](going-back.md#restoring-an-epoch), an agent could get its input in another order.",
    remedy="Leave that input out and send it again, or accept the order with `--allow-reordering`.",
)
LOST_INPUT: Final = Check(
    "lost-input",
    Action.REFUSES_REQUEST,
    finds="A stopped program is [restored](going-back.md#restoring-an-epoch) to an epoch whose later input is gone.",
    remedy="Take a newer epoch, or first start the program with `allow_lost_input=True`.",
)
UNSAVED_FILES: Final = Check(
    "unsaved-files",
    Action.REFUSES_REQUEST,
    finds="[Edits to a workspace](undo.md) could not be saved before `epoch trigger`, `backup` or `agent move`.",
    remedy="Remove the cause that the command names, and run it again.",
)
AMBIGUOUS_VALUE: Final = Check(
    "ambiguous-value",
    Action.REFUSES_REQUEST,
    finds="JSON input names no class, and fits two members of [a union](state.md#unions). Saved state that does so "
    "is not loaded, and an [Avro value](state.md#avro) is not written.",
    remedy='Add `"__type__"` to the JSON, or `"-type"` for Avro. For state, write a migration that adds it.',
)
NON_FINITE_NUMBER: Final = Check(
    "non-finite-number",
    Action.REFUSES_REQUEST,
    finds="An infinity or NaN would be written as JSON, in [a reply](calls.md#the-json-of-a-reply) or an answer. "
    "[An output](outputs.md#refused-outputs) becomes a dead letter.",
    remedy="Use `None`, a string or a `Decimal`. For an output, give its sink an `encode=`, and retry.",
)
UNTYPED_REPLY: Final = Check(
    "untyped-reply",
    Action.REFUSES_REQUEST,
    finds="A reply [cannot have the form](calls.md#the-json-of-a-reply) that its schema promises to an HTTP client, "
    "or a stored reply or result would lose a renamed field.",
    remedy="Correct its class, and ask again with the same token.",
)

# Failed turns: state

CHANGE_IN_STEP: Final = Check(
    "change-in-step",
    Action.FAILS_TURN,
    finds="A step's function [changes state](state.md#changes-that-are-not-saved), sends, sets a timer or emits. A "
    "replay would lose that.",
    remedy="Return the value from the step, and do it in the handler.",
)
KEPT_REFERENCE: Final = Check(
    "kept-reference",
    Action.FAILS_TURN,
    finds="State is changed through [a reference from an earlier turn](state.md#changes-that-are-not-saved), which "
    "is only a copy.",
    remedy="Read the field in each turn, or assign the changed object to it.",
)
CHANGED_ATTRIBUTE: Final = Check(
    "changed-attribute",
    Action.FAILS_TURN,
    finds="A handler changes [an annotated class attribute](state.md#changes-that-are-not-saved) that is no field.",
    remedy="Declare it with `value(...)`.",
)
UNDECLARED_ATTRIBUTE: Final = Check(
    "undeclared-attribute",
    Action.FAILS_TURN,
    finds="A handler assigns data to [a public attribute](state.md#changes-that-are-not-saved) that is no field.",
    remedy="Declare it with `value(...)`. Start the name of a cache with `_`.",
)
UNSAVED_DATA: Final = Check(
    "unsaved-data",
    Action.FAILS_TURN,
    finds="A handler changes [a list, a dict or a record](state.md#data-in-other-attributes) in a public attribute "
    "that is no field.",
    remedy="Declare it with `value(...)`. Start the name of a cache or a client with `_`.",
)
UNFINISHED_TASK: Final = Check(
    "unfinished-task",
    Action.FAILS_TURN,
    finds="A handler returns while [a task that has its agent](state.md#background-tasks) is still running.",
    remedy="Await or cancel the task, or send the agent a message. A task that needs no state must not get the agent.",
)
UNCLAIMED_FILES: Final = Check(
    "unclaimed-files",
    Action.FAILS_TURN,
    finds="The folder of [a workspace](undo.md#workspaces) has files at its very first use.",
    remedy="Pass `shared=True` if others work in it, and `shared=False` if only the agent does.",
)
MEMORY_STORE: Final = Check(
    "memory-store",
    Action.FAILS_TURN,
    finds="A graph writes to [its `InMemoryStore`](langgraph.md#limits), which a restart loses.",
    remedy="Compile it with `AsyncSqliteStore` or `AsyncPostgresStore`, opened on the participant's event loop. They "
    "serve plain and `async` nodes. If the store is only a cache, use a subclass of `InMemoryStore`.",
)
DROPPED_STEP: Final = Check(
    "dropped-step",
    Action.FAILS_TURN,
    finds="A step, call or question is [never awaited](steps.md#a-missing-await), or a workflow's wait or start.",
    remedy="Add `await`, or use `ctx.blocking` in a plain function. To discard it, call its `close()`.",
)
STANDING_SIDE_EFFECT: Final = Check(
    "standing-side-effect",
    Action.STOPS_AGENT,
    finds="A [rejection or a cancellation](failures.md#side-effects-that-stand) would drop a turn whose side effects "
    "stand.",
    remedy="Use `ctx.saga()`, `ctx.commit()` or `ctx.write_off()`. For a read, pass `repeatable=True`.",
)
DENIED_SIDE_EFFECT: Final = Check(
    "denied-side-effect",
    Action.FAILS_TURN,
    finds="A step raises `StepFailed` or `Rejected` while a side effect [inside it](long-turns.md#steps-inside-a-step) "
    "stands.",
    remedy="Return what has happened, make it a step of a saga, or call `ctx.write_off()` in its function.",
)
ABANDONED_COMPENSATION: Final = Check(
    "abandoned-compensation",
    Action.FAILS_TURN,
    finds="A workflow's cancellation or rejection [gives up](workflows.md#steps-that-are-given-up) a step or call "
    "that began while an error was being handled.",
    remedy="Retry the dead letter to finish it, or drop that. [`ctx.saga()`](../sagas.md) needs no operator.",
)
UNHANDLED_TIMER: Final = Check(
    "unhandled-timer",
    Action.FAILS_TURN,
    finds="An agent sets a timer or a schedule, and has no handler for its message.",
    remedy="Add the handler. To reach another agent, send from there.",
)
MISUSED_API: Final = Check(
    "misused-api",
    Action.FAILS_TURN,
    finds="A handler fails on a name that is no string, `retry=3`, `await ctx.after(...)`, or a workflow's method "
    "such as `ctx.receive`.",
    remedy="Write what the error says.",
)
UNTYPED_ENUM: Final = Check(
    "untyped-enum",
    Action.FAILS_TURN,
    finds="[An enum under `Any`](state.md#types) in state, a message, a result or an answer would lose its class.",
    remedy="Declare its type, or use its `.value`.",
)
FRESH_DEFAULT: Final = Check(
    "fresh-default",
    Action.FAILS_TURN,
    finds="A stored reply or result lacks [a new field](state.md#changing-the-code) whose `default_factory` gives "
    "another value at each read. A client gets an error.",
    remedy="Give the field a constant default, such as `None`.",
)
DROPPED_FIELD: Final = Check(
    "dropped-field",
    Action.FAILS_TURN,
    finds="A message or a result has a [renamed](state.md#changing-the-code) or "
    "[unknown](deploys.md#limits-of-holding) field, whose value would be dropped.",
    remedy="Give the class that field, and retry the dead letter.",
)
FORGOTTEN_OUTPUT: Final = Check(
    "forgotten-output",
    Action.FAILS_TURN,
    finds="`ctx.forget()` would delete the dead letter of [a refused output](outputs.md).",
    remedy="Retry or drop that dead letter, and then retry the message.",
)

# Failed turns: steps and replay

MISSING_AWAIT: Final = Check(
    "missing-await",
    Action.FAILS_TURN,
    finds="A step would run after a variable with [an unawaited question](steps.md#a-missing-await), call or step "
    "has counted as true.",
    remedy="Add `await`. To test only for `None`, write `is not None`.",
)
BYPASSED_LIMIT: Final = Check(
    "bypassed-limit",
    Action.FAILS_TURN,
    finds="A `@limited` function is called directly, so [its limit](flow-control.md#apply-it) does not apply.",
    remedy="Run it with `ctx.step`, or give its caller the same limit.",
)
CHANGED_BOUND_VALUE: Final = Check(
    "changed-bound-value",
    Action.FAILS_TURN,
    finds="A replayed step has [another value in `self` or its closure](steps.md#how-a-step-is-recognised), such as "
    "a UUID. It has diverged.",
    remedy='Make such a value inside the step, and pass `diverged="replay"` until the open turns have ended. In new '
    "code, take it from `ctx`, and keep a client in a module's variable.",
)
UNCOMPARABLE_OBJECT: Final = Check(
    "uncomparable-object",
    Action.FAILS_TURN,
    finds="A side effect is bound to [an object that cannot be compared](steps.md#objects-that-cannot-be-compared), "
    "such as an open file or a client that the turn has made. It is not called.",
    remedy="Give the step an `intent=` or a `key=`, or make the object inside its function. For `@once`, pass an id, "
    "and name the object in `ignore=`.",
)
CHANGED_ARGUMENT: Final = Check(
    "changed-argument",
    Action.FAILS_TURN,
    finds="A step's function [changes plain data in its arguments](steps.md#changed-arguments). A replay would lack "
    "that change.",
    remedy="Return the new value from the step, or change a copy inside its function.",
)
REDIRECTED_CALL: Final = Check(
    "redirected-call",
    Action.FAILS_TURN,
    finds="A replayed [call](calls.md) goes to another agent than before. It has diverged.",
    remedy="Build the agent's name from state, messages or `ctx`. Put an edit under `ctx.patched`.",
)
CHANGED_SEND: Final = Check(
    "changed-send",
    Action.FAILS_TURN,
    finds="An unchanged workflow replays [a send](matching.md#edited-sends) with other content than was sent.",
    remedy="Build it from the workflow's arguments, `ctx.now()`, `ctx.random` or the result of a step.",
)
OMITTED_EFFECT: Final = Check(
    "omitted-effect",
    Action.FAILS_TURN,
    finds="A retry or an edited turn would continue [without a side effect](steps.md#unmatched-steps) that an "
    "earlier run has had. It is parked or fails.",
    remedy="Branch only on state, messages and results of steps. Put an edit under `ctx.patched`.",
)
UNDONE_CALLS: Final = Check(
    "undone-calls",
    Action.FAILS_TURN,
    finds="A rollback has undone [the calls of a step](long-turns.md#steps-inside-a-step) that raised, or they now end "
    "differently.",
    remedy="Correct those agents, and retry. Let a step return its failure, so that its calls are repeated.",
)

# Failed turns: commits

REPEATED_COMMIT: Final = Check(
    "repeated-commit",
    Action.FAILS_TURN,
    finds="A handler that has [started from the top](long-turns.md#starting-from-the-top) reaches a committed side "
    "effect or commits a change, and has not read `ctx.committed`.",
    remedy="Put what happens once under `if not ctx.committed:`. A loop whose position is state only reads it.",
)
COMMIT_BESIDE_TASK: Final = Check(
    "commit-beside-task",
    Action.FAILS_TURN,
    finds="[A commit](long-turns.md#commits) would forget the finished step of a task that is still running.",
    remedy="Commit after the other tasks have finished, or give the step a `key=`.",
)
OVERTAKEN_RETRY: Final = Check(
    "overtaken-retry",
    Action.FAILS_TURN,
    finds="A dead letter would [continue from its last commit](long-turns.md#starting-from-the-top), and later "
    "messages have changed those fields.",
    remedy="Check the fields, and retry again. Keep each job's position under its own key of a keyed field.",
)
INCOMPLETE_CLEANUP: Final = Check(
    "incomplete-cleanup",
    Action.FAILS_TURN,
    finds="[A cleanup](long-turns.md#cleaning-up) raises, or continues after the commit that marks it as done.",
    remedy="Correct the error, and commit last.",
)

# Frameworks

RUN_WITHOUT_STEPS: Final = Check(
    "run-without-steps",
    Action.FAILS_TURN,
    finds="A handler or a node [runs a framework without its adapter](openai-agents.md#in-your-own-handler), so a "
    "crash repeats its models and tools.",
    remedy="Run it through the adapter, or inside a step.",
)
BLOCKING_CALL: Final = Check(
    "blocking-call",
    Action.FAILS_TURN,
    finds="An `async` node calls [`invoke()` or `batch()`](langgraph.md#limits), which is no step, so a crash repeats "
    "it.",
    remedy='Await `ainvoke()`, or make the node a plain function. For a plain hook or prompt, pass `hooks="thread"`.',
)
SHARED_DEPS: Final = Check(
    "shared-deps",
    Action.FAILS_TURN,
    finds="A run changes data in [the `deps` or context of all conversations](pydantic-ai.md), which is not saved.",
    remedy="Give `kind()` a function that makes them for each conversation.",
)
UNNAMED_CAPABILITY: Final = Check(
    "unnamed-capability",
    Action.FAILS_TURN,
    finds="A wrapped [capability](pydantic-ai.md) has operations and no id, so they are no steps.",
    remedy="Give it an `id=`.",
)
UNSAFE_LATE_RETRY: Final = Check(
    "unsafe-late-retry",
    Action.FAILS_TURN,
    finds="[A retried message](frameworks.md#errors-of-a-run) would start again, and repeat a step outside its tools.",
    remedy="Send a new message for the remaining work. Move the side effect into a tool, or give its step a `key=`.",
)
HOOK_ERROR: Final = Check(
    "hook-error",
    Action.REFUSES_REQUEST,
    finds="A hook or a guardrail [raises an error](frameworks.md#errors-of-a-run) that is no outage.",
    remedy='If it means "no", name it in `kind(rejects=...)`. If it is a bug, fix it and retry with the same token.',
)
HIDDEN_HANDOFF: Final = Check(
    "hidden-handoff",
    Action.REFUSES_START,
    finds="A hand-built [`Handoff`](openai-agents.md) hides its agent, so the next message would go to the first one.",
    remedy="Build it with `agents.handoff()`. If each message should start at the first agent, pass "
    "`sticky_handoffs=False`.",
)
FORGOTTEN_MESSAGES: Final = Check(
    "forgotten-messages",
    Action.WARNS,
    finds="A graph's [`messages` has no reducer](langgraph.md#limits), so each `Say` replaces the conversation.",
    remedy="Declare it as `Annotated[list, add_messages]`. If the graph needs no earlier messages, or gets them with "
    "`Run`, give `kind()` an `input=`.",
)
UNSAVABLE_VALUE: Final = Check(
    "unsavable-value",
    Action.WARNS,
    finds="A part of [`deps` or a context](openai-agents.md#context), or a change in place to a graph's state, cannot "
    "be saved. A crash loses its changes. So does the next message, unless all conversations share the object. That "
    "is harmless for a client.",
    remedy="Keep state as plain data, dataclasses or pydantic models, or write it to a file and keep the path. Make "
    "`deps` or the context with a function.",
)
CAPABILITY_STATE: Final = Check(
    "capability-state",
    Action.WARNS,
    finds="A [capability](pydantic-ai.md) keeps state in its attributes, which a crash loses.",
    remedy="Keep it in the conversation's `deps`, or in a store outside the process. A cache needs no change.",
)
SHARED_CHANGE: Final = Check(
    "shared-change",
    Action.WARNS,
    finds="After a crash, [changes in place](langgraph.md#changes-in-place) of parallel nodes had to be merged.",
    remedy="Let each node return its change to a reducer.",
)
UNDECLARED_APPROVALS: Final = Check(
    "undeclared-approvals",
    Action.FAILS_TURN,
    finds="A nested `Runner.run` needs an approval, and its caller reads `interruptions` without saying who decides.",
    remedy='Wrap the call in [`nested_approvals("return")`](openai-agents.md), or in `nested_approvals("ask")`.',
)

# Alerts

LATE_TASK: Final = Check(
    "late-task",
    Action.ALERTS,
    finds="A task [changes state after its turn has ended](state.md#changes-that-are-not-saved).",
    remedy="Await the task in the handler, or let it send the agent a message.",
)
OUTSIDE_CHANGE: Final = Check(
    "outside-change",
    Action.ALERTS,
    finds="What [`capture()`](state.md#custom-capture-and-restore) returns has changed outside a turn.",
    remedy="Make the change in a handler, or leave it out of `capture()`.",
)
UNUSED_SCHEDULE: Final = Check(
    "unused-schedule",
    Action.ALERTS,
    finds="A kind has [a schedule](timers.md#schedules-that-follow-the-code), and no agent to run it.",
    remedy="Declare the agent, or send it a message.",
)
OUTDATED_SCHEDULE: Final = Check(
    "outdated-schedule",
    Action.ALERTS,
    finds="`on_start` has been edited since it set [a schedule](timers.md#schedules), which its agents keep.",
    remedy="Declare the schedule on the class, with the same key.",
)
ENDLESS_WAIT: Final = Check(
    "endless-wait",
    Action.ALERTS,
    finds="[`ctx.wait_task`](tasks.md#waiting-in-an-agent) has waited for five minutes without a timeout.",
    remedy="Give it a timeout. If agents wait for each other, cancel one turn.",
)

# Warnings

PLAIN_ATTRIBUTE: Final = Check(
    "plain-attribute",
    Action.WARNS,
    finds="An agent class has [an annotated attribute](state.md#changes-that-are-not-saved) that is no field.",
    remedy="Declare state with `value(...)`, and a constant as a `ClassVar`.",
)
CHANGE_IN_READ: Final = Check(
    "change-in-read",
    Action.WARNS,
    finds="[A read](calls.md#reads) changes its copy of pickled or captured state. That may only fill a cache.",
    remedy="Remove `read_only=True` if the change must last.",
)
HELD_VALUES: Final = Check(
    "held-values",
    Action.WARNS,
    finds="A handler holds more than 256 values of a keyed field across [a commit](long-turns.md#commits). "
    "A later change of one is a `kept-reference`.",
    remedy="Keep the keys, and read each value again after the commit.",
)
AMBIGUOUS_SCHEDULE: Final = Check(
    "ambiguous-schedule",
    Action.WARNS,
    finds="[A schedule](timers.md#schedules) is often written with another meaning in mind.",
    remedy="Spell it out as the warning says.",
)
AMBIGUOUS_OPTION: Final = Check(
    "ambiguous-option",
    Action.WARNS,
    finds="[An option](steps.md#arguments-named-like-options) such as `key=` may be meant for a step or for its "
    "function.",
    remedy="Use `functools.partial` for the function, or a wrapper without `**keywords` for the step.",
)
UNCLEAR_PACE: Final = Check(
    "unclear-pace",
    Action.WARNS,
    finds="[A limit](flow-control.md) has a period of an hour or more and no `burst=`, so its starts are spread out.",
    remedy="Set `burst=`.",
)
UNKNOWN_LIMIT: Final = Check(
    "unknown-limit",
    Action.WARNS,
    finds="[`limits=`](flow-control.md#apply-it) names a tool that its kind does not seem to have.",
    remedy="Correct the name. For a tool of a nested run, use `@limited`.",
)
EQUAL_RUNS: Final = Check(
    "equal-runs",
    Action.WARNS,
    finds="A node or a tool starts [runs with equal input](frameworks.md#reordered-calls-after-a-crash) at the same "
    "time. After a crash they may swap their records.",
    remedy="If they differ in something else, name that with `identified_by`.",
)
UNRECORDED_REQUEST: Final = Check(
    "unrecorded-request",
    Action.WARNS,
    finds="A request looks like one to a model, and is not [recorded](frameworks.md#what-is-recorded).",
    remedy="Name its path in `record_model_calls(paths=...)`, or make it in a `model_step`.",
)

ALL: Final = tuple(value for value in tuple(globals().values()) if isinstance(value, Check))
"""In the order of this file."""
