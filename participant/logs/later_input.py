"""Finds the logged input that came after an epoch, and marks the input that a restore excluded. No I/O.

An operator can restore an epoch and *leave out* later input. That decision is stored as a rule in the coordinators'
ledger, not by rewriting logs, so it also reaches participants that were down. An excluded input is still replayed, but
with a header that makes its agent cancel it without a turn. Cuts, logs and deduplication thus need no special case, and
its caller and the history see the outcome (design invariant I70).
"""

from __future__ import annotations

from collections import deque
from itertools import starmap
from math import inf
from typing import TYPE_CHECKING, Final, TypeAlias

from msgspec import UNSET, json
from msgspec.structs import replace

from participant.agents.hosting.host import decode_envelope
from participant.agents.messaging.messages import encode_envelope
from participant.logs.inputs import InputRecord, JoinRecord, LogRecord, MarkRecord, TokensRecord
from protocol.control.alerts import one_line
from protocol.headers import LEFT_OUT
from protocol.limits import LEAVE_OUT_TOKENS_MAX, MESSAGE_BYTES_MAX
from protocol.offline.reader import shown_message
from protocol.restore.leaving_out import token_digest
from protocol.restore.plan import LaterInput, LaterInputs

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from protocol.envelope import Envelope
    from protocol.restore.ancestry import LeftOut

Records: TypeAlias = "Callable[[], Iterable[tuple[int, LogRecord]]]"
"""Reads all records of a log, with their numbers."""
AGENTS_MAX: Final = 100_000
"""How many agents with later input are named. Even with the longest ids, they fit one control message."""
_NEWEST_MAX: Final = 5
_BODY_CHARS_MAX: Final = 200
_DECODED_BYTES_MAX: Final = 1 << 18


def cuts_in(records: Records, epochs: Collection[int]) -> dict[int, int]:
    """Return, for each epoch, the log position that separates earlier from later input.

    This is normally the epoch's cut. If the participant was not a member then, it is the start of its next membership.
    If the log has nothing from before the epoch, all of its input is later.
    """
    cuts = dict.fromkeys(epochs, 0)
    missed = set[int]()  # epochs that the participant may have missed
    cluster = None
    number = 0
    unknown = set(epochs)
    for number, record in records() if epochs else ():
        match record:
            case JoinRecord():
                if cluster not in {None, record.cluster}:
                    cuts = dict.fromkeys(epochs, number)
                    unknown = set(epochs)
                    missed = set()
                cluster = record.cluster
                cuts |= {wanted: number for wanted in missed if wanted <= record.epoch}
                missed = {wanted for wanted in unknown if wanted > record.epoch}
            case MarkRecord(epoch, position) | TokensRecord(cut=(epoch, position)):
                if epoch in cuts:
                    cuts[epoch] = position
                    unknown.discard(epoch)
                missed = {wanted for wanted in unknown if wanted > epoch or wanted in missed}
            case _:
                pass
    return cuts | dict.fromkeys(missed, number)


class InputFilter:
    """Applies exclusion rules to one log's input. `cuts` may omit epochs older than all the input being checked."""

    def __init__(self, rules: Sequence[LeftOut], cuts: dict[int, int], participant: str = "") -> None:
        self._named = {name: rule for rule in rules for name in rule.named}
        self._spans = [
            (cuts.get(rule.epoch, 0), dict(rule.through).get(participant, inf), rule)
            for rule in rules
            if not rule.named
        ]

    def rule_for(self, position: int, message: Envelope) -> LeftOut | None:
        """Return the rule that excludes this input, if any."""
        # Version 0 marks a cancellation request. It is never excluded, since its target may be in the epoch.
        # Version 0 marks internal messages, such as the answers to calls.
        if not message.version:
            return None
        for cut, end, rule in self._spans:
            if message.taken_in < rule.incarnation and cut < position <= end:
                return rule
        return self._named.get(token_digest(message.origin)) if self._named else None

    def marked(self, position: int, delivery: tuple[Envelope, bytes]) -> tuple[Envelope, bytes]:
        """Return the input to replay, with the `LEFT_OUT` header added if it is excluded."""
        message = delivery[0]
        if (rule := self.rule_for(position, message)) is None:
            return delivery
        restore_point = f"epoch {rule.epoch}" if rule.epoch else "the start"
        message = replace(
            message, headers=((LEFT_OUT, f"{LEFT_OUT} by the restore to {restore_point}"), *message.headers)
        )
        if len(encode_envelope(message)) > MESSAGE_BYTES_MAX:
            message = replace(message, body=b"\xc0")  # msgpack nil: the body is too large now, and is never read
        return message, encode_envelope(message)


def later_inputs(records: Records, epoch: int, rules: Sequence[LeftOut], participant: str = "") -> LaterInputs:
    """Count a log's input after an epoch. List the oldest and newest entries, plus all that the last rule names."""
    cuts = cuts_in(records, {epoch, *(rule.epoch for rule in rules)})
    sieve = InputFilter(rules, cuts, participant)
    wanted = set(rules[-1].named if rules else ())
    listed: dict[str, LaterInput] = {}
    agents: set[str] = set()
    newest: deque[tuple[InputRecord, Envelope, bool]] = deque(maxlen=_NEWEST_MAX)
    count = left_out = position = 0
    for number, record in records():
        if number > cuts[epoch] and isinstance(record, InputRecord) and record.digest:
            message = decode_envelope(record.envelope)
            excluded = sieve.rule_for(number, message) is not None
            token = message.origin
            position = number
            newest.appendleft((record, message, excluded))
            count = count + 1
            left_out = left_out + excluded
            if not excluded and len(agents) <= AGENTS_MAX:
                agents.add(message.target)
            if len(listed) < LEAVE_OUT_TOKENS_MAX or (excluded and wanted and token_digest(token) in wanted):
                listed[token] = _describe(record, message, excluded)
    named = tuple(sorted(agents)) if len(agents) <= AGENTS_MAX else UNSET
    return LaterInputs(
        count=count,
        left_out=left_out,
        listed=tuple(listed.values()),
        agents=named,
        newest=tuple(starmap(_describe, newest)),
        position=position,
    )


def _describe(record: InputRecord, message: Envelope, is_left_out: bool) -> LaterInput:  # noqa: FBT001 - a row
    body = json.encode(shown_message(message)["body"]).decode() if len(message.body) <= _DECODED_BYTES_MAX else "..."
    return LaterInput(
        token=message.origin,
        agent=message.target,
        type=message.type,
        left_out=is_left_out,
        body=one_line(body, _BODY_CHARS_MAX),
        at_ms=record.at * 1000,
    )
