"""The permit for one call of a limited step's function. Each retry needs a new one.

Rules:
    * It is held until the function has returned, even if a timeout has ended the attempt before that.
    * A nested step of the same limit shares its parent's concurrency slot. Several take turns in it, and each after the
      first counts as another request.
    * The tokens of a nested step also count in the limits of the steps around it.
    * While the function waits for an agent or a person, it gives the permit up, and gets one again before it continues.
      Otherwise the agent that it calls could wait forever for the same permit.
"""

# ruff: noqa: SLF001 - the permits of nested steps are of the same class

from __future__ import annotations

import asyncio
import contextvars
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from participant.agents.calls.errors import repairable
from participant.agents.failures.retry_after import retry_after_ns
from participant.agents.steps.limit import HELD_LIMITS
from participant.agents.steps.nested import InnerContext, enclosing_steps
from participant.agents.steps.rules import StepCall, is_async
from participant.effects.entries import plain_name
from participant.state.warn_once import warn_once
from protocol.control.permits import PermitState

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant.agents.context import Context
    from participant.agents.streaming import StepSource
    from participant.runtime.execution.permits.client import PermitClient, Request


_CONTENDED_NS: Final = 100_000_000
"""A step that waited this long asks for no spare permit, since there will be none."""


class Permit:
    """Joins the queue when it is created. Wait until it `is_ready`, call the function through `use`, and `release`."""

    def __init__(
        self,
        client: PermitClient,
        context: Context,
        call: StepCall,
        wait: Callable[[Context, Permit], Awaitable[None]],
        retry_now: Callable[[type[Exception]], None],
    ) -> None:
        assert call.demand is not None, "the step has a limit"
        limits = self._limits = call.demand.limits
        for definition in limits:
            client.define(definition)
        limit = self._limit = limits[0]
        self._names = [definition.name for definition in limits]
        self.token_limits = frozenset(definition.name for definition in limits if definition.quota.tokens)
        self._adjustments: list[tuple[int, int]] = []
        """Tokens and cached tokens. Steps in several threads append to it."""
        self._client = client
        self._wait = wait
        self._retry_now = retry_now
        """Ends the backoff of the agent's message that has failed with this type of error."""
        self._call = call
        self._loop = asyncio.get_running_loop()
        self.labels = tuple(label for definition in limits for label in (definition.per, definition.fair_by) if label)
        """The labels by which its limits tell tenants apart."""
        labels = context.labels
        enclosing = [inner.permit for inner in enclosing_steps(context) if isinstance(inner.permit, Permit)]
        self._parent = next((permit for permit in enclosing if set(permit._names) & set(self._names)), None)
        self._held = tuple(name for permit in (*enclosing, self) for name in permit._names)
        is_covered = self._parent is not None and set(self._names) <= set(self._parent._names)
        self._wanted: PermitState = PermitState(
            id=0,
            slot=0,
            limit=limit.name,
            key=labels.get(limit.per, ""),
            tenant=labels.get(limit.fair_by, ""),
            priority=context.priority,
            tokens=call.demand.tokens,
            holding=() if is_covered else tuple(name for permit in enclosing for name in permit._names),
            also=tuple((other.name, labels.get(other.per, ""), labels.get(other.fair_by, "")) for other in limits[1:]),
            task=context.origin,
        )
        tenant = "/".join(filter(None, map(labels.get, dict.fromkeys(self.labels))))
        self.queue = "+".join(self._names), tenant
        """Its limits and its tenant, as operators see them."""
        self.since = client.clock.now()
        self._request: Request | None = None
        self._waiters: list[asyncio.Future[None]] = []
        self._nested: list[Permit] = []
        """The steps that share its slot. The first one has its turn."""
        self._has_nested = False
        self._refusal = ""
        self._usage: dict[str, Any] | None = None
        """The step's reported usage. None until `use`."""
        self._settled_tokens = 0
        self._settled_cached = 0
        self._error: BaseException | None = None
        self._calling = False
        self._waits_outside = 0
        self.released = False
        if self._parent is None:
            self._ask()
        else:
            self._parent._share_with(self)

    # --- waiting ------------------------------------------------------------------------------------------------------

    @property
    def is_granted(self) -> bool:
        """Whether it counts against the limit now."""
        request = self._request  # read once, since the step's thread asks too
        return request is not None and request.state.phase != "waiting"

    @property
    def was_used(self) -> bool:
        """Whether the step's function may have been called."""
        return self._usage is not None

    def is_ready(self) -> bool:
        """Whether the step can proceed: to call its function, or to fail because it can never get a permit."""
        return bool(self._refusal) or (self.is_granted and self._client.has_lease())

    def changed(self) -> asyncio.Future[None]:
        """Return a future that resolves when `is_ready` is worth asking again."""
        future = self._loop.create_future()
        self._waiters.append(future)
        self.renew_lease()
        return future

    def renew_lease(self) -> None:
        """Ask the leader to extend the time in which the permit may start, if it is granted."""
        if self.is_granted:
            self._client.renew_lease(self)

    def wake(self) -> None:
        if self._calling and self.is_granted:
            # The function is back from a wait. It may be running already, if it has abandoned that wait.
            if self._client.has_lease():
                self._started()
            else:
                self._client.renew_lease(self)
        for future in self._waiters:
            if not future.done() and not self._loop.is_closed():
                future.set_result(None)
        self._waiters.clear()

    def recall(self) -> None:
        if self._usage is None:
            self._end_request()
            self._ask()

    def refuse(self, reason: str) -> None:
        self._refusal = f"step {plain_name(self._call.name)} cannot run: {reason}"
        self._end_request()
        self.wake()

    def _ask(self) -> None:
        self._request = self._client.request(self._wanted, self.since, self)
        if self.is_granted:
            self.wake()  # it has taken a spare permit

    def _share_with(self, nested: Permit) -> None:
        nested._wanted.slot = self._wanted.slot
        nested._wanted.prepaid = not self._has_nested
        self._has_nested = True
        self._nested.append(nested)
        if len(self._nested) == 1:
            nested._ask()

    # --- running ------------------------------------------------------------------------------------------------------

    def adjust(self, tokens: int, cached: int) -> None:
        self._adjustments.append((tokens, cached))

    def use(self, function: Callable[..., Any], source: StepSource, inner: InnerContext | None) -> Callable[..., Any]:
        """Return the function, wrapped so that its start and end are reported. It reports its tokens to `source`.

        Raises:
            Rejected: The step can never get a permit.
        """
        if self._refusal:
            raise repairable(self._refusal, limit=self._limit.name)
        assert self._request is not None, "it is ready"
        self._wanted.slot = self._request.state.slot
        if inner is not None:
            inner.permit = self
        source.permit = self
        usage = self._usage = source.usage
        self._settled_tokens = _tokens_in(usage)  # of earlier attempts
        self._settled_cached = usage.get("cached_tokens", 0)

        async def awaiting(*arguments: object, **keywords: object) -> object:
            self._calling = True
            self._started()
            HELD_LIMITS.set(self._held)
            try:
                return await function(*arguments, **keywords)
            except BaseException as error:
                self._error = error
                raise
            finally:
                self._returned()

        def in_thread(*arguments: object, **keywords: object) -> object:
            self._calling = True
            self._on_loop(self._started)
            HELD_LIMITS.set(self._held)
            try:
                return function(*arguments, **keywords)
            finally:
                self._on_loop(self._returned)

        return awaiting if is_async(function) else in_thread

    def _on_loop(self, callback: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the loop is closed, and the permit has ended with the session
            self._loop.call_soon_threadsafe(callback, context=contextvars.Context())

    def _started(self) -> None:
        if self._request is not None and self._request.state.phase == "granted":
            uncontended = self._client.clock.now() - self.since < _CONTENDED_NS
            is_outermost = self._parent is None and not self._wanted.holding
            self._client.started(self._request, wants_spare=uncontended and is_outermost and not self._wanted.also)

    def _returned(self) -> None:
        self._calling = False
        if self.released:
            self.release()

    def failed(self, error: BaseException) -> None:
        """Record the attempt's failure, which may carry a ``Retry-After``."""
        self._error = error

    def release(self) -> None:
        """Leave the queue, or free the permit as soon as its function is not running. It is safe to call this twice."""
        self.released = True
        if self._calling:
            return
        self._end_request()
        self.wake()
        siblings = [] if self._parent is None else self._parent._nested
        if self in siblings:
            had_turn = siblings[0] is self
            siblings.remove(self)
            if had_turn and siblings:
                siblings[0]._ask()

    def _end_request(self) -> None:
        request = self._request
        if request is None:
            return
        self._request = None
        if request.state.phase == "running":
            cached = (self._usage or {}).get("cached_tokens", 0) + sum(cached for _, cached in self._adjustments)
            request.state.cached = cached - self._settled_cached
            self._settled_cached = cached
            request.state.failed = isinstance(self._error, Exception)
            pause_ns = 0 if self._error is None else retry_after_ns(self._error)
            if pause_ns and isinstance(self._error, Exception):
                request.on_resume = partial(self._retry_now, type(self._error))
            self._client.end(request, self._tokens_used(), pause_ns)
        else:
            self._client.end(request)

    def _tokens_used(self) -> int | None:
        adjustment = sum(tokens for tokens, _ in self._adjustments)
        used = _tokens_in(self._usage or {}) + adjustment - self._settled_tokens
        self._settled_tokens += used
        if used or self._has_nested or self._adjustments:
            return used
        if isinstance(self._error, Exception):
            return 0
        if self._error is not None:
            return None  # it was cancelled, and the service may still be working on it
        if self.token_limits and not self._wanted.tokens and self.released:
            warn_once(
                f"step {plain_name(self._call.name)} counts as 0 tokens of limit {min(self.token_limits)}. "
                "Call report_usage() in it, or give it an estimate with tokens="
            )
        return self._wanted.tokens

    async def released_during[T](self, context: Context, work: Callable[[], Awaitable[T]]) -> T:
        """Await a call or a question without the permit, and then wait for it again."""
        self._waits_outside += 1
        self._end_request()
        self.wake()
        abandoned = False
        try:
            return await work()
        except asyncio.CancelledError, GeneratorExit:
            abandoned = True
            raise
        finally:
            self._waits_outside -= 1
            if not self._waits_outside and not self.released:
                self.since = self._client.clock.now()
                self._wanted.prepaid = False
                self._ask()
            while not abandoned and self._request is not None and not self.is_ready():
                await self._wait(context, self)
            if self._refusal and not abandoned:
                raise repairable(self._refusal, limit=self._limit.name)


def _tokens_in(usage: dict[str, Any]) -> int:
    return int(usage.get("input_tokens", 0) + usage.get("output_tokens", 0))
