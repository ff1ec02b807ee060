"""Rows of a database and messages of a library identify a call by their content, although they resemble clients."""

import re
import sqlite3
import time
from contextlib import closing, nullcontext
from datetime import UTC, datetime
from email.message import EmailMessage
from email.utils import make_msgid
from functools import partial
from io import BytesIO
from uuid import uuid4
from xml.etree.ElementTree import Element

import httpx
import pytest

from cleancut import DidNotHappen
from participant.agents.steps.heuristics.forms import FormReader, without_defaults
from tests.support.old_turns import as_earlier_release
from tests.support.redeployed import BOOK, pay, redeployed


class ActiveRecord:
    def __init__(self, database, cents=5):
        self.database = database
        self.cents = cents


def select(database, cents):
    return database.execute("select ? as cents", [cents]).fetchone()


def mail(database, cents):
    message = EmailMessage()
    message["To"] = f"supplier{cents}@example.com"
    message["Message-ID"] = make_msgid(domain="example.com")
    return message


def prepared_request(database, cents):
    return pytest.importorskip("requests").Request("POST", "http://127.0.0.1/", json=cents).prepare()


VALUES = {
    "holds a connection": ActiveRecord,
    "holds a cursor": lambda database, cents: ActiveRecord(database.cursor(), cents),
    "holds a row": lambda database, cents: ActiveRecord(None, select(database, cents)),
    "holds a file": lambda database, cents: ActiveRecord(BytesIO(b"scan"), cents),
    "row": select,
    "match": lambda database, cents: re.search(r"\d+", f"pay {cents}"),
    "mail": mail,
    "httpx": lambda database, cents: httpx.Request("POST", "http://127.0.0.1/", json=cents),
    "requests": prepared_request,
}


def paying(make, *amounts):
    async def send(value):
        await pay("ann")
        return len(BOOK)

    async def body(ctx, agent):
        with closing(sqlite3.connect(":memory:")) as database:
            database.row_factory = sqlite3.Row
            return {str(cents): await ctx.step(partial(send, make(database, cents))) for cents in amounts}

    return body


@pytest.mark.parametrize("value", VALUES)
async def test_reordered_payments_get_their_own_receipts(tmp_path, value):
    async with redeployed(tmp_path, paying(VALUES[value], 5, 6), paying(VALUES[value], 6, 5)) as turn:
        assert await turn.result() == {"5": 1, "6": 2}


@pytest.mark.parametrize("cents", [6, None])
@pytest.mark.parametrize("make", [ActiveRecord, select])
async def test_a_changed_amount_parks_the_turn(tmp_path, make, cents):
    async with redeployed(tmp_path, paying(make, 5), paying(make, cents)) as turn:
        await turn.settle(DidNotHappen())
        assert await turn.result() == {str(cents): 2}


async def test_a_request_of_an_adopted_turn_may_have_a_nonce(tmp_path):
    async with redeployed(
        tmp_path, paying(VALUES["httpx"], 5), paying(VALUES["httpx"], 6), begun_by=as_earlier_release
    ) as turn:
        assert await turn.result() == {"6": 1}


async def test_an_upload_of_an_adopted_turn_may_have_a_random_boundary(tmp_path):
    body = paying(lambda database, cents: httpx.Request("POST", f"http://127.0.0.1/{cents}", files={"a": b"b"}), 5)
    async with redeployed(tmp_path, body, body, begun_by=as_earlier_release) as turn:
        assert await turn.result() == {"5": 1}


def stamped(read):
    return lambda database, cents: Element("invoice", cents=str(cents), stamp=read())


@pytest.mark.parametrize(
    ("read", "begun_by"),
    [
        (lambda: f"at {datetime.now(UTC)}", nullcontext),
        (datetime.now, nullcontext),
        (time.time, nullcontext),
        (uuid4, as_earlier_release),
    ],
    ids=["text", "datetime", "number", "uuid in an adopted turn"],
)
async def test_library_data_may_hold_a_fresh_value(tmp_path, read, begun_by):
    body = paying(stamped(read), 5, 6)
    async with redeployed(tmp_path, body, body, begun_by=begun_by) as turn:
        assert await turn.result() == {"5": 1, "6": 2}


@pytest.mark.parametrize(
    ("first", "second", "cents"),
    [(time.time, time.time, 6), (lambda: "2001-02-03", lambda: "2001-02-04", 5), (uuid4, uuid4, 5)],
    ids=["amount", "due date", "uuid"],
)
async def test_other_changes_of_library_data_park_the_turn(tmp_path, first, second, cents):
    async with redeployed(tmp_path, paying(stamped(first), 5), paying(stamped(second), cents)) as turn:
        await turn.settle(DidNotHappen())
        assert await turn.result() == {str(cents): 2}


def with_new_parameter(self, database, cents=5, *, currency="EUR"):
    vars(self).update(database=database, cents=cents, currency=currency)


def without_default(self, database, cents):
    vars(self).update(database=database, cents=cents)


@pytest.mark.parametrize("init", [with_new_parameter, without_default])
async def test_an_edited_plain_class_needs_no_operator_forward_and_back(tmp_path, init):
    edited = type("ActiveRecord", (), {"__init__": init})
    async with redeployed(tmp_path, paying(ActiveRecord, 5), paying(edited, 5, 6)) as turn:
        await turn.accept_code()  # for the added payment
        await turn.deploy(paying(ActiveRecord, 5, 6))
        assert await turn.result() == {"5": 1, "6": 2}


def test_a_django_field_at_its_default_does_not_count():
    models = pytest.importorskip("django.db.models")

    def form(fields, **values):
        # A real model would need Django's settings, which are global.
        for name, field in fields.items():
            field.set_attributes_from_name(name)
        row = type("Invoice", (), {"_meta": type("Options", (), {"concrete_fields": list(fields.values())})})()
        vars(row).update(values)
        return without_defaults(FormReader(lambda _: "", "tests").read(row))

    added = {"memo": models.TextField(blank=True), "urgent": models.BooleanField(default=False)}
    assert form({}, cents=5) == form(added, cents=5, memo="", urgent=False)
    assert form({}, cents=5) != form(added, cents=5, memo="", urgent=True)
