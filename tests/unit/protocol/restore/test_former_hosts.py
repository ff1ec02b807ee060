"""Where agents have run since an epoch, as far as the epoch itself does not tell."""

from itertools import pairwise

from protocol.restore.former_hosts import elsewhere, follow_renames, record_stays


def through(*incarnations, renames=()):
    """Hosts of agents, incarnation after incarnation; only the last rollback renames."""
    stays = {}
    for number, (before, after) in enumerate(pairwise(incarnations), 1):
        last = number == len(incarnations) - 1
        record_stays(stays, before, after, renames if last else (), number)
    return stays


def test_agents_that_stay_where_they_are_are_not_remembered():
    assert through({"w/a": "a", "w/b": "b"}, {"w/a": "a", "w/b": "b"}, {"w/a": "a"}) == {}


def test_returned_agent_has_former_hosts_since_an_earlier_epoch():
    stays = through({"w/a": "a", "w/b": "b"}, {"w/a": "b", "w/b": "b"}, {"w/a": "a", "w/b": "b"})
    assert stays == {"w/a": {"a": 1, "b": 2}}
    assert elsewhere(stays, ("w/a",), "a", 1) == {"b": ("w/a",)}
    assert elsewhere(stays, ("w/a",), "a", 0) == {"b": ("w/a",)}
    assert elsewhere(stays, ("w/a",), "a", 2) == {}, "the epoch is of that stay, or of a later one"
    assert elsewhere(stays, ("w/a",), "b", 0) == {"a": ("w/a",)}
    assert elsewhere(stays, ("w/b",), "b", 0) == {}


def test_an_agent_that_moved_once_is_tracked_in_all_later_incarnations():
    at_a = {"w/a": "a"}
    at_b = {"w/a": "b"}
    stays = through(at_a, at_b, at_b, at_b, at_a, at_a)
    assert stays == {"w/a": {"a": 5, "b": 4}}
    assert elsewhere(stays, ("w/a",), "a", 3) == {"b": ("w/a",)}
    assert elsewhere(stays, ("w/a",), "a", 4) == {}


def test_hosts_and_agents_are_named_in_order():
    stays = through(dict.fromkeys(("w/b", "w/a"), "y") | {"w/c": "x"}, dict.fromkeys(("w/b", "w/a", "w/c"), "z"))
    assert elsewhere(stays, ("w/c", "w/b", "w/a"), "z", 0) == {"x": ("w/c",), "y": ("w/a", "w/b")}
    assert list(elsewhere(stays, ("w/a", "w/c"), "z", 0)) == ["x", "y"]


def test_renamed_agent_keeps_its_former_hosts():
    renames = (("w/old", "w/new"),)
    stays = through({"w/old": "a"}, {"w/old": "b"}, {"w/new": "a"}, renames=renames)
    assert elsewhere(stays, ("w/new",), "a", 1) == {"b": ("w/new",)}
    # The next rollback names it by the epoch's name again; the incarnation before has the new one.
    record_stays(stays, {"w/new": "a"}, {"w/new": "c"}, renames, 3)
    assert elsewhere(stays, ("w/new",), "c", 1) == {"a": ("w/new",), "b": ("w/new",)}
    assert elsewhere(through({"w/old": "a"}, {"w/new": "a"}, renames=renames), ("w/new",), "a", 0) == {}


def test_agents_that_swap_names_share_their_former_hosts():
    swap = (("w/x", "w/y"), ("w/y", "w/x"))
    stays = through({"w/x": "a", "w/y": "b"}, {"w/x": "b", "w/y": "b"}, {"w/x": "b", "w/y": "a"}, renames=swap)
    assert elsewhere(stays, ("w/y",), "a", 1) == {"b": ("w/y",)}
    assert elsewhere(stays, ("w/x",), "b", 0) == {"a": ("w/x",)}


def test_a_swap_remembers_the_hosts_of_agents_that_had_never_moved():
    hosts = {"w/a": "a", "w/b": "b"}
    stays = {}
    follow_renames(stays, hosts, hosts, {"w/a": "w/b", "w/b": "w/a"}, 2)
    assert elsewhere(stays, ("w/a",), "a", 0) == {"b": ("w/a",)}
    assert elsewhere(stays, ("w/b",), "b", 0) == {"a": ("w/b",)}


def test_a_rename_on_the_same_host_keeps_earlier_stays_and_adds_none():
    stays = {"w/moved": {"b": 1}}
    names = {"w/moved": "w/x", "w/still": "w/y"}
    follow_renames(stays, dict.fromkeys(names, "a"), dict.fromkeys(names.values(), "a"), names, 3)
    assert elsewhere(stays, ("w/x", "w/y"), "a", 0) == {"b": ("w/x",)}
