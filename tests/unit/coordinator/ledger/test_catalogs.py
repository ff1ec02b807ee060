"""The message catalogs that the ledger keeps."""

from coordinator.ledger.catalogs import catalog_statuses, register_catalog
from coordinator.ledger.ledger import Ledger
from coordinator.ledger.records import MEMBER, ParticipantRecord
from protocol.limits import RETIRED_CATALOGS_MAX


def start(ledger, worker, catalog, kind="till"):
    record = ParticipantRecord(id=worker, session=1, boot_id="boot", state=MEMBER, kinds=(kind,))
    ledger.state.participants[worker] = record
    register_catalog(ledger.state, record, catalog)


def statuses(ledger):
    return [(status.catalog.data, status.live) for status in catalog_statuses(ledger.state)]


def test_nothing_is_sent_while_each_kind_has_one_version():
    ledger = Ledger("test")
    start(ledger, "a", "v1")
    start(ledger, "b", "v1")
    start(ledger, "c", "another program", kind="desk")
    assert statuses(ledger) == []


def test_a_version_keeps_its_age_when_it_returns_and_in_a_snapshot():
    ledger = Ledger("test")
    for catalog in ("v1", "v2", "v1"):
        start(ledger, "a", catalog)
    loaded = Ledger("test")
    loaded.load(ledger.dump())
    assert statuses(loaded) == [("v1", True), ("v2", False)]


def test_only_the_oldest_catalogs_without_a_worker_are_dropped():
    ledger = Ledger("test")
    start(ledger, "a", "oldest")
    for number in range(RETIRED_CATALOGS_MAX + 2):
        start(ledger, "b", f"v{number}")
    assert statuses(ledger)[:2] == [("oldest", True), ("v1", False)]
    assert len(ledger.state.catalogs) == RETIRED_CATALOGS_MAX + 2
