"""Evaluates the program's rules (invariants over all agents) on the epochs that the leader requests.

Each rule has its own thread, so one that hangs does not block the others.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from participant.agents.messaging.messages import MessageRegistry
from participant.rules.rule import Rule, RuleEvaluator, Verdict
from participant.runtime.base.threads import SerialThread
from protocol.control.alerts import one_line
from protocol.control.messages import AskRule, RuleAnswered
from protocol.control.rules import HELD, UNKNOWN

if TYPE_CHECKING:
    from participant.runtime.network.connection.client import Control
    from participant.runtime.shared.core import Core
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant.rules")


class RuleHost:
    """Evaluates one rule and reports its verdicts to the leader."""

    def __init__(self, core: Core, rule: Rule, registry: MessageRegistry, store: ObjectStore, control: Control) -> None:
        self._core = core
        self._rule = rule
        self._control = control
        own = MessageRegistry(registry.types())  # the other one belongs to the event loop
        own.sent = registry.sent
        self._evaluator = RuleEvaluator(rule, store, own)
        self._asked: asyncio.Queue[AskRule] = asyncio.Queue(1)
        self._logged: tuple[str, str] = HELD, ""
        core.tasks.spawn(self._serve(), name=f"rule {rule.name}")

    def ask(self, request: AskRule) -> None:
        """Queue an evaluation, replacing any that has not started."""
        if self._asked.full():
            self._asked.get_nowait()
        self._asked.put_nowait(request)

    async def _serve(self) -> None:
        rule = self._rule
        thread = SerialThread(f"rule-{self._rule.name}")
        work: asyncio.Future[Verdict] | None = None
        running_epoch = 0
        seconds = rule.timeout_ns / 1e9
        try:
            while True:
                request = await self._asked.get()
                verdict = None
                if work is None or work.done():
                    running_epoch = request.epoch
                    work = asyncio.get_running_loop().run_in_executor(
                        thread, self._evaluator.verdict, running_epoch, request.manifest
                    )
                    if (await asyncio.wait([work], timeout=seconds))[0]:
                        verdict = work.result()
                if verdict is None:
                    detail = f"it has not ended within {seconds:g} s, and is still at epoch {running_epoch}"
                    verdict = Verdict(rule.name, request.epoch, UNKNOWN, detail)
                self._report(request, verdict)
        finally:
            thread.shutdown(wait=False)

    def _report(self, request: AskRule, verdict: Verdict) -> None:
        name = verdict.rule
        detail = one_line(verdict.says)
        slow = self._evaluator.series.slow
        error = self._evaluator.error
        if verdict.state != self._logged[0]:
            level = logging.INFO if verdict else logging.WARNING
            log.log(level, "rule %s: %s in epoch %d. %s", name, verdict.state, verdict.epoch, detail, exc_info=error)
        if slow and not self._logged[1]:
            log.warning(
                "rule %s cannot update a sum incrementally, so it reads all agents in each epoch: %s", name, slow
            )
        self._logged = verdict.state, slow or self._logged[1]
        if not self._core.lifetime.closed:
            self._control.send(
                RuleAnswered(session=request.session, rule=name, epoch=request.epoch, state=verdict.state, says=detail)
            )
