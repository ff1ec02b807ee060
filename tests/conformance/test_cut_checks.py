"""Reports that an assembler must accept or refuse. The checker gets them as documents.

A case has what each participant reported: its `state`, how many messages it had `sent` and `received` on each channel
when it recorded, and the messages `recorded` as in flight, each with its number on the channel, a name and an amount.
"""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING, Any

import pytest

from protocol.channels.fifo import ReceivingEnd, SendingEnd
from protocol.channels.items import encode_message_item
from protocol.epochs.manifest import IncomingCut, LocalSnapshot, OutgoingCut
from protocol.ids import ParticipantId
from protocol.snapshot.cut import check_cut
from tests.support.fakes.snapshot_world import channel, make_topology
from tests.support.prerequisites import others_cases

if TYPE_CHECKING:
    from collections.abc import Callable

GOOD = {
    "a": {
        "state": 20,
        "sent": {"a->b": 5},
        "received": {"b->a": 1, "c->a": 2},
        "recorded": {"b->a": [[2, "t", 4], [3, "u", 6]], "c->a": []},
    },
    "b": {
        "state": 31,
        "sent": {"b->a": 3, "b->c": 2},
        "received": {"a->b": 2},
        "recorded": {"a->b": [[3, "x", 5], [4, "y", 7], [5, "z", 7]]},
    },
    "c": {"state": 9, "sent": {"c->a": 2}, "received": {"b->c": 1}, "recorded": {"b->c": [[2, "v", 1]]}},
}
"""A consistent cut of 90: 60 with the participants and 30 in flight."""


def ours(name: str, *reasons: str, spoil: Callable[[dict[str, Any]], object] = lambda _reports: None) -> dict[str, Any]:
    """`GOOD` with one wrong fact, and the violation that the checker must name."""
    reports = deepcopy(GOOD)
    spoil(reports)
    amounts = [
        message[2] for report in reports.values() for held in report["recorded"].values() for message in held or ()
    ]
    return {
        "name": name,
        "verdict": "inconsistent" if reasons else "consistent",
        "reasons": reasons,
        "total_matches": sum(report["state"] for report in reports.values()) + sum(amounts) == 90,
        "processes": ["a", "b", "c"],
        "channels": [["a", "b"], ["b", "a"], ["b", "c"], ["c", "a"]],
        "reports": reports,
    }


def on_its_way(reports: dict[str, Any]) -> list[list[Any]]:
    """What is recorded of the channel from a to b: messages 3, 4 and 5."""
    return reports["b"]["recorded"]["a->b"]


OURS = [
    ours("good"),
    ours("first-is-missing", "lost", spoil=lambda reports: on_its_way(reports).pop(0)),
    ours("last-is-missing", "lost", spoil=lambda reports: on_its_way(reports).pop()),
    ours(
        "one-missing-one-twice-as-much",
        "lost",
        spoil=lambda reports: on_its_way(reports).__setitem__(slice(1, 3), [[4, "y", 14]]),
    ),
    ours("one-twice", "duplicate", spoil=lambda reports: on_its_way(reports).insert(1, [3, "x", 5])),
    ours("two-in-the-wrong-order", "order", spoil=lambda reports: on_its_way(reports).reverse()),
    ours(
        "sent-after-the-record", "orphan-in-channel", spoil=lambda reports: on_its_way(reports).append([6, "late", 1])
    ),
    ours(
        "received-before-the-record", "counted-twice", spoil=lambda reports: on_its_way(reports).insert(0, [2, "w", 3])
    ),
    ours("more-received-than-sent", "orphan", spoil=lambda reports: reports["a"]["received"].update({"c->a": 3})),
    ours("nobody-has-heard-of-c", "incomplete", spoil=lambda reports: reports.pop("c")),
    ours("no-marker-came", "incomplete", spoil=lambda reports: reports["c"]["recorded"].update({"b->c": None})),
]
CASES = [*OURS, *others_cases("vectors/cut-checks/cases.json")]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_documents_with_the_same_facts_get_the_same_verdict(case: dict[str, Any]) -> None:
    """The facts are turned into the documents that participants report, digests over stand-in bytes included.

    A document carries counts and a digest, not a list of numbers: so a wrong order, for one, shows as a digest.
    """
    topology = make_topology(case["processes"], [channel(*pair) for pair in case["channels"]])
    snapshots = {ParticipantId(name): document(case, name) for name in case["processes"] if name in case["reports"]}
    violation = check_cut(topology, snapshots)
    if case["verdict"] == "consistent":
        assert violation is None
    else:
        assert violation is not None
        as_documents_show_it = {"order": "digest", "counted-twice": "duplicate"}
        assert violation.kind in {as_documents_show_it.get(reason, reason) for reason in case["reasons"]}


def digest_of(numbers: list[int], c: str) -> str:
    """Digest of a stream that holds these items in this order."""
    end = SendingEnd(channel("a", "b"))
    end.put([encode_message_item(f"{c} {number}".encode()) for number in numbers])
    return end.digest()


def document(case: dict[str, Any], name: str) -> LocalSnapshot:
    report = case["reports"][name]
    outgoing = tuple(
        OutgoingCut(target=target, sent=sent, digest=digest_of(list(range(1, sent + 1)), f"{name}->{target}"))
        for target, sent in sorted((text.partition("->")[2], sent) for text, sent in report["sent"].items())
    )
    incoming = []
    for text, recorded in sorted(report["recorded"].items()):
        if recorded is None:
            continue
        received = report["received"][text]
        numbers = [number for number, _id, _amount in recorded]
        incoming.append(
            IncomingCut(
                source=text.partition("->")[0],
                received=received,
                closed_at=max([received, *numbers]),
                digest=digest_of([*range(1, received + 1), *numbers], text),
                items=len(numbers),
                messages=len(numbers),
            )
        )
    member = make_topology(case["processes"], []).member(ParticipantId(name))
    assert member is not None
    return LocalSnapshot(
        cluster="test",
        participant=name,
        incarnation=1,
        session=member.session,
        epoch=1,
        topology=1,
        agents=(),
        outgoing=outgoing,
        incoming=tuple(incoming),
    )


def test_inconsistent_cuts_are_refused_even_if_their_totals_match() -> None:
    sums_right = [case for case in CASES if case["total_matches"] and case["verdict"] == "inconsistent"]
    assert "one-missing-one-twice-as-much" in {case["name"] for case in sums_right}
    test = test_documents_with_the_same_facts_get_the_same_verdict
    for case in sums_right:
        test(case)


def test_a_receiving_end_reports_the_digest_that_the_documents_use() -> None:
    """Ties the stand-in digests above to what the channel machine computes."""
    items = [encode_message_item(f"a->b {number}".encode()) for number in (1, 2, 3)]
    end = ReceivingEnd(channel("a", "b"))
    for _first, run in end.accept(1, items):
        end.advance(run)
    assert end.digest() == digest_of([1, 2, 3], "a->b")
