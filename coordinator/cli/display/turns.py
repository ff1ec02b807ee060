"""Formats turns for ``agent history`` and ``task show``, and reads the history of a stopped cluster."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

from coordinator.cli.arguments.command_line import with_connection_flags
from coordinator.cli.display.output import field, format_duration, items, note
from coordinator.cli.sources.local import reader

if TYPE_CHECKING:
    from coordinator.cli.arguments.settings import Session
    from protocol.offline.history import Lookup

VALUE_CHARACTERS_MAX: Final = 120


def stopped_lookup(session: Session, name: str, *, task: bool = False) -> Lookup | None:
    """Return a history reader for a stopped Raft cluster with a known store, or None if the API should be used."""
    if session.home is not None or session.given.coordinators:
        return None
    if not (session.description.get("store") or session.env.get("CLEANCUT_STORE")):
        return None
    from coordinator.cli.sources.coordinator_data import first_listening, stopped_ledger

    if first_listening((address.host, address.port) for address in session.places):
        return None
    from protocol.control.tasks import controlled_states
    from protocol.offline.history import Lookup
    from protocol.storage.listing import list_sizes
    from protocol.system.folder import LOCAL_NAME, local_root

    store = session.open_store(None, None)
    note("no coordinator answers, so this is read from the store")
    cluster = str(getattr(store, "cluster", ""))
    ledger = stopped_ledger(cluster, session.folder, store, session.keys)
    lookup = Lookup(store, list_sizes, ledger.lineage.ancestry.links())
    lookup.overrides = controlled_states(ledger.state.tasks)
    lookup.durable_until = ledger.lineage.durable_until
    if session.folder is not None:
        lookup.unstored += reader().history_records(local_root(session.folder / LOCAL_NAME, cluster), name)
    if task:
        where = {"cluster": cluster, "epoch": ledger.lineage.recovery_epoch, "incarnation": ledger.state.incarnation}
        reader("stored_turns").add_open_turns(
            lookup, session.folder, store, **where, origin=name, left_out=ledger.state.left_out
        )
    return lookup


def headline(turn: Any, *, sender: bool = True) -> str:  # noqa: ANN401 - JSON
    """``Order {"id": 7} from shop/main  committed in 3.1 ms``."""
    message = field(turn, "message")
    tries = field(turn, "attempt")
    took = field(turn, "took_ms")
    body = "" if field(message, "body") is None else f" {value(message['body'])}"
    line = f"{field(message, 'type')}{body}" + f" from {field(message, 'source')}" * sender
    if (part := field(turn, "part") or 1) > 1:
        line = f"{field(message, 'type')}, part {part}"  # the message has come only once
    outcome = field(turn, "outcome")
    line += f"  {outcome}" + (f" by {turn['decided_by']}" if field(turn, "decided_by") else "")
    line += f" {'for' if outcome == 'open' else 'in'} {format_duration(max(took, 0.1))}" if took else ""
    line += f", attempt {tries}" if isinstance(tries, int) and tries > 1 else ""
    line += f": {with_connection_flags(field(turn, 'reason'))}" if field(turn, "reason") else ""
    by = "an undo" if field(turn, "taken_back") else "a rollback"
    return line + (f"  UNDONE by {by}" if field(turn, "undone") else "")


def details(turn: Any) -> list[tuple[str, str]]:  # noqa: ANN401 - JSON
    """A line for each thing that a turn did, with the id of the message that it made, or ""."""
    entries = [(f"changed {', '.join(map(str, items(turn, 'fields')))}", "")] if items(turn, "fields") else []
    entries += [(_step(step), field(step, "request") or "") for step in items(turn, "steps")]
    for message in items(turn, "sends"):
        line = f"sent {field(message, 'type')} to {field(message, 'target')} {value(field(message, 'body'))}"
        entries.append((line, field(message, "id")))
    for message in items(turn, "timers"):
        delay = field(message, "in_ns")
        after = format_duration(delay / 1_000_000) if isinstance(delay, int) else "?"
        more = "".join(f", {name} {value(message[name])}" for name in ("key", "every") if field(message, name))
        entries.append(
            (f"timer in {after}{more}: {field(message, 'type')} {value(field(message, 'body'))}", field(message, "id"))
        )
    lines = [f"cancelled timer {value(key)}" for key in items(turn, "cancelled_timers")]
    lines += [
        f"output to {field(output, 'sink')} {value(field(output, 'payload'))}" for output in items(turn, "outputs")
    ]
    lines += [f"replied {value(turn['reply'])}"] if field(turn, "reply") is not None else []
    lines += [f"and {turn['left_out']} more that were not recorded"] if field(turn, "left_out") else []
    return [*entries, *((line, "") for line in lines)]


def _step(step: Any) -> str:  # noqa: ANN401 - JSON
    kind, name, began, ended = (field(step, key) for key in ("kind", "name", "began_ms", "ended_ms"))
    if kind == "saga":
        outcome = "has not compensated" if field(step, "state") == "failed" else field(step, "state")
        return f"saga {outcome} {name}; cause: {field(step, 'reason')}"
    name, inside, _ = str(name or "").partition("(in step ")
    name = name.rstrip()
    kind = f"inner {kind}" if inside else kind
    asked = _cut(field(step, "arguments") or "") or (value(step["question"]) if field(step, "question") else "")
    if field(step, "target"):
        label = f"{name} to {step['target']}"
    elif asked:
        asked = f"{asked[:-2]})" if asked.endswith(",)") else asked  # Python's way to write a tuple of one
        label = f"{name}{asked}" if name and asked.startswith("(") else f"{name} {asked}".lstrip()
    else:
        label = f"{name or 'question'}#{field(step, 'ordinal')}"
    outcome, comma, rest = str(field(step, "summary") or field(step, "state")).partition(",")
    if began and ended and field(step, "how") != "recorded":
        late = outcome == "cancelled" or field(step, "how") in {"in-doubt", "settled", "resolved"}
        outcome += f" {'after' if late else 'in'} {format_duration(max(0.1, ended - began))}"
    outcome += comma + rest
    result = field(step, "reason") or (value(step["result"]) if isinstance(step, dict) and "result" in step else "")
    used = usage(field(step, "usage"))
    before = f"  (before: {_cut(step['failed_with'])})" if field(step, "failed_with") else ""
    return (
        f"{kind} {label} {outcome}{':' if began and result else ''} {result}".rstrip()
        + before
        + (used and f"  [{used}]")
    )


def usage(used: Any) -> str:  # noqa: ANN401 - JSON
    """``812 tokens in, 95 out, cost 0.0031, small-1``; "": nothing was reported."""
    read, written, cost = (field(used, key) or 0 for key in ("input_tokens", "output_tokens", "cost"))
    tokens = f"{read:,} tokens in, {written:,} out" if read or written else ""
    return ", ".join(
        filter(None, (tokens, f"cost {cost:.6f}".rstrip("0").rstrip(".") if cost else "", field(used, "model")))
    )


def value(given: object) -> str:
    """Format a value as JSON, truncating it if it is long."""
    return _cut(json.dumps(given, ensure_ascii=False))


def _cut(text: str) -> str:
    return text if len(text) <= VALUE_CHARACTERS_MAX else f"{text[: VALUE_CHARACTERS_MAX - 3]}..."
