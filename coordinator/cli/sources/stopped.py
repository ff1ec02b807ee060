"""What only running participants can tell, read from the files of a program or cluster that does not run. The documents are those of the API."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from coordinator.cli.sources.local import reader
from protocol.control.operator_requests import ListAgents, Page, agents_page
from protocol.errors import StoreError

if TYPE_CHECKING:
    from pathlib import Path

    from coordinator.cli.arguments.settings import Session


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
        """A page of the declared agents, with those on demand among them."""
        # The ledger of a fork that has never run knows no agent.
        unknown = not self._session.client.get("participants")["participants"]
        stored = self._read(reader("stored_agents").stored_agents, what, declared=unknown)
        return {
            **agents_page([Page(declared["agents"], declared["more"]), stored], what.limit),
            "unanswered": self._unseen(steps=False),
        }

    def _unseen(self, *, steps: bool) -> list[dict[str, str]]:
        """Whose part this folder lacks. One that has left in order has all but its steps in the epoch."""
        session = self._session
        known = (
            each for each in session.client.get("participants")["participants"] if steps or each["state"] != "left"
        )
        found = {
            each["id"]: "its files are not in this folder" for each in known if not (self._local / each["id"]).is_dir()
        }
        epoch = session.client.get("status")["recovery"]["epoch"]
        with suppress(StoreError):  # steps are listed from the local files, also if the store is damaged
            for each in reader("stored_turns").unseen(
                self._local, session.open_store(None, None), epoch=epoch, steps=steps
            ):
                found.setdefault(each.participant, each.why)
        return [{"participant": name, "why": why} for name, why in found.items()]

    def _read(self, read: Any, *more: object, **wanted: object) -> Any:  # noqa: ANN401 - of another package
        session = self._session
        status = session.client.get("status")
        where = {"epoch": status["recovery"]["epoch"], "incarnation": status["incarnation"]}
        return read(self._local, session.open_store(None, None), *more, **where, **wanted)
