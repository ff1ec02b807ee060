"""Which registrations replace a kind, and when the leader refuses them. Workers are called w0, w1 and so on."""

from dataclasses import make_dataclass
from types import SimpleNamespace, new_class

import pytest

from cleancut import Agent, Say, handler, value, workflow
from coordinator.leader.renamed_kinds import RenameCheck, replacements, witnesses
from coordinator.ledger.catalogs import register_catalog
from coordinator.ledger.records import LEFT, LOST, MEMBER, LedgerState, OriginRecord, ParticipantRecord
from participant.agents.versions.catalog import encode_catalog
from protocol.control.messages import Register, UsedKinds
from protocol.limits import SUSPECT_NS
from protocol.shards import Shards

MESSAGES = {"Say": Say} | {name: make_dataclass(name, []) for name in ("Put", "Wipe", "Weigh", "Cook")}


def kind(name, traits):
    """An agent class. Capitalized traits are messages, and the others are fields."""
    body = {}
    for trait in traits.split():
        if trait in MESSAGES:

            def handle(self, ctx, message): ...

            handle.__annotations__ = {"message": MESSAGES[trait]}
            body[f"on_{trait.lower()}"] = handler(handle)
        else:
            body[trait] = value(int, default=0)
    return new_class(name.title(), (Agent,), {"kind": name}, lambda namespace: namespace.update(body))


def cluster(live=(), lost=(), replaced=()):
    state = LedgerState(cluster="shop")
    for status, programs in ((MEMBER, live), (LOST, lost), (LEFT, replaced)):
        for classes in programs:
            session = len(state.participants)
            kinds = tuple(cls.kind for cls in classes)
            record = ParticipantRecord(
                id=f"w{session}", session=session, boot_id="1", state=status, hosts=kinds, kinds=kinds
            )
            record.shards = Shards.all_of(kinds)
            state.participants[record.id] = record
            register_catalog(state, record, encode_catalog(classes))
            if status != LEFT:
                state.topology.members += (record.member(),)
    return state


def worker(*classes, participant="new", **fields):
    fields = {"hosts": tuple(cls.kind for cls in classes), "catalog": encode_catalog(classes)} | fields
    return Register(cluster="shop", participant=participant, boot_id="2", **fields)


async def by_order(ctx, order: str) -> None: ...
async def by_order_and_cents(ctx, order: str, cents: int = 0) -> None: ...
async def by_year(ctx, year: int) -> None: ...
async def without_arguments(ctx) -> None: ...


CART = kind("cart", "items total Put Wipe")
BASKET = kind("basket", "items total Put Wipe")
MAILER = kind("mailer", "sent Say")
KITCHEN = kind("kitchen", "meals Cook")
UNLIKE_BASKET = kind("basket", "lines Weigh")

RENAMES = {
    "only the name": (cluster([[CART]]), worker(BASKET)),
    "with a new handler": (cluster([[CART]]), worker(kind("basket", "items total Put Wipe Weigh"))),
    "with new fields and handlers": (cluster([[CART]]), worker(kind("basket", "items total a b c Put Wipe Weigh Say"))),
    "with fewer fields and handlers": (cluster([[CART]]), worker(kind("basket", "items Put"))),
    "with a replaced field": (cluster([[CART]]), worker(kind("basket", "items cents Put Wipe"))),
    "with a replaced handler": (cluster([[CART]]), worker(kind("basket", "items total Put Weigh"))),
    "beside a kind that stays": (cluster([[CART, MAILER]]), worker(BASKET, MAILER)),
    "another worker has only the kind that stays": (cluster([[CART, MAILER], [MAILER]]), worker(BASKET, MAILER)),
    "no host is left, and one field": (cluster([[MAILER]], lost=[[CART]]), worker(kind("basket", "items a b Weigh"))),
    "the same id, and nothing else": (cluster(lost=[[CART]]), worker(UNLIKE_BASKET, participant="w0")),
    "a named agent": (cluster([[CART]]), worker(BASKET, hosts=(), agents=("basket/main",))),
    "renamed_from": (cluster([[CART]]), worker(UNLIKE_BASKET, kinds=("cart",), renamed_from={"basket": ("cart",)})),
    "another kind is listed as new": (cluster([[CART]]), worker(BASKET, KITCHEN, new_kinds=("kitchen",))),
    "a workflow with a new argument": (
        cluster([[workflow(kind="cart")(by_order)]]),
        worker(workflow(kind="basket")(by_order_and_cents)),
    ),
    "a workflow without arguments": (
        cluster([[workflow(kind="cart")(without_arguments)]]),
        worker(workflow(kind="basket")(without_arguments)),
    ),
}
DEPLOYS = {
    "first worker": (cluster(), worker(BASKET, kinds=("cart",), renamed_from={"basket": ("cart",)})),
    "added kind": (cluster([[CART]]), worker(CART, BASKET)),
    "removed kind": (cluster([[CART, MAILER]]), worker(MAILER)),
    "added after a removal that left no agents": (cluster([[MAILER]], replaced=[[CART]]), worker(MAILER, BASKET)),
    "added after a failed canary": (cluster([[MAILER]], lost=[[MAILER, CART]]), worker(MAILER, KITCHEN)),
    "reverted replacement": (cluster([[BASKET]], replaced=[[CART]]), worker(CART)),
    "second service": (cluster([[CART]]), worker(KITCHEN)),
    "second service with a shared kind": (cluster([[CART, MAILER]]), worker(KITCHEN, MAILER)),
    "second service while the first is down": (cluster(lost=[[CART, MAILER]]), worker(KITCHEN, MAILER)),
    "second service with the same messages": (cluster(lost=[[CART]]), worker(kind("stock", "counts Put Wipe"))),
    "second service with a common field": (cluster([[CART]]), worker(kind("stock", "items counts Weigh"))),
    "second service with a common field and Say": (
        cluster([[kind("till", "status sales Say Put")]]),
        worker(kind("stock", "status counts Say Weigh")),
    ),
    "stages without state": (cluster([[kind("parse", "Put")]]), worker(kind("score", "Put"))),
    "workflows with other arguments": (cluster(lost=[[workflow(by_order)]]), worker(workflow(by_year))),
    "takes the other kind": (cluster([[CART]]), worker(BASKET, kinds=("cart",))),
    "listed as new": (cluster([[CART]]), worker(BASKET, new_kinds=("basket",))),
    "malformed catalog": (cluster([[CART]]), worker(BASKET, catalog="not base64")),
}


@pytest.mark.parametrize("case", RENAMES)
def test_a_rename_is_found(case):
    assert list(replacements(*RENAMES[case])) == [("cart", "basket")]


@pytest.mark.parametrize("case", DEPLOYS)
def test_an_ordinary_deploy_replaces_nothing(case):
    assert list(replacements(*DEPLOYS[case])) == []


def test_a_kind_whose_agents_were_deleted_may_be_replaced():
    state = cluster(replaced=[[CART]])
    assert list(replacements(state, worker(BASKET, participant="w0")))
    state.retired_kinds = ("cart",)
    assert not list(replacements(state, worker(BASKET, participant="w0")))


def test_a_fork_admits_every_kind_until_it_has_begun():
    state = cluster([[CART]])
    state.origin = OriginRecord(cluster="original", epoch=1, manifest="", dry_run=True)
    assert not list(replacements(state, worker(BASKET)))


def test_only_running_hosts_can_confirm_that_a_kind_is_unused():
    assert witnesses(cluster([[CART], [MAILER], [CART]]), "cart") == [0, 2]
    assert witnesses(cluster([[CART]], lost=[[CART]]), "cart") == []


@pytest.mark.parametrize("past", [{"resumed": "a ticket"}, {"resumed_from": 1}])
def test_a_named_agent_that_was_loaded_counts_as_used(past):
    state = cluster([[CART]])
    host = state.participants["w0"]
    host.agents = ("cart/main",)
    assert witnesses(state, "cart") == [host.session]
    for field, mark in past.items():
        setattr(host, field, mark)
    assert witnesses(state, "cart") == []


class Asking:
    """A leader with two hosts of carts, at which a worker with baskets registers."""

    CONNECTION = 7
    REFUSAL = "the new kind basket seems to replace cart"

    def __init__(self):
        self.asked = []
        ledger = SimpleNamespace(state=cluster([[CART], [CART]]))
        self.check = RenameCheck(SimpleNamespace(ledger=ledger, send=lambda session, _: self.asked.append(session)))

    def verdict(self, now=0):
        return self.check.refusal_reason(self.CONNECTION, worker(BASKET), now)

    def answer(self, session, *kinds):
        self.check.answered(UsedKinds(session=session, request=self.CONNECTION, kinds=kinds))


def test_a_worker_joins_once_every_host_has_confirmed_that_the_kind_is_unused():
    leader = Asking()
    assert leader.verdict() is None
    leader.answer(0, "mailer")
    assert leader.verdict() is None
    leader.answer(1)
    assert leader.verdict() == ""
    assert leader.asked == [0, 1]


def test_one_host_that_has_used_the_kind_refuses_the_worker():
    leader = Asking()
    leader.verdict()
    leader.answer(1, "cart")
    assert leader.verdict() == Asking.REFUSAL


def test_a_silent_host_confirms_nothing():
    leader = Asking()
    leader.verdict()
    leader.answer(0)
    assert leader.verdict(now=5 * SUSPECT_NS) == Asking.REFUSAL


def test_an_answer_counts_for_one_registration():
    leader = Asking()
    leader.verdict()
    leader.answer(0)
    leader.answer(1)
    leader.check.keep_only(())
    assert leader.verdict() is None
