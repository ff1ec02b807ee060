"""Requests that only read epochs. If the cluster does not answer, this process serves them from the store."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.cli.display.output import note
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.client import ApiAddress, Client
from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.cli.arguments.settings import Session


class EpochReads:
    """Asks the cluster until it fails to answer once, and the store from then on."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._stored: Client | None = None

    @property
    def uses_store(self) -> bool:
        """Whether the cluster has failed to answer."""
        return self._stored is not None

    def read(self, *segments: object, **options: Any) -> Any:  # noqa: ANN401 - JSON
        """See `Client.read`."""
        return self._ask(lambda client: client.read(*segments, **options))

    def call(self, method: str, *segments: object, **options: Any) -> Any:  # noqa: ANN401 - JSON
        """See `Client.call`."""
        return self._ask(lambda client: client.call(method, *segments, **options))

    def _ask(self, request: Callable[[Client], Any]) -> Any:  # noqa: ANN401 - JSON
        if self._stored is None:
            cluster = self._session.client
            try:
                return request(cluster)
            except Failure as failure:
                self.fall_back(failure)
        assert self._stored is not None
        return request(self._stored)

    def fall_back(self, failure: Failure) -> None:
        """Switch to the store, and say so. Raises the failure if it is no outage, or the store cannot help."""
        session = self._session
        if failure.exit is not Exit.UNREACHABLE or not self._knows_store():
            raise failure
        keys = session.keys
        if keys is None:
            hint = "to read the store instead, give the cluster's secret with --secret-file"
            raise Failure(failure.exit, failure.message, hint, code=failure.code)
        try:
            places = self._serve()
        except SnapshotError as error:
            problem = f"{failure.message}, and the store cannot be read instead: {error}"
            raise Failure(failure.exit, problem, failure.hint, code=failure.code) from None
        note(f"cleancut: {failure.message}, so this is read from the store")
        self._stored = Client(places, lambda _: keys.token("viewer"), timeout=session.timeout)

    def _knows_store(self) -> bool:
        session = self._session
        # The environment may describe another cluster than the one that --coordinators names.
        if session.given.coordinators and session.given.folder is None:
            return False
        if session.database is not None:
            return session.home is not None
        return bool(session.description.get("store") or session.env.get("CLEANCUT_STORE"))

    def _serve(self) -> tuple[ApiAddress, ...]:
        from pathlib import Path

        from coordinator.cli.sources.coordinator_data import stopped_ledger
        from coordinator.cli.sources.folder_mode import serve_here

        session = self._session
        if session.home is not None:
            return session.home.serve_stored()
        store = session.open_store(None, None)
        cluster = str(getattr(store, "cluster", ""))
        described = {
            "cluster": cluster,
            "store": session.description.get("store") or session.env["CLEANCUT_STORE"],
            "secret_file": session.secret_file,
        }
        ledger = stopped_ledger(cluster, session.folder, store, session.keys)
        connect = serve_here(session.folder or Path(), ledger=ledger, described=described)
        return (ApiAddress(host=store.url, port=0, connect=connect),)
