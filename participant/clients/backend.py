"""How a `Client` reaches the agents. The client checks arguments and interprets responses; a backend carries them.

`http_backend` serves any process, `local_backend` the process of a participant, and `participant.testing.backend` the
test cluster.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol, TypedDict

from participant.agents.mailbox.cancelling import WhenBusy

if TYPE_CHECKING:
    from participant.runtime.api.calling.stream import Stream
    from participant.runtime.api.calling.task_handle import TaskHandle
    from participant.runtime.api.ingress.input_log import Taken
    from protocol.control.operator_requests import DecideTurns, ForgetMatching, ListTurns
    from protocol.control.tasks import BulkResult, TaskAction
    from protocol.offline.agent_search import AgentQuery, FoundPage
    from protocol.offline.totals.pages import SharesPage, SharesQuery
    from protocol.task_selection import TaskSelection


class InputOptions(TypedDict, total=False):
    """The keywords that ``ingest``, ``call`` and ``stream`` have in common."""

    token: str
    timeout: float | None
    when_busy: WhenBusy
    headers: Mapping[str, str] | None
    labels: Mapping[str, str] | None


class StreamOptions(InputOptions, total=False):
    """The keywords of ``stream``, except for the type of the answer."""

    item: object
    after: str


class Backend(Protocol):
    """Methods without a docstring are those of `Client`. It always passes all `InputOptions`."""

    async def ingest(self, agent: str, message: object, options: InputOptions, *, call: bool) -> Taken: ...

    async def call(self, agent: str, message: object, options: InputOptions, *, answer: object) -> object: ...

    def stream(
        self, agent: str, message: object, options: InputOptions, *, answer: object, item: object, after: str
    ) -> Stream[Any]: ...

    async def cancel(self, agent: str, token: str | None, seconds: float | None) -> bool: ...

    def task(self, token: str) -> TaskHandle: ...

    async def wait_quiet(self, seconds: float | None, *, timers: bool) -> int: ...

    async def list_questions(self, agent: str, before: str, seconds: float | None) -> dict[str, Any]:
        """Return a page as ``GET /v1/questions`` does."""

    async def answer(self, token: str, value: bytes, enums: tuple[str, ...], seconds: float | None) -> dict[str, Any]:
        """Submit a JSON value, with the response and refusals of ``POST /v1/questions/{token}/answer``."""

    async def list_tasks(self, query: Mapping[str, str], seconds: float | None) -> dict[str, Any]:
        """Return a page as ``GET /v1/tasks`` does."""

    async def act_on_tasks(self, action: TaskAction, selection: TaskSelection) -> BulkResult:
        """Cancel or retry many tasks. The caller limits the time."""

    async def list_turns(self, query: ListTurns, seconds: float | None) -> dict[str, Any]:
        """Return a page as ``GET /v1/blocked-turns`` does."""

    async def decide_turns(self, decision: DecideTurns, seconds: float | None) -> dict[str, Any]:
        """Respond as ``POST /v1/blocked-turns/accept`` and ``end`` do."""

    async def find_agents(self, query: AgentQuery) -> FoundPage:
        """Make one attempt to get a page, as ``POST /v1/agents/find`` does. The caller limits the time."""

    async def read_shares(self, query: SharesQuery) -> SharesPage:
        """As `find_agents`, for ``POST /v1/agents/shares``."""

    async def forget_agents(self, request: ForgetMatching, seconds: float | None) -> list[str]: ...

    async def erase_agents(self, body: Mapping[str, object], seconds: float | None) -> dict[str, Any]:
        """Respond as ``POST /v1/agents/erase`` does."""

    async def pause(self) -> None:
        """Wait a moment before a request is repeated."""

    async def close(self) -> None: ...
