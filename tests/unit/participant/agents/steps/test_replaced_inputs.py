"""A request that tells the time still finds its record after another request has taken its slot."""

from participant.agents.replay.history import RecordedCall, Traits
from participant.agents.steps.heuristics.fresh import Fresh, Now, find_variables
from participant.agents.steps.identity import Fingerprint, Identity, encode_identity
from participant.agents.steps.matching import Matcher
from tests.unit.participant.agents.steps.step_calls import call, pay


def request(name, now):
    prompt = f"It is {now}. Who is {name}?"
    made = call(pay, name)
    made.matches_by_input = made.repeatable = made.harmless = True
    made.objects_digest = prompt.encode()
    made.identity = Identity(Fingerprint((prompt.encode(),), find_variables(prompt, Now(now), Fresh.CLOCK)))
    return made


def test_a_replaced_record_goes_to_one_similar_request():
    first = request("ann", 1_900_000_000)
    digests = {"objects_digest": first.objects_digest, "identity": encode_identity(first.identity)}
    record = RecordedCall(first.position, first.intent, Traits(b"", first.owner, "", True, 0, 0, 0, **digests))
    matcher = Matcher([record], {record.position: record.intent}, by_order=False)
    replayed = [request(name, 1_900_000_900) for name in ("dan", "ann", "ann")]
    assert [matcher.match_by_position(made, has_acted=False) for made in replayed] == [None, record, None]
