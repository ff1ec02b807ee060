"""What only running participants can tell, read from the files of a program or cluster that does not run. The documents are those of the API."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.cli.local import reader
from protocol.control.operator_requests import ListAgents, Page, agents_page
from protocol.errors import StoreError

if TYPE_CHECKING:
    from pathlib import Path

    from coordinator.cli.settings import Session


class Stopped:
    """One such folder. `local` has the folders of its participants."""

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
        known = self._session.client.get("participants")["participants"]
        away = [each["id"] for each in known if not (self._local / each["id"]).is_dir()]
        return {
            **document,
            "before": document[rows][-1]["cursor"] if document["more"] else None,
            "unanswered": [{"participant": name, "why": "its files are not in this folder"} for name in away],
        }

    def dead_letters(self, *, agent: str, before: str, limit: int) -> Any:  # noqa: ANN401 - JSON
        """A page of dead letters."""
        return self._read(reader("stored_dead_letters").stored_letters, agent=agent, before=before, limit=limit)

    def agents(self, declared: dict[str, Any], what: ListAgents) -> dict[str, Any]:
        """A page of the declared agents, with those on demand among them."""
        # The ledger of a fork that has never run knows no agent.
        unknown = not self._session.client.get("participants")["participants"]
        stored = self._read(reader("stored_agents").stored_agents, what, declared=unknown)
        return {**agents_page([Page(declared["agents"], declared["more"]), stored], what.limit), "unanswered": []}

    def _read(self, read: Any, *more: object, **wanted: object) -> Any:  # noqa: ANN401 - of another package
        session = self._session
        status = session.client.get("status")
        where = {"epoch": status["recovery"]["epoch"], "incarnation": status["incarnation"]}
        return read(self._local, session.open_store(None, None), *more, **where, **wanted)
