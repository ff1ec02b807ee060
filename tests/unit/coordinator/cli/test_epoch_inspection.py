"""`epoch messages`, `epoch show --svg`, `epoch why latest`, and a fork to inspect."""

from xml.etree import ElementTree as ET

import pytest

from tests.unit.coordinator.cli.store_maker import make_store


@pytest.fixture
def epoch(cli, tmp_path):
    make_store(tmp_path)
    return lambda command, *options: cli("epoch", command, "latest", "--store", tmp_path / "store", *options)


def test_messages_are_listed_with_their_location_and_body(epoch):
    lines = [" ".join(line.split()) for line in epoch("messages").out.splitlines()]
    assert lines[1:] == [
        'in-flight p1->p2 buyer/main ledger/main Paid {"cents": 5}',
        'queued p1 buyer/main ledger/main Paid {"cents": 5}',
        "2 messages in epoch 3",
    ]


@pytest.mark.parametrize(
    ("option", "states", "count"),
    [
        ("--channel=p1:p2", ["in-flight"], 1),
        ("--channel=p1->p2", ["in-flight"], 1),
        ("--channel=p2:p1", [], 0),
        ("--agent=buyer/main", ["in-flight", "queued"], 2),
        ("--agent=ledger/main", ["in-flight", "queued"], 2),
        ("--limit=1", ["in-flight"], 2),
    ],
)
def test_messages_are_filtered(epoch, option, states, count):
    document = epoch("messages", option, "--json").document
    assert [message["state"] for message in document["messages"]] == states
    assert document["count"] == count


@pytest.mark.parametrize("option", ["--channel=p1:p9", "--channel=p1", "--agent=buyer/other"])
def test_a_misspelled_filter_is_an_error_and_not_an_empty_list(epoch, option):
    assert epoch("messages", option).code == 3


def test_the_diagram_has_each_participant_and_the_messages_in_flight(epoch, tmp_path):
    assert epoch("show", "--svg", tmp_path / "cut.svg").code == 0
    svg = ET.parse(tmp_path / "cut.svg").getroot()
    assert {"p1", "p2", "1 agent, 1 queued or running", "p1->p2: 1 message (Paid)"} <= set(svg.itertext())
    assert len(svg.findall(".//*[@class='flight']")) == 1
    assert epoch("show", "--svg").out == (tmp_path / "cut.svg").read_text()
    assert epoch("show", "--svg", tmp_path / "missing" / "cut.svg").code == 2


def test_why_latest_explains_the_newest_epoch_that_has_ended(ask, api):
    states = {9: "started", 8: "aborted", 7: "committed"}
    api.on("GET", "/v1/epochs", {"epochs": [{"epoch": number, "state": state} for number, state in states.items()]})
    api.on("GET", "/v1/epochs/8/why", {"sentences": ["Epoch 8 was aborted."]})
    assert ask("epoch", "why", "latest").out == "Epoch 8 was aborted.\n"


def test_fork_creates_its_folder_only_for_an_existing_epoch(cli, tmp_path):
    make_store(tmp_path)
    options = ("--from-store", tmp_path / "store", "--into", tmp_path / "try")
    assert cli("epoch", "fork", 7, *options).code == 3
    assert not (tmp_path / "try").exists()
    assert cli("epoch", "fork", 3, *options, "--json").document["cluster"] == "shop-fork"
    assert cli("epoch", "messages", 3, "--dir", tmp_path / "try", "--json").document["count"] == 2
