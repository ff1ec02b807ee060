"""Finds the input that came after an epoch in one log, and marks what restores have left out. Pure.

The ledger keeps what was left out, and no log is rewritten. So the decision also reaches a participant that was away.
Such an input still enters, with a header for which its agent cancels it without a turn. Cuts, logs and repeated tokens
thus treat it as any other, and its caller and the history learn of its end.

Invariants: I70.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from msgspec.structs import replace

from participant.agents.hosting.host import decode_envelope
from participant.agents.messaging.messages import encode_envelope
from participant.logs.inputs import InputRecord, JoinRecord, MarkRecord, TokensRecord
from protocol.headers import LEFT_OUT
from protocol.limits import LEAVE_OUT_TOKENS_MAX, MESSAGE_BYTES_MAX
from protocol.restore.leaving_out import short
from protocol.restore.plan import LaterInput, LaterInputs

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from participant.logs.inputs import LogRecord
    from protocol.envelope import Envelope
    from protocol.restore.ancestry import LeftOut

Records: TypeAlias = "Callable[[], Iterable[tuple[int, LogRecord]]]"
"""Reads all records of a log, with their numbers."""


def cuts_in(records: Records, epochs: Collection[int]) -> dict[int, int]:
    """For each epoch, the position after which input is later than it.

    That is its cut. If the participant was away then, it is where the next membership begins. If the log knows of nothing
    before the epoch, all of it is later.
    """
    cuts, away, cluster, number = dict.fromkeys(epochs, 0), set[int](), None, 0
    unknown = set(epochs)
    for number, record in records() if epochs else ():
        match record:
            case JoinRecord():
                if cluster not in {None, record.cluster}:
                    cuts, unknown, away = dict.fromkeys(epochs, number), set(epochs), set()
                cluster = record.cluster
                cuts |= {each: number for each in away if each <= record.epoch}
                away = {each for each in unknown if each > record.epoch}
            case MarkRecord(epoch, position) | TokensRecord(cut=(epoch, position)):
                if epoch in cuts:
                    cuts[epoch] = position
                    unknown.discard(epoch)
                away = {each for each in unknown if each > epoch or each in away}
            case _:
                pass
    return cuts | dict.fromkeys(away, number)


class Sieve:
    """Applies the ledger's rules to the input of one log. `cuts` lacks epochs that are older than all input that is asked about."""

    def __init__(self, rules: Sequence[LeftOut], cuts: dict[int, int]) -> None:
        self._named = {name: rule for rule in rules for name in rule.named}
        self._spans = [(cuts.get(rule.epoch, 0), rule) for rule in rules if not rule.named]

    def rule_for(self, position: int, message: Envelope) -> LeftOut | None:
        """The restore that has left an input out. An order to cancel always holds: its message may be in the epoch."""
        if not message.version:
            return None
        for cut, rule in self._spans:
            if message.taken_in < rule.incarnation and position > cut:
                return rule
        return self._named.get(short(message.origin)) if self._named else None

    def marked(self, position: int, delivery: tuple[Envelope, bytes]) -> tuple[Envelope, bytes]:
        """An input as it is to enter."""
        message = delivery[0]
        if (rule := self.rule_for(position, message)) is None:
            return delivery
        place = f"epoch {rule.epoch}" if rule.epoch else "the start"
        message = replace(message, headers=((LEFT_OUT, f"{LEFT_OUT} by the restore to {place}"), *message.headers))
        if len(encode_envelope(message)) > MESSAGE_BYTES_MAX:
            message = replace(message, body=b"\xc0")  # no channel would carry it, and no handler reads it
        return message, encode_envelope(message)


def later_inputs(records: Records, epoch: int, rules: Sequence[LeftOut]) -> LaterInputs:
    """What a log has after an epoch. All that the last rule names is listed, and the oldest of the rest."""
    cuts = cuts_in(records, {epoch, *(rule.epoch for rule in rules)})
    sieve, wanted = Sieve(rules, cuts), set(rules[-1].named if rules else ())
    listed: dict[str, LaterInput] = {}
    count = left_out = 0
    for number, record in records():
        if number > cuts[epoch] and isinstance(record, InputRecord) and record.digest:
            message = decode_envelope(record.envelope)
            out, token = sieve.rule_for(number, message) is not None, message.origin
            count, left_out = count + 1, left_out + out
            if len(listed) < LEAVE_OUT_TOKENS_MAX or (out and wanted and short(token) in wanted):
                listed[token] = LaterInput(token=token, agent=message.target, type=message.type, left_out=out)
    return LaterInputs(count=count, left_out=left_out, listed=tuple(listed.values()))
