"""`epoch messages`, `epoch show --svg`, `epoch why latest`, and a fork to inspect."""

from itertools import pairwise, permutations
from types import SimpleNamespace
from xml.etree import ElementTree as ET

import pytest

from coordinator.cli.display.cut_diagram import draw_cut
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


def test_long_names_and_large_counts_neither_overlap_nor_leave_the_diagram():
    names = tuple(f"payments-worker-in-europe-west-7d9f8c6b5d-x2k4p-6aef2e9{number}" for number in range(4))
    channels = [
        SimpleNamespace(source=source, target=target, messages=1200) for source, target in permutations(names, 2)
    ]
    reader = SimpleNamespace(
        members=names,
        manifest=SimpleNamespace(epoch=3, cluster="shop", channels=channels),
        snapshot=lambda _: SimpleNamespace(agents=[]),
        unrouted=lambda _: [],
        channel=lambda *_: [],
    )
    svg = ET.fromstring(draw_cut(reader))
    texts = [(int(text.get("x")), int(text.get("y")), 8 * len(text.text)) for text in svg.findall(".//{*}text")]
    for x, y, width in texts:
        assert x + width <= int(svg.get("width"))
        row = sorted(text for text in texts if abs(text[1] - y) < 13)
        assert all(left + length <= right for (left, _, length), (right, _, _) in pairwise(row))


def test_rebalance_says_what_it_waits_for_and_sends_few_requests(ask, api):
    api.refuse("POST", "/v1/participants/rebalance", 409, "not-ready", "the load is not known")
    assert "waiting: the load is not known" in ask("participants", "rebalance", "--timeout", 3).err
    assert sum(request.method == "POST" for request in api.asked) <= 2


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
