"""Connects a participant's machine with the coordinators: orders and reports, outside input, operators' requests."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import msgspec

from participant.events import EpochPartFailed, Lost
from participant.machine.events import ControlArrived
from protocol.control.messages import (
    Consult,
    EpochCommitted,
    EpochFailed,
    Ingest,
    Inspect,
    Left,
    LocalReport,
    Register,
    Registered,
    StartEpoch,
)
from protocol.control.operator_requests import (
    AnswerQuestion,
    DecideLetters,
    ForgetAgent,
    ReadReply,
    ResumeAgent,
    SettleEffect,
)
from protocol.errors import RecoveryError, Refused
from protocol.limits import WAITING_LISTED_MAX
from protocol.system.failpoints import fp
from protocol.version import __version__

if TYPE_CHECKING:
    from participant.machine.events import SendControl
    from participant.runtime.control.connection import Control
    from participant.runtime.driver import Driver
    from protocol.control.messages import FromCoordinator, Heartbeat
    from protocol.errors import SnapshotError

log = logging.getLogger("cleancut.participant")


class CoordinatorLink:
    """The `ControlListener` of one participant.

    Args:
        driver: The participant's driver.
        control: The control connection.
        boot_id: Hex digits that name this process.
    """

    def __init__(self, driver: Driver, control: Control, *, boot_id: str) -> None:
        self._driver = driver
        self._control = control
        self._boot_id = boot_id

    # --- to them ------------------------------------------------------------------------------------------------------

    def send(self, effect: SendControl) -> None:
        """Send a message, as the machine orders."""
        message = effect.message
        if isinstance(message, LocalReport):
            fp("report.before_send")
            message = msgspec.structs.replace(message, base=self._driver.retention.base)
        self._control.send(message)
        if isinstance(message, EpochFailed):
            self._driver.events.tell(EpochPartFailed(epoch=message.epoch, phase=message.phase, cause=message.cause))

    def register_message(self) -> Register:
        """The message with which this participant registers.

        Raises:
            RecoveryError: It must not register. There is a log, and registering without it would give the log up.
        """
        driver = self._driver
        config, machine, program = driver.config, driver.machine, driver.program
        if driver.turn_log is not None and not machine.session and driver.turn_log.overtaken:
            error = RecoveryError(f"{driver.id}: another process has begun a log of turns here meanwhile; start again")
            driver.end(error)
            raise error
        return Register(
            cluster=config.cluster,
            participant=driver.id,
            boot_id=self._boot_id,
            build=__version__,
            address=driver.wire.address,
            agents=program.declared,
            agent_versions={agent.id.partition("/")[0]: agent.state_version for agent in program.agents},
            targets=None if config.targets is None else tuple(config.targets),
            session=machine.session,
            incarnation=machine.entered,
            kinds=tuple(sorted(program.factories)),
            hosts=program.hosted,
            dry_run=driver.dry_run,
            durability=config.durability,
            resumes=machine.resumption if not machine.session else None,
        )

    def heartbeat_message(self) -> Heartbeat | None:
        """The message that renews the lease; None: there is no lease."""
        driver = self._driver
        if driver.closed:
            return None
        for progress in driver.machine.still_recording():
            self._control.send(progress)
        driver.scrubber.look()
        beat = driver.machine.heartbeat()
        listed, count, questions = driver.operator_answers.waiting(driver.scheduler.troubled(), WAITING_LISTED_MAX)
        if beat is None:
            return None
        alerts = driver.alerts.collect()
        if driver.checkpoints is not None:
            beat = msgspec.structs.replace(beat, restart=driver.checkpoints.restart())
        return msgspec.structs.replace(
            beat, waiting=listed, waiting_count=count, questions=questions, alerts=alerts, base=driver.retention.base
        )

    def say_who_waits(self) -> None:
        """Report at once which agents wait for people. The next heartbeat may come much later."""
        beat = self.heartbeat_message()
        if beat is not None:
            self._control.send(beat)

    # --- from them ----------------------------------------------------------------------------------------------------

    def control_received(self, message: FromCoordinator) -> None:
        """Handle a message: an answer or order, outside input, or a request of an operator."""
        driver = self._driver
        if isinstance(message, Ingest | Inspect | Consult):
            if message.session == driver.machine.session and not driver.closed:
                self._serve(message)
            return
        if isinstance(message, EpochCommitted) and message.session == driver.machine.session:
            input_log = driver.input.log
            if input_log is not None:
                input_log.keeps(message.kept, message.horizon)
        driver.feed(ControlArrived(message=message))
        if isinstance(message, EpochCommitted) and not driver.closed:
            driver.retention.told(message)
        if (
            isinstance(message, Registered | StartEpoch)
            and (message.term, message.session) == (driver.machine.term, driver.machine.session)
            and not driver.closed
        ):
            driver.activity.watch(message.triggers)

    def _serve(self, asked: Ingest | Inspect | Consult) -> None:
        spawn = self._driver.tasks.spawn
        if isinstance(asked, Ingest):
            spawn(self._take_input(asked), name="input of the coordinators' API")
        elif isinstance(asked, Inspect):
            spawn(self._inspect(asked), name="inspection")
        else:
            spawn(self._consult(asked), name="an operator's look or word")

    async def _take_input(self, asked: Ingest) -> None:
        answer = await self._driver.input.take_asked(asked)
        if answer is not None:
            self._control.send(answer)

    async def _inspect(self, asked: Inspect) -> None:
        driver = self._driver
        answer = await driver.membership.inspect(asked)
        missing = "" if driver.input.log is None else await driver.input.log.missing(asked.epoch)
        if missing:
            answer = msgspec.structs.replace(answer, notes=(*answer.notes, missing))
        self._control.send(answer)

    async def _consult(self, asked: Consult) -> None:
        if isinstance(asked.what, ReadReply):
            self._control.send(await self._driver.replies.read(asked, asked.what))
            return
        answer = await self._driver.operator_answers.answer(asked)
        if isinstance(asked.what, SettleEffect | AnswerQuestion | DecideLetters | ResumeAgent | ForgetAgent):
            self.say_who_waits()
        self._control.send(answer)

    def control_disconnected(self, reason: str) -> None:
        """The connection is lost. It comes back by itself."""
        log.info("connection to the coordinators lost: %s", reason)
        self._driver.events.tell(Lost(reason=reason))

    def control_ended(self, error: SnapshotError) -> None:
        """The connection has ended for good."""
        driver = self._driver
        if isinstance(error, Refused) and error.code == "left":
            driver.feed(ControlArrived(message=Left(term=driver.machine.term, session=driver.machine.session)))
        elif not driver.departure.over:
            driver.end(error)
