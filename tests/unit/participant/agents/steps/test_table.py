"""Each row of the table that says what a step is. There is no event loop here."""

import msgspec
import pytest

from participant.agents.replay.history import Traits, encode
from participant.agents.steps import table
from participant.agents.steps.doubt import has_doubt_inside, may_have_lost_claim
from participant.agents.steps.failed_steps import next_round
from participant.agents.steps.options import StepOptions, ask_call, step_call
from participant.agents.steps.rules import EVERYTHING, REFUSE, StepDiverged, StepUndecided, TurnSteps, finished_of
from participant.agents.steps.table import (
    COPYING,
    LEFT_OVER,
    Ask,
    Copy,
    Do,
    Facts,
    LegacyEncoding,
    Move,
    Need,
    Park,
    Raised,
    Recorded,
    Resolve,
    Source,
    before_commit,
    decide,
)
from participant.effects.entries import Entry, State, in_step
from participant.effects.ledger import Known
from protocol.control.gaps import Gap


async def charge(cents): ...


async def refund(cents): ...


async def find(token): ...


async def with_token(cents, token): ...


class Charges:
    async def create(self, cents): ...


class Refunds:
    async def create(self, cents): ...


def token_at(position, number):
    return f"{position[1]}/{position[3].hex()}/{number}"


def step(function=charge, cents=5, **options):
    given = {
        "name": None,
        "retry": None,
        "resolve": None,
        "idempotent": False,
        "intent": EVERYTHING,
        "diverged": REFUSE,
    }
    call = step_call("till/a", TurnSteps(), function, (cents,), {}, StepOptions(**given | options))
    call.position_id = token_at(call.position, 0)
    return call


def entry(call, state=State.DONE, **more):
    traits = encode(Traits(call.bound_values_digest, call.owner, "", call.repeatable, 0, 0, 0))
    made = Entry(
        token=call.position_id, kind=call.kind, agent="till/a", message_id=b"m", name=call.name, ordinal=call.ordinal,
        intent=call.intent, shown=call.shown, payload=b"", participant="p1", incarnation=1, session=1, claim_id=b"c",
        claimed_at=5, state=state, result=b"receipt", key=call.key, traits=traits,
    )  # fmt: skip
    return msgspec.structs.replace(made, **more)


def journal(*entries):
    return {finished_of(entry).position: finished_of(entry) for entry in entries}


def verdict(call, *ledger, **known):
    """Ask the table, and read for it from a ledger with these entries. Other needs are returned."""
    facts = Facts(agent="till/a", token_at=token_at, **{"token": call.position_id, **known})
    while isinstance(found := decide(call, facts), Need) and isinstance(found.what, str):
        assert found.what not in facts.entries, "it asks once"
        facts.entries[found.what] = next((entry for entry in ledger if entry.token == found.what), None)
    return found


def parked(found, kind):
    assert isinstance(found, Park)
    assert type(found.why) is kind
    return found.why


def test_the_module_docstring_lists_all_rows_in_order():
    named = [line[:21].strip() for line in table.__doc__.splitlines() if line.endswith(("`", "in doubt"))]
    assert named == ["first run", *(row.__name__.strip("_").replace("_", " ") for row in table.ROWS)]


def test_decision_for_a_step_without_history():
    call = step()
    assert decide(call, None) == Do(call.position_id)
    assert decide(call, Known(entry(call))) == Recorded(finished_of(entry(call)))


def test_previously_claimed_step_is_resolved():
    call = step()
    claim = entry(call, State.CLAIMED)
    doubt = "was started, and its outcome is not recorded, so it may or may not have happened"
    assert verdict(call, claimed=Known(claim)) == Resolve(claim, doubt)
    assert verdict(call, claimed=Known(claim, "was lost")) == Resolve(claim, "was lost")


@pytest.mark.parametrize(
    ("options", "failed_before", "kind"),
    [
        ({}, False, Park),
        ({}, True, Park),
        ({"diverged": "replay"}, False, Park),
        ({"diverged": "replay", "resolve": find}, False, Resolve),
        ({"diverged": "replay", "resolve": find, "idempotent": True}, False, Park),
        ({"repeatable": True}, False, Resolve),
        ({"idempotent": True}, False, Park),
        ({"idempotent": True}, True, Move),
        ({"idempotent": True, "function": with_token}, True, Park),
        ({"idempotent": True, "key": "o1"}, True, Park),
    ],
)
def test_claim_with_other_arguments_is_not_retried_under_its_token(options, failed_before, kind):
    claim = entry(step(cents=7, **options), State.CLAIMED)
    assert type(verdict(step(**options), claimed=Known(claim), failed_before=failed_before)) is kind


def test_claim_with_operator_accepted_arguments_is_resolved():
    claim = entry(step(cents=7), State.CLAIMED, accepted=step().intent)
    assert isinstance(verdict(step(), claimed=Known(claim)), Resolve)


def test_claim_reserved_for_an_operator_skips_the_resolver():
    call = step(resolve=find)
    why = parked(verdict(call, claimed=Known(entry(call, State.CLAIMED, reason="may have been done"))), StepUndecided)
    assert "may have been done" in str(why)


def test_decision_for_a_claim_by_another_function_with_the_same_name_and_key():
    method = step(Refunds().create, key="o1")
    assert verdict(method, claimed=Known(entry(step(Charges().create, key="o1")))) == Move("Refunds.create", method.key)
    theirs = entry(step(refund, key="o1"), name="charge")
    assert "another function" in str(parked(verdict(step(key="o1"), claimed=Known(theirs)), StepDiverged))


def test_decision_for_a_finished_step():
    call = step()
    assert verdict(call, claimed=Known(entry(call)), cancelled=True) == Recorded(finished_of(entry(call)))


def test_decision_for_a_failed_step_that_another_message_has_restarted():
    call = step(key="o1")
    failed = entry(call, State.FAILED)
    assert verdict(call, claimed=Known(failed)) == Recorded(finished_of(failed))
    later = entry(call, token=token_at(call.position, 1))
    assert verdict(call, later, claimed=Known(failed)) == Move(call.name, call.key, finished_of(failed))


def test_result_for_other_arguments_needs_operator_approval():
    old = entry(step(cents=7))
    end = finished_of(old)
    assert parked(verdict(step(), old, claimed=Known(old)), StepDiverged).token == old.token
    assert verdict(step(diverged="replay"), claimed=Known(old)) == Recorded(end)
    assert verdict(step(), entry(step(cents=7), accepted=step().intent), claimed=Known(old)) == Recorded(end)
    assert verdict(step(diverged="ask"), old, claimed=Known(old)) == Ask(old.token, end)
    parked(verdict(step(diverged="ask"), old, claimed=Known(old), person_refused=True), StepDiverged)


def test_a_cancellation_spares_the_decision_only_if_the_cleanup_could_miss_nothing():
    paid = entry(step(cents=7))
    parked(verdict(step(), paid, claimed=Known(paid), cancelled=True, precedes_cleanup=True), StepDiverged)
    assert verdict(step(), paid, claimed=Known(paid), cancelled=True) == Need(Source.CANCELLATION)
    failed = entry(step(cents=7), State.FAILED)
    facts = {"claimed": Known(failed), "cancelled": True, "precedes_cleanup": True}
    assert verdict(step(), failed, **facts) == Need(Source.CANCELLATION)
    parked(verdict(step(), failed, has_later_effects=lambda: True, **facts), StepDiverged)


def test_decision_for_a_step_with_another_spelling():
    call = step(key="now")
    old = step(key="then", cents=7)
    spelling = LegacyEncoding(old.name, old.key, old.intent)
    assert verdict(call, spelling=spelling) == Do(call.position_id)
    assert verdict(call, entry(old, State.RELEASED), spelling=spelling) == Do(call.position_id)
    assert verdict(call, entry(old, State.CLAIMED), spelling=spelling) == Move(old.name, old.key)
    assert verdict(call, spelling=spelling, journal=journal(entry(old))) == Move(old.name, old.key)
    moved = step(key="then")
    assert verdict(moved, spelling=spelling, journal=journal(entry(old))) == Recorded(finished_of(entry(old)))


def test_decision_for_another_spelling_in_a_later_round():
    call = step(key="now")
    old = step(key="then")
    ends = journal(entry(old, State.FAILED))
    next_round(ends, ends[old.position])
    assert verdict(call, spelling=LegacyEncoding(old.name, old.key, old.intent), journal=ends) == Move(
        old.name, old.key
    )


def test_decision_for_a_step_that_fails_agent_start():
    failed = entry(step(cents=7), State.FAILED)
    assert verdict(step(), failed, beginning=True) == Move("charge", b"", finished_of(failed))
    assert verdict(step(), failed) == Do(step().position_id)
    assert verdict(step(), entry(step(cents=7), State.CLAIMED), beginning=True) == Do(step().position_id)


def test_decision_for_a_step_in_the_journal():
    call = step()
    ends = journal(entry(call))
    assert decide(call, Facts(agent="till/a", journal=ends, cancelled=True)) == Recorded(ends[call.position])
    assert verdict(call, journal=ends, shares_position=True) == Do(call.position_id)


def test_decision_for_a_cancelled_step():
    call = step()
    assert verdict(call, cancelled=True) == Need(Source.CANCELLATION)
    assert verdict(call, cancelled=True, has_ended=True) == Do(call.position_id)


def test_decision_for_a_step_without_a_token():
    assert verdict(step(), token="") == Need(Source.TOKEN)
    assert verdict(step(), token="of an undone turn") == Do("of an undone turn")


def test_recorded_error_is_replayed_even_after_an_operator_settles_the_step():
    assert verdict(step(), entry(step()), error=b"down") == Raised(b"down")


def test_decision_for_a_step_with_another_key():
    call = step(key="o1")
    alike = finished_of(entry(step()))
    assert verdict(call, alike=alike) == Recorded(alike)
    assert verdict(call, entry(call), alike=alike) == Do(call.position_id)


def test_decision_with_an_unmatched_step():
    call = step()
    old = entry(step(refund))
    assert verdict(call, passes_steps=True) == Need(Source.LEFT_OVER)
    why = parked(verdict(call, passes_steps=True, left_over=[old]), StepDiverged)
    assert why.token == old.token
    parked(verdict(call, passes_steps=True, left_over=[entry(step(refund), State.CLAIMED)]), StepUndecided)
    same, another = (entry(step(refund), accepted=said) for said in (why.intent, LEFT_OVER))
    assert verdict(call, passes_steps=True, left_over=[same]) == Copy(call.position_id, b"receipt")
    assert verdict(call, passes_steps=True, left_over=[another]) == Do(call.position_id)


def test_an_unmatched_step_blocks_only_a_new_non_repeatable_step():
    question = ask_call("till/a", TurnSteps(), "Sure?", answer=bool, timeout=None, intent=EVERYTHING, diverged="refuse")
    question.position_id = "q"
    for call, ledger in ((step(repeatable=True), ()), (step(), (entry(step(), State.CLAIMED),)), (question, ())):
        assert verdict(call, *ledger, passes_steps=True, left_over=[entry(step(refund))]) == Do(call.position_id)


def test_an_unmatched_step_blocks_a_commit():
    commit = step(name="ctx.commit")
    assert "ctx.commit()" in str(before_commit("till/a", commit, [entry(step())]))
    assert before_commit("till/a", commit, [entry(step(), accepted=LEFT_OVER)]) is None


def test_decision_for_a_name_that_is_taken():
    call = step(Refunds().create, key="o1")
    longer = entry(call, token=token_at(("step", "Refunds.create", 0, call.key), 0))
    assert verdict(call) == Do(call.position_id)
    assert verdict(call, longer) == Move("Refunds.create", call.key)
    assert verdict(call, longer, entry(call)) == Do(call.position_id)


def test_decision_for_an_unknowable_outcome():
    call = step()
    assert verdict(call, unclear="may have been done") == Do(call.position_id, "may have been done", for_a_person=True)
    assert "p9" in verdict(call, unheard=["p9/0123"]).doubt
    assert verdict(call, entry(call, State.RELEASED), unheard=["p9/0123"]) == Do(call.position_id)
    assert verdict(step(idempotent=True), unheard=["p9/0123"]) == Do(call.position_id)


def test_calls_may_be_unknown_after_a_move_or_in_any_gap():
    lenient = Gap(name="recover/7", why="a backup was put back", at=100, holds=False)
    assert not Facts(agent="till/a").may_lack_calls()
    assert Facts(agent="till/a", unheard=["p9/0123"]).may_lack_calls()
    assert Facts(agent="till/a", gap=lenient).may_lack_calls()


def test_decision_for_an_unknowable_outcome_in_a_gap():
    call = step()
    gap = Gap(name="recover/7", why="a backup was put back", at=100)
    assert "a backup was put back (recover/7)" in verdict(call, gap=gap).doubt
    assert verdict(call, entry(call, State.RELEASED, ended_at=99), gap=gap).doubt, "it may have been tried again"
    assert verdict(call, entry(call, State.RELEASED, ended_at=100), gap=gap) == Do(call.position_id)
    assert verdict(call, entry(call), gap=gap) == Do(call.position_id), "the claim finds its end"
    assert verdict(step(idempotent=True), gap=gap) == Do(call.position_id)
    lenient = msgspec.structs.replace(gap, holds=False)
    assert verdict(call, gap=lenient) == Do(call.position_id)
    assert verdict(step(with_token, resolve=find), gap=lenient).doubt


def test_decision_for_a_new_step():
    assert verdict(step()) == Do(step().position_id)


def test_an_entry_that_nobody_has_read_is_not_taken_as_absent():
    call = step()
    assert decide(call, Facts(agent="till/a", token=call.position_id, unheard=["p9/0123"])) == Need(call.position_id)


def test_interrupted_copy_is_completed_without_running_the_step():
    call = step(resolve=find)
    claim = msgspec.structs.replace(entry(call, State.CLAIMED), claim_id=COPYING, result=b"receipt")
    assert verdict(call, claimed=Known(claim)) == Copy(call.position_id, b"receipt")


def test_decision_for_a_new_cancelled_step():
    call = step()
    facts = {"cancelled": True, "renamed": True, "passes_steps": True}
    why = parked(verdict(call, left_over=[entry(step(refund))], **facts), StepDiverged)
    same, another = (entry(step(refund), accepted=said) for said in (why.intent, LEFT_OVER))
    assert verdict(call, left_over=[same], **facts) == Copy(call.position_id, b"receipt")
    assert verdict(call, left_over=[another], **facts) == Need(Source.CANCELLATION)


# --- when a step whose last attempt did nothing may still have happened -----------------------------------------------

OUTER, MIDDLE, INNER = "a" * 32, "b" * 32, "c" * 32


@pytest.mark.parametrize("unheard", [[], ["p9/0123"]])
@pytest.mark.parametrize("holds", [None, False, True])
@pytest.mark.parametrize("released_at", [None, 99, 100])
def test_a_claim_may_be_lost_exactly_if_the_table_doubts_a_plain_step(unheard, holds, released_at):
    call = step()
    gap = None if holds is None else Gap(name="recover/7", why="a backup was put back", at=100, holds=holds)
    known = None if released_at is None else entry(call, State.RELEASED, ended_at=released_at)
    is_doubted = bool(verdict(call, *filter(None, [known]), unheard=unheard, gap=gap).doubt)
    assert may_have_lost_claim(Facts(agent="till/a", unheard=unheard, gap=gap), known) == is_doubted


def test_only_an_interrupted_side_effect_below_a_step_puts_it_in_doubt():
    wrapper = entry(step(repeatable=True), State.CLAIMED, token=MIDDLE, name=in_step("wrapper", OUTER))
    payment = entry(step(), State.CLAIMED, token=INNER, name=in_step("charge", MIDDLE))
    assert has_doubt_inside(OUTER, [wrapper, payment], running=())
    assert not has_doubt_inside(OUTER, [wrapper], running=())
    assert not has_doubt_inside(OUTER, [wrapper, payment], running=[INNER])
    assert not has_doubt_inside("d" * 32, [wrapper, payment], running=())
