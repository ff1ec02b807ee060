"""Records a new release's data fixture by running its sample program `market.py`.

The program runs three times: before an undeclared edit, after it, and once more until it is killed. The work named
`saved` is in a savepoint, and the work named `logged` is in no epoch.
"""

import contextlib
import shutil
import signal
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from compat.data.bureau.record import IDLE_SECONDS, START_SECONDS
from compat.data.market.driver import NAMES, TRIPS, Market
from compat.support.fixtures import TEN_YEARS, write_fixture
from compat.support.postgres import dump_database, find_postgresql, temporary_database
from compat.support.waiting import until

FIXTURES = ("market-folder.killed", "market-database.killed")

QUOTES = ("held", "accepted", "ended")
"""The edit holds all three. An operator then decides about two of them."""


def _wait(market: Market, condition: Callable[[], object]) -> None:
    assert until(condition), market.logs()


def _wait_for_effects(market: Market, *effects: str) -> None:
    _wait(market, lambda: set(effects) <= set(market.effects))


def _wait_for_failed_compensation(market: Market, traveller: str) -> None:
    _wait(market, (market.world / f"tried {traveller}").exists)


def _start_workflows(market: Market, *agents: str) -> None:
    assert market.request_all("start", *((agent, "", {}, "") for agent in agents)) == list(agents)


def _decide_held_turns(market: Market, name: str) -> None:
    _wait(market, lambda: {f"quote/{name}-{quote}" for quote in QUOTES} <= set(market.held_agents()))
    market.cli("turns", "accept", f"quote/{name}-accepted", "--yes")
    market.cli("turns", "end", f"quote/{name}-ended", "--yes")


def _cancel_work(market: Market, name: str) -> None:
    """Cancel a saga that cannot finish its compensation, and a failed task. A cancellation takes an epoch."""
    _start_workflows(market, f"trip/{name}-cancelled")
    market.ingest((f"fussy/{name}", "Job", {"id": name}, f"fuss {name}"))
    _wait_for_effects(market, f"room {name}-cancelled")
    _wait(market, lambda: f"fussy/{name}" in market.failed_agents())
    market.workflow("cancel", f"trip/{name}-cancelled")
    market.cli("task", "cancel", f"fuss {name}")
    _wait_for_failed_compensation(market, f"{name}-cancelled")


def _start_open_work(market: Market, name: str) -> None:
    """Leave open turns and workflows, and the other sagas."""
    trips = [f"trip/{name}-{trip}" for trip in TRIPS if trip != "cancelled"]
    _start_workflows(market, f"contract/{name}", f"loan/{name}", *trips)
    market.request("call", f"account/{name}", "Deposit", f"deposit {name}", cents=100)
    market.ingest(
        (f"buyer/{name}", "Job", {"id": name}, f"buy {name}"),
        (f"account/{name}", "Pay", {"to": "account/bob", "cents": 30}, f"pay {name}"),
        (f"desk/{name}", "Job", {"id": f"{name}-desk"}, f"desk {name}"),
    )
    rooms = [f"room {name}-{trip}" for trip in TRIPS]
    _wait_for_effects(market, f"waits contract/{name}", f"waits loan/{name}", *rooms)
    _wait(market, lambda: {f"buyer/{name}", f"account/{name}"} <= market.questions().keys())

    for trip in ("rejected", "stuck"):
        market.approve_as("nobody", f"trip/{name}-{trip}")
    _wait(market, lambda: f"trip/{name}-stuck" in market.failed_agents())
    for traveller in (f"{name}-rejected", f"{name}-desk"):
        _wait_for_failed_compensation(market, traveller)


def _run_before_edit(market: Market) -> None:
    (market.world / "broken").touch()
    market.start()
    market.cli("policy", "set", "--kind", "manual", "--pause", "0s", "--keep-last", 3, "--keep-history", TEN_YEARS)
    quotes = [f"quote/{name}-{quote}" for name in NAMES for quote in QUOTES]
    _start_workflows(market, *quotes)
    _wait_for_effects(market, *(f"waits {quote}" for quote in quotes))
    market.stop()


def _run_after_edit(market: Market) -> int:
    """Take a savepoint in which the waiting turns sleep, and return its number."""
    for switch in ("edited", "sleepy"):
        (market.world / switch).touch()
    market.start()
    _cancel_work(market, "saved")
    _decide_held_turns(market, "saved")
    _start_open_work(market, "saved")
    time.sleep(IDLE_SECONDS)
    savepoint: int = market.epoch("--name", "golden")["epoch"]
    market.stop()
    return savepoint


def _run_until_killed(market: Market) -> dict[str, Any]:
    """Start work that only the log has, and kill the program. Return the values that `check.py` expects."""
    # An agent that falls asleep asks for an epoch, so none may do that from here on.
    (market.world / "sleepy").unlink()
    market.start()
    _cancel_work(market, "logged")
    time.sleep(START_SECONDS)
    _decide_held_turns(market, "logged")
    _start_open_work(market, "logged")
    expected = {"incarnation": market.cli("status")["incarnation"], "questions": market.questions()}
    in_last_epoch = [agent["agent"] for agent in market.cli("epoch", "state", "latest", "--offline")["agents"]]
    market.stop(signal.SIGKILL)

    assert "contract/logged" not in in_last_epoch, "an epoch has what only the log should have"
    assert len(set(market.effects)) == len(market.effects), "a step ran twice; record on a less busy machine"
    return {**expected, "bank": market.effects}


def record_fixture(target: Path, name: str) -> None:
    """Write the fixture `name` into the release's data folder `target`."""
    with tempfile.TemporaryDirectory(prefix="cleancut-") as temporary, contextlib.ExitStack() as stack:
        root = Path(temporary)
        (root / "world").mkdir()
        programs = find_postgresql()
        if "database" in name:
            assert programs is not None, "PostgreSQL is missing"
            (root / "database.url").write_text(stack.enter_context(temporary_database(programs)))
        # Run a copy, so that the checkout's path does not end up in the fixture.
        with Market(root / "market", Path(shutil.copy(target / "market.py", root)), "turn") as market:
            _run_before_edit(market)
            savepoint = _run_after_edit(market)
            expected = {"savepoint": savepoint, **_run_until_killed(market)}
        parts = ["market", "world"]
        if "database" in name:
            assert programs is not None
            (root / "database.sql").write_text(dump_database(programs, (root / "database.url").read_text()))
            # The worker's local folder is left out, as if its disk were lost.
            parts = ["world", "database.sql"]
        write_fixture(target, name, [root / part for part in parts], expected)
