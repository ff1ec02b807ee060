"""Builds the API's listings from the files of a stopped program or cluster, in place of its participants."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from coordinator.cli.sources.local import reader
from protocol.control.operator_requests import ListAgents, Page, agents_page
from protocol.errors import StoreError

if TYPE_CHECKING:
    from pathlib import Path

    from coordinator.cli.arguments.settings import Session


class OfflineListings:
    """Offline listings. `local` contains the participants' folders."""

    def __init__(self, session: Session, local: Path) -> None:
        self._session = session
        self._local = local

    def steps(self, rows: str, **wanted: object) -> dict[str, Any]:
        """A page of ``questions`` or of ``effects``."""
        try:
            if rows == "questions":
                document: dict[str, Any] = self._read(reader("stored_questions").stored_questions, **wanted)
            else:
                document = reader().effects_page(self._local, **wanted)
        except StoreError as error:
            if error.errno_name != "ENOENT":
                raise
            document = {rows: [], "more": False}  # no agent has done a step yet
        return {
            **document,
            "before": document[rows][-1]["cursor"] if document["more"] else None,
            "unanswered": self._unseen(steps=True),
        }

    def dead_letters(self, *, agent: str, before: str, limit: int) -> Any:  # noqa: ANN401 - JSON
        """A page of dead letters."""
        page = self._read(reader("stored_dead_letters").stored_letters, agent=agent, before=before, limit=limit)
        return {**page, "unanswered": self._unseen(steps=False)}

    def agents(self, declared: dict[str, Any], what: ListAgents) -> dict[str, Any]:
        """Merge a page of declared agents with the stored on-demand agents."""
        # The ledger of a fork that has never run knows no agent.
        unknown = not self._session.client.get("participants")["participants"]
        stored = self._read(reader("stored_agents").stored_agents, what, declared=unknown)
        return {
            **agents_page([Page(declared["agents"], declared["more"]), stored], what.limit),
            "unanswered": self._unseen(steps=False),
        }

    def _unseen(self, *, steps: bool) -> list[dict[str, str]]:
        """List participants whose data is missing here. After a graceful shutdown, the epoch has all but the steps."""
        session = self._session
        known = (row for row in session.client.get("participants")["participants"] if steps or row["state"] != "left")
        missing = {
            row["id"]: "its files are not in this folder" for row in known if not (self._local / row["id"]).is_dir()
        }
        epoch = session.client.get("status")["recovery"]["epoch"]
        with suppress(StoreError):  # steps are listed from the local files, also if the store is damaged
            for entry in reader("stored_turns").unseen(
                self._local, session.open_store(None, None), epoch=epoch, steps=steps
            ):
                missing.setdefault(entry.participant, entry.why)
        return [{"participant": name, "why": why} for name, why in missing.items()]

    def _read(self, read: Any, *more: object, **wanted: object) -> Any:  # noqa: ANN401 - imported by name
        session = self._session
        status = session.client.get("status")
        where = {"epoch": status["recovery"]["epoch"], "incarnation": status["incarnation"]}
        return read(self._local, session.open_store(None, None), *more, **where, **wanted)
