"""The base of all kinds of conversations. It keeps their transcript, and closes it when a turn does not end well."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from cleancut.adapters.messages import History, Line, Say
from cleancut.adapters.transcript import Answer, Transcript, writing_into
from participant import Agent, Context, DeadLetter, Rejected, Retry, handler, value
from participant.agents.steps.errors import decode_error, encode_error
from participant.agents.steps.rules import Parking
from protocol.errors import FencedError, NoHost

Remember: TypeAlias = Callable[[list[Answer] | None], Awaitable[None]]
"""Brings the framework's memory into line with `Transcript.closed`. None: the message is to be left out."""


class _Unfinished(Struct):
    """A message whose turn has committed on its way."""

    message: str
    transcript: Transcript | None = None
    """None: it is closed."""
    rejection: bytes = b""


class Conversation(Agent, sleeps_while_waiting=True):
    """Derive a kind from this, and run the framework inside `exchange`. It takes `History`."""

    __cleancut_retry_points__ = True

    lines = value(list[Line], default=[])
    """It only grows. A kind may declare it as ``keyed(int, Line)``."""
    unfinished = value(_Unfinished | None, default=None)
    failure_of_tool = value(list[str], default=[])
    """Stored conversations may have a rejection in this form: the message's id, the tool, and the text."""

    @handler(read_only=True)
    def on_history(self, ctx: Context, history: History) -> list[Line]:
        """The conversation so far."""
        stored: Any = self.lines
        lines = stored if isinstance(stored, list) else [stored[at] for at in range(len(stored))]
        rest = self.unfinished and self.unfinished.transcript
        return [*lines, *(rest.lines() if rest else ())]

    @asynccontextmanager
    async def exchange(self, ctx: Context, said: Say | None, remember: Remember) -> AsyncIterator[Transcript]:
        """Keep the transcript of one message. If the block is stopped or raises `Rejected`, close it, and commit.

        After any other error the message is tried again. If a tool has acted, later messages wait for that, and the last
        attempt closes the transcript before the message becomes a dead letter.

        Args:
            ctx: Of the handler.
            said: The user's message, if there is one.
            remember: Called before that commit. It is also called on entry if an earlier message was left open by
                `keep`, and has become a dead letter.
        """
        message, before = ctx.message_id.hex(), self.unfinished
        vars(self).pop("failure", None)
        if self.failure_of_tool[:1] == [message]:
            raise Rejected(self.failure_of_tool[2], tool=self.failure_of_tool[1])
        if before and before.message == message and before.rejection:
            raise decode_error(before.rejection)  # a crash has come between the commit and the reply
        if before and before.message == message and before.transcript:
            written = copy.deepcopy(before.transcript)
        else:
            if before and before.transcript:
                await self._close(before.transcript, remember)
            self.unfinished, written = None, Transcript()
            if said is not None:
                written.said(said)
        try:
            with writing_into(written):
                yield written
        except asyncio.CancelledError:
            if ctx.cancelled:
                await self._close(written, remember, stopped=True)
                await ctx.commit()
            raise
        except Rejected as rejection:
            if written.led_to_something or ctx.committed:
                await self._close(written, remember)
                self.unfinished = _Unfinished(message, rejection=encode_error(rejection))
                await ctx.commit()
            raise
        except (Parking, FencedError, NoHost):
            raise
        except Exception:
            kept = self.unfinished and self.unfinished.transcript
            if written.done() != (kept.done() if kept else []):
                await self._hold_on(ctx, written, remember)
            raise
        self._add(written.lines())
        self.unfinished = None

    def keep(self, ctx: Context, written: Transcript) -> None:
        """Put the open transcript into the state. Call it before each commit inside `exchange`."""
        self._add(written.take_settled())
        self.unfinished = _Unfinished(ctx.message_id.hex(), copy.deepcopy(written))

    async def _hold_on(self, ctx: Context, written: Transcript, remember: Remember) -> None:
        """The attempt has failed after calls that only its records know of. No other message may come to the model without them."""
        policy = self.failure
        if isinstance(policy, Retry) and ctx.attempt < policy.attempts:
            vars(self)["failure"] = replace(policy, order="agent")
        elif isinstance(policy.then if isinstance(policy, Retry) else policy, DeadLetter):
            await self._close(written, remember)
            await ctx.commit()
            vars(self)["failure"] = DeadLetter()  # the commit has given the message its attempts anew

    async def _close(self, written: Transcript, remember: Remember, *, stopped: bool = False) -> None:
        stays = stopped or written.led_to_something
        answers, lines = written.closed(), written.lines(closed=True)
        await remember(answers if stays else None)
        self._add(lines if stays else [])
        self.unfinished = None

    def _add(self, new: list[Line]) -> None:
        lines: Any = self.lines
        if isinstance(lines, list):
            lines.extend(new)
        else:
            lines.update(dict(enumerate(new, len(lines))))
