"""One request's access to one conversation. The web process keeps nothing between requests.

The browser's message id is part of the input's idempotency key, so the transcript itself says whether a message is new,
repeated or edited.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import secrets
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

from cleancut.chat.exchanges import Exchange, answer_for, exchanges_of, parsed
from participant import Question
from protocol import Refused, Unsavable
from protocol.calls import CHAT_PREFIX, chat_message_id
from protocol.following import Follow
from protocol.undo.orders import RestoreFiles, Rewind, read_answer
from protocol.undo.report import FileReport

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Collection, Mapping

    from cleancut.adapters import Say
    from participant import Client, TranscriptItem, TranscriptUpdate

log = logging.getLogger("cleancut.chat")

_KEEPALIVE_SECONDS: Final = 15
_SETTLE_SECONDS: Final = 1
"""How long a question waits for parallel calls to finish or to ask, so that a person gets all approvals together."""
_START_SECONDS: Final = 5
_REPLAY_SECONDS: Final = 30


class RequestError(Exception):
    """Ends a request with a status, and a text that is safe to show to a visitor."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class Session:
    """A copy of the transcript, and the operations of a chat."""

    def __init__(
        self,
        client: Client,
        agent: str,
        may_answer: Callable[[Question], bool],
        show_tool: Callable[[str], bool],
        *,
        revert_files: bool | None = None,
    ) -> None:
        self._client = client
        self._agent = agent
        self._may_answer = may_answer
        self._show_tool = show_tool
        self._revert_files = revert_files
        self._items: list[TranscriptItem] = []
        self._position = ""
        self._answered: set[str] = set()
        self.pending: tuple[str, ...] = ()
        self.exchanges: list[Exchange] = []
        self.file_report: dict[str, Any] | None = None
        """What this request's edit has done to files, as JSON for the page."""

    def _is_visible(self, item: TranscriptItem) -> bool:
        if item.role != "question":
            return True
        return item.id not in self._answered and self._may_answer(question_of(self._agent, item))

    def _apply(self, update: TranscriptUpdate) -> None:
        update.apply(self._items)
        self._position = update.position
        self.pending = update.pending
        self.exchanges = exchanges_of(filter(self._is_visible, self._items), self._show_tool)

    async def read(self, until: Callable[[], bool] = lambda: True) -> None:
        """Bring the copy up to date, and keep it so until the condition holds."""
        async with aclosing(self._client.follow(self._agent, after=self._position)) as updates:
            async for update in updates:
                self._apply(update)
                if not update.more and until():
                    return

    async def catch_up(self) -> None:
        """Wait briefly for a turn that is about to start or to replay. Until then the transcript lacks its message."""

        def has_started() -> bool:
            latest = self.latest()
            return latest is None or latest.input not in self.pending or latest.user is not None

        if not has_started():
            with suppress(TimeoutError):
                async with asyncio.timeout(_START_SECONDS):
                    await self.read(has_started)

    def latest(self) -> Exchange | None:
        """The newest exchange. Its turn may not have started yet."""
        waiting = [token for token in self.pending if token.startswith(CHAT_PREFIX)]
        if waiting:
            return self._exchange(waiting[-1])
        return self.exchanges[-1] if self.exchanges else None

    def _exchange(self, token: str) -> Exchange:
        for exchange in reversed(self.exchanges):
            if exchange.input == token:
                return exchange
        # A message that fails before it has any effect is dropped from the transcript.
        return Exchange(token, chat_message_id(token), ending="" if token in self.pending else "failed")

    def _find(self, message_id: str) -> Exchange | None:
        candidates = [*self.exchanges, *map(self._exchange, self.pending)]
        return next((exchange for exchange in reversed(candidates) if exchange.id == message_id), None)

    async def urls_of(self, item: str) -> list[str]:
        """The URLs of the files of a user's message."""
        data = await self._client.call(self._agent, Follow(files_of=item), answer=bytes)
        return msgspec.msgpack.decode(data, type=list[str])

    def _token(self, message_id: str, say: Say, attempt: str) -> str:
        # Keys are global in a cluster. With the agent in the digest, no visitor can take those of another chat.
        digest = hashlib.sha256(msgspec.msgpack.encode([self._agent, say, attempt], order="sorted")).hexdigest()
        return f"{CHAT_PREFIX}{digest[:24]}:{message_id}"

    async def _has_content(self, exchange: Exchange, say: Say) -> bool:
        user = exchange.user
        if user is None:
            return True  # its turn has not shown it yet, and a reconnect must never undo it
        if user.text != say.text or len(user.files) != len(say.parts):
            return False
        return not user.files or await self.urls_of(user.id) == [getattr(part, "url", "") for part in say.parts]

    async def say(self, message_id: str, say: Say, *, run: str = "", regenerate: bool | None) -> Exchange:
        """Send a message. If the conversation has its id with other content, replace it and all that follows.

        Args:
            message_id: The browser's id for it.
            say: Its content.
            run: Identifies the request, if the protocol does.
            regenerate: Whether to replace it even if it is unchanged. None: only if its reply has ended.
        """
        token = self._token(message_id, say, run)
        if message_id in map(chat_message_id, self.pending):
            await self.catch_up()
        old = self._find(message_id)
        if old is not None:
            if old.input == token and (run or not regenerate):  # the request is repeated
                return old
            if regenerate is None:
                regenerate = old.input not in self.pending
            if not regenerate and await self._has_content(old, say):
                return old
            if not run:
                token = self._token(message_id, say, old.input)
            await self._rewind(old.input)
        is_duplicate = await self._send(say, token)
        if is_duplicate and self._find(message_id) is None:
            # It was dropped after a failure, or undone. Its old key would only return the old outcome.
            token = self._token(message_id, say, secrets.token_hex(16))
            await self._send(say, token)
        return self._exchange(token)

    async def _send(self, say: Say, token: str) -> bool:
        # A stock stop button only closes the connection, so the next message ends the reply. It must not cancel work
        # that the application has started.
        is_only_chat = all(pending.startswith(CHAT_PREFIX) for pending in self.pending)
        taken = await self._client.ingest(
            self._agent, say, token=token, call=True, when_busy="cancel" if is_only_chat else "wait"
        )
        await self.read()
        return taken.duplicate

    async def _rewind(self, before: str) -> None:
        refused = RequestError(409, "This message cannot be edited or regenerated. Send a new one.")
        if not all(token.startswith(CHAT_PREFIX) for token in (before, *self.pending)):
            raise refused
        # With a key, a concurrent duplicate of this request cannot cancel the replacement.
        answer = await self._client.call(
            self._agent, Rewind(before, self._revert_files), answer=Any, token=f"rewind-{before}", when_busy="cancel"
        )
        await self.read()
        try:
            report = read_answer(answer, FileReport)
        except Refused as error:
            log.warning("a chat cannot edit or regenerate a message: %s", error)
        else:
            if report.files or report.conflicts or report.skipped:
                self.file_report = msgspec.to_builtins(report)
        if any(exchange.input == before for exchange in self.exchanges):
            raise refused

    async def restore_files(self, edit: str) -> FileReport:
        """Bring back the files that an edit has reverted. `edit` is the id in its report."""
        try:
            answer = await self._client.call(self._agent, RestoreFiles(edit), answer=Any, when_busy="refuse")
            report: FileReport = read_answer(answer, FileReport)
        except Refused as error:
            if error.code == "agent-busy":
                raise RequestError(409, "A reply is still running. Stop it or wait for it, and try again.") from None
            if error.code in {"not-kept", "no-undo"}:
                raise RequestError(404, "This chat keeps no files from that edit.") from None
            raise
        return report

    async def answer(self, answers: Mapping[str, object], cancelled: Collection[str] = ()) -> None:
        """Answer this conversation's open questions, or stop the reply if one is `cancelled`.

        Other ids are ignored, since a request may be repeated.
        """
        named = {*answers, *cancelled}
        if not named <= self._questions().keys():
            # After a restart, a question is an item again only once the replay has reached it.
            listed = {question.token for question in await self._client.questions(self._agent)} & named
            async with asyncio.timeout(_REPLAY_SECONDS):
                await self.read(lambda: not self.pending or listed <= {item.id for item in self._items})
        questions = self._questions()
        if not questions.keys().isdisjoint(cancelled):
            await self.stop()
            self._answered.update(questions)
        for name, question in questions.items():
            if name in answers and name not in self._answered:
                try:
                    await self._client.answer(name, answer_for(question, answers[name]))
                except Unsavable:
                    raise RequestError(422, "The answer does not have the type that the question asks for.") from None
                except Refused as error:
                    if error.code != "no-question":  # it has just been withdrawn
                        raise
                self._answered.add(name)
        await self.read()

    def _questions(self) -> dict[str, TranscriptItem]:
        return {question.id: question for exchange in self.exchanges for question in exchange.questions}

    async def stop(self) -> None:
        """Cancel the chat's unfinished messages."""
        for token in reversed(self.pending):
            if token.startswith(CHAT_PREFIX):
                await self._client.cancel(self._agent, token)

    async def watch(self, token: str) -> AsyncGenerator[Exchange, None]:
        """Yield an exchange at each change, and now and then without one, until it ends or needs an answer."""
        updates = self._client.follow(self._agent, after=self._position, timeout=None)

        async def advance() -> None:
            async for update in updates:
                self._apply(update)
                if not update.more:
                    return

        step = None
        try:
            while True:
                exchange = self._exchange(token)
                yield exchange
                calls_run = any(part.tool and part.result is None and not part.question for part in exchange.parts)
                if token not in self.pending or (exchange.questions and not calls_run):
                    return
                step = step or asyncio.create_task(advance())
                await asyncio.wait({step}, timeout=_SETTLE_SECONDS if exchange.questions else _KEEPALIVE_SECONDS)
                if step.done():
                    step.result()
                    step = None
                elif exchange.questions:
                    return
        finally:
            if step is not None:
                step.cancel()


def question_of(agent: str, item: TranscriptItem) -> Question:
    """Present a question item to a ``may_answer`` function. Items carry no times."""
    return Question(
        agent=agent, token=item.id, question=parsed(item.text), asked_for=0, expires_in=None, input_token=item.input
    )
