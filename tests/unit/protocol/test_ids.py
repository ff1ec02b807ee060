"""protocol.ids: what a legal name is."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.errors import IllegalName
from protocol.ids import (
    ChannelId,
    ParticipantId,
    agent_id,
    check_name,
    cluster_name,
    coordinator_id,
    participant_id,
)
from tests.unit.protocol.illegal_names import HOSTILE

LEGAL = ["a", "0", "buyer-1", "a.b_c-d", "x" * 63]


@pytest.mark.parametrize("name", LEGAL)
def test_legal_names_come_back_unchanged(name: str):
    for make in (cluster_name, participant_id, coordinator_id):
        assert make(name) == name
    assert agent_id(f"{name}/{name}") == f"{name}/{name}"


@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_names_are_refused_by_each_kind_of_id(name: str):
    for make in (cluster_name, participant_id, coordinator_id):
        with pytest.raises(IllegalName):
            make(name)
    for text in (f"{name}/a", f"{name}/{name}"):
        with pytest.raises(IllegalName):
            agent_id(text)


@pytest.mark.parametrize(
    ("name", "why"),
    [
        *((name, "cannot hold") for name in ("../etc", "a\x00b", "a\n", "\x1b[31m", "\x9b", "\u202eabc", "a\ud800")),
        *((name, "1 to 254 bytes") for name in ("", "x" * 255, "é" * 128)),
        *((name, "must not begin or end") for name in (".", "..", " a", "a ")),
    ],
    ids=ascii,
)
def test_an_agents_name_is_refused_with_the_reason(name: str, why: str):
    with pytest.raises(IllegalName, match=why):
        agent_id(f"a/{name}")


@pytest.mark.parametrize("value", [None, 7, b"a", ["a"]])
def test_non_string_name_is_refused(value: object):
    with pytest.raises(IllegalName):
        check_name("participant", value)
    with pytest.raises(IllegalName):
        agent_id(value)


@pytest.mark.parametrize("text", ["a", "a/b/c", "/", "a/", "/a"])
def test_an_agent_id_is_two_names_with_one_slash(text: str):
    with pytest.raises(IllegalName):
        agent_id(text)


@given(st.text())
def test_error_messages_for_any_text_are_short_and_printable(text: str):
    refusal = str(IllegalName("participant", text))
    assert refusal.isascii()
    assert refusal.isprintable()
    assert len(refusal) < 250


def test_a_channel_is_shown_as_an_arrow():
    assert str(ChannelId(ParticipantId("p"), ParticipantId("q"))) == "p->q"
