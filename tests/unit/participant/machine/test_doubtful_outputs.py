"""An output in doubt is set aside, and the others of its batch still reach the sink."""

from participant.machine.outbox import (
    DeliverBatch,
    Outbox,
    OutputsEmitted,
    PutOutputAside,
    TurnsLogged,
    reject_doubtful,
)
from protocol.outputs.output import doubtful_id


def of_type(cls, effects):
    return [effect for effect in effects if isinstance(effect, cls)]


def test_only_the_doubtful_output_of_a_mixed_batch_is_set_aside():
    doubtful = doubtful_id(bytes(16), b"\x01")
    plain = bytes(16)
    outbox = Outbox(["receipts"], durability="turn")
    outputs = [(identity, "receipts", b"\x01") for identity in (plain, doubtful)]
    outbox.step(OutputsEmitted(agent="account/ann", outputs=outputs), 0)
    (mixed,) = of_type(DeliverBatch, outbox.step(TurnsLogged(through=2), 0))
    rejection = reject_doubtful(mixed)
    assert rejection is not None
    effects = outbox.step(rejection, 0)
    assert [effect.output.id for effect in of_type(PutOutputAside, effects)] == [doubtful]
    (rest,) = of_type(DeliverBatch, effects)
    assert [output.id for output in rest.outputs] == [plain]
    assert reject_doubtful(rest) is None
