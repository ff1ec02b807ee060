"""``cleancut simulate strategies`` and ``literature`` as they are typed, also on the epochs of real participants."""

import asyncio
import json
from dataclasses import dataclass
from xml.etree import ElementTree

import pytest

from coordinator.cli.root import run as cleancut
from participant import Agent, Context, handler, keyed
from participant.testing import Cluster
from protocol.epochs.stored import read_outline
from protocol.storage import open_store
from simulations.components.strategies import literature
from simulations.components.strategies.from_store import observe
from simulations.components.strategies.machines.catalog import STRATEGIES
from simulations.components.strategies.runs import Comparison, run_seed

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]

QUICK = ("strategies", "--seeds", "0..1", "--mtbf", "10s")


@dataclass
class Note:
    number: int


class Front(Agent, kind="front"):
    @handler
    async def on_note(self, ctx: Context, note: Note) -> None:
        ctx.send("back/main", note)


class Back(Agent, kind="back"):
    notes = keyed(int, str)

    @handler
    async def on_note(self, ctx: Context, note: Note) -> None:
        self.notes[note.number] = "x" * 1000


@pytest.fixture
def cli(capsys):
    def call(*arguments):
        code = cleancut(["simulate", *map(str, arguments)])
        return code, *capsys.readouterr()

    return call


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """Epochs 1 to 5 come every 100 s, with 40 messages in all. A rollback and one more epoch follow."""
    folder = tmp_path_factory.mktemp("store")

    async def work():
        async with Cluster(
            Front("main"), Back("main"), store=open_store(str(folder), "test", writable=True)
        ) as cluster:
            for numbers in ((), (), range(20), (), range(20, 40)):
                for number in numbers:
                    await cluster.send("front/main", Note(number))
                await cluster.idle()
                await cluster.advance(100)
                await cluster.epoch()
            await cluster.restore(await cluster.committed(3))
            await cluster.epoch()

    asyncio.run(work())
    return folder


def test_table_plot_and_report_show_the_same(cli, tmp_path):
    code, out, _ = cli(
        *QUICK,
        "--workload",
        "ring",
        "--participants",
        3,
        "--state",
        "2MB",
        "--svg",
        tmp_path / "a.svg",
        "--html",
        tmp_path / "a.html",
    )
    assert code == 0
    assert out.startswith("ring: 3 participants")
    assert "states of 2.0 MB, a turn changes 20.0 kB" in out
    texts = {element.text for element in ElementTree.parse(tmp_path / "a.svg").iter()}
    page = (tmp_path / "a.html").read_text()
    rows = [line for line in out.splitlines() if line.startswith(tuple(STRATEGIES))]
    assert len(rows) == 24
    for row in rows:
        cells = [cell.strip() for cell in row.split("  ") if cell]
        assert set(cells) <= texts
        assert "</td><td>".join(cells) in page
    assert out.splitlines()[-2] in page


def test_a_store_gives_its_pattern_and_sizes(cli, store):
    code, out, err = cli(*QUICK, "--store", store, "--json")
    assert code == 0
    assert err == ""
    found = json.loads(out)
    assert found["workload"] == "epochs 1 to 5"
    assert found["interval_seconds"] == pytest.approx(100, rel=0.2)
    (channel,) = [channel for channel in found["channels"] if channel["rate"]]
    sizes = {participant["name"]: participant["state_bytes"] for participant in found["participants"]}
    assert sizes == pytest.approx({channel["source"]: 0, channel["target"]: 40_000}, rel=0.05)
    assert "Left out: 1 interval" in found["notes"][0]
    assert list(found["strategies"]) == list(STRATEGIES)


def test_markers_are_not_mistaken_for_messages(store):
    opened = open_store(str(store), "test", writable=False)
    seconds = (read_outline(opened, 5).started_at - read_outline(opened, 1).started_at) / 1e9
    assert sum(flow.rate for flow in observe(opened, 5).traffic.flows) * seconds == pytest.approx(40)


@pytest.mark.parametrize(
    ("epoch", "code", "words"),
    [(1, 6, "rates need two epochs"), (2, 6, "no message went"), (99, 3, "is not in"), ("monday", 3, "savepoint")],
)
def test_epochs_without_usable_data_are_refused(cli, store, epoch, code, words):
    ended, _, err = cli(*QUICK, "--store", store, "--from", epoch)
    assert ended == code
    assert words in err


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("--mtbf 0s", "--mtbf"),
        ("--interval 1ms", "from 100ms"),
        ("--participants 1", "--participants"),
        ("--state much", "--state"),
        ("--turn 2s", "less than 1000ms"),
        ("--from 3 --workload ring", "its epochs determine both"),
        ("--from 3", "no store is named"),
        ("--html nowhere/a.html", "no folder"),
        ("--mutant none", "orphan-taken"),
        ("--dask nowhere --jobs 2", "--jobs"),
    ],
)
def test_invalid_options_are_reported_before_anything_runs(cli, arguments, words):
    code, out, err = cli("strategies", *arguments.split())
    assert code == 2
    assert out == ""
    assert words in err


def test_a_wrong_strategy_gives_its_seed_and_no_numbers(cli):
    code, out, _ = cli(*QUICK, "--mutant", "orphan-taken")
    assert code == 4
    assert out.startswith("seed 0: uncoordinated: orphan")
    assert "EACH FAILURE" not in out


def test_an_interrupt_gives_the_seeds_so_far(cli, monkeypatch):
    def one_seed(self, *_, **__):
        self.add(run_seed(self.setup, STRATEGIES, 0))
        raise KeyboardInterrupt

    monkeypatch.setattr(Comparison, "run", one_seed)
    code, out, _ = cli(*QUICK)
    assert code == 130
    assert "Interrupted after 1 of 2 seeds" in out


@pytest.mark.thorough
def test_report_compares_results_with_the_literature(cli, monkeypatch):
    dataflow = literature.dataflow
    monkeypatch.setattr(literature, "dataflow", lambda load: dataflow(load)._replace(interval=1, mtbf=0.5))
    code, out, _ = cli("literature", "--seeds", "0..0")
    assert code == 0
    assert [line.split()[-1] for line in out.splitlines() if " checkpoint " in line] == ["differs", "differs", "agrees"]
    assert "464.8" in out
