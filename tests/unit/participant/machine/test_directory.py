"""Which way a caller's requests take, and which addresses it is told."""

import msgspec
import pytest

from participant.machine.directory import LIST_SECONDS, PROBE_PAUSE_SECONDS_MAX, RETRY_SECONDS, Directory
from protocol.control.hosts import Hosts, hosts_of
from protocol.members import Member
from protocol.shards import Shards

A = "http://127.0.0.1:1"
B = "https://b.example:2"
MEMBERS = (
    Member(id="a", session=1, address="ws://127.0.0.1:1", agents=("desk/a",)),
    Member(
        id="b",
        session=2,
        address="ws://b.example:2",
        shards=Shards.all_of(["chat"]),
        releasing=Shards.around(["chat/moving"]),
    ),
    Member(id="broker", session=3, address="mqtt:", agents=("desk/m",)),
    Member(id="leaving", session=4, address="ws://127.0.0.1:4", agents=("desk/l",), leaving=True),
    Member(id="no-agents", session=5, address="ws://127.0.0.1:5"),
)


def listed(*, plain=True):
    directory = Directory()
    assert directory.wants_list(None, 0)
    hosts = Hosts(cluster="shop", hosts=hosts_of(MEMBERS, plain=True))
    directory.listed(msgspec.json.decode(msgspec.json.encode(hosts), type=Hosts), plain=plain)
    return directory, directory.host_of("desk/a"), directory.host_of("chat/ann")


def test_non_tls_addresses_are_given_only_to_plain_loopback_callers():
    assert [host.url for host in hosts_of(MEMBERS, plain=True)] == [A, B, None]
    assert [host.url for host in hosts_of(MEMBERS, plain=False)] == ["https://127.0.0.1:1", B, None]


@pytest.mark.parametrize(
    ("agent", "host"),
    [("desk/a", "a"), ("chat/ann", "b"), ("desk/m", "broker"), ("chat/moving", ""), ("desk/l", ""), ("desk/x", "")],
)
def test_the_whole_list_and_the_answer_for_one_agent_agree(agent, host):
    found = listed()[0].host_of(agent)
    assert (found.participant if found else "") == host
    assert "".join(host_entry.participant for host_entry in hosts_of(MEMBERS, plain=True, agent=agent)) == host


def test_a_host_gets_requests_only_between_a_probe_and_a_failure():
    directory, a, b = listed()
    assert [directory.url(a), directory.wants_probe(a, 0), directory.wants_probe(a, 0)] == ["", True, False]
    directory.reached(A)
    directory.listed(directory.hosts, plain=True)
    assert [directory.url(a), directory.url(b), directory.wants_probe(a, 100)] == [A, "", False]
    assert not any(directory.failed(A, 100, probe=False) for _ in range(500))
    assert [directory.url(a), directory.wants_probe(a, 100), directory.is_worth_awaiting(a)] == ["", False, False]
    assert directory.wants_probe(a, 100 + RETRY_SECONDS)


def test_tls_caller_never_uses_a_non_tls_address():
    directory, a, b = listed(plain=False)
    directory.reached(A)
    assert [directory.url(a), directory.wants_probe(a, 0), directory.wants_probe(b, 0)] == ["", False, True]


def test_behind_a_firewall_only_the_first_probe_is_waited_for_and_probes_become_rare():
    directory, a, b = listed()
    assert directory.is_worth_awaiting(a)
    probes = [now for now in range(600) if directory.wants_probe(a, now) and directory.failed(A, now, probe=True)]
    assert probes[-1] - probes[-2] == PROBE_PAUSE_SECONDS_MAX
    assert not directory.is_worth_awaiting(b)


def test_the_list_is_fetched_again_when_it_is_old_and_soon_when_it_is_wrong():
    directory, a, _ = listed()
    assert [directory.wants_list(a, number) for number in (1, LIST_SECONDS, LIST_SECONDS + 1)] == [False, True, False]
    directory.misdirected()
    assert [directory.wants_list(a, LIST_SECONDS + number) for number in (1, 2)] == [True, False]
    assert [directory.wants_list(None, LIST_SECONDS + number) for number in (2, 2)] == [True, False]
