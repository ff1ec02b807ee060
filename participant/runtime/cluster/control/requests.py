"""Serves coordinator requests: input (`Ingest`), restore previews (`Inspect`), and queries and commands (`Consult`)."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, cast

import msgspec

from protocol.control.messages import Consult, Consulted, Ingest, Ingested, Inspect, Inspected
from protocol.control.operator_requests import (
    AnswerQuestion,
    DecideLetters,
    DecideTurns,
    ForgetAgent,
    ForgetMatching,
    ReadReply,
    ReadStreams,
    ResumeAgent,
    SettleEffect,
)
from protocol.errors import SnapshotError
from protocol.restore.plan import LaterInputs
from protocol.values.exact_integers import exact_integers

if TYPE_CHECKING:
    from participant.runtime.api.ingress.input_gate import InputGate
    from participant.runtime.api.ingress.replies import Replies
    from participant.runtime.api.ingress.streams import Streams
    from participant.runtime.cluster.control.heartbeats import Heartbeats
    from participant.runtime.cluster.operators.answers import OperatorAnswers
    from participant.runtime.cluster.operators.inspection import Inspection
    from participant.runtime.network.connection.client import Control
    from participant.runtime.persistence.disk.folder import LocalFolder
    from participant.runtime.persistence.postgres.folder import DatabaseFolder
    from participant.runtime.shared.core import Core


class Requests:
    def __init__(
        self,
        core: Core,
        *,
        control: Control,
        gate: InputGate,
        inspection: Inspection,
        replies: Replies,
        streams: Streams,
        operator_answers: OperatorAnswers,
        heartbeats: Heartbeats,
        shared_log: LocalFolder | None,
    ) -> None:
        self._core = core
        self._control = control
        self._gate = gate
        self._inspection = inspection
        self._replies = replies
        self._streams = streams
        self._operator_answers = operator_answers
        self._heartbeats = heartbeats
        self._shared_log = cast("DatabaseFolder | None", shared_log)
        self._connection = 0
        """Counts the connections that were lost."""

    def serve(self, request: Ingest | Inspect | Consult) -> None:
        """Answer in a task, since each answer may wait for a disk or the store."""
        spawn = self._core.tasks.spawn
        connection = self._connection
        if isinstance(request, Ingest):
            spawn(self._take_input(request, connection), name="input of the coordinators' API")
        elif isinstance(request, Inspect):
            spawn(self._inspect(request, connection), name="inspection")
        else:
            spawn(self._consult(request, connection), name="operator request")

    def disconnected(self) -> None:
        """The connection is lost. Its requests are still carried out, and get no answer."""
        self._connection += 1

    def _send(self, answer: Ingested | Inspected | Consulted, connection: int) -> None:
        # Request numbers are per coordinator, so a new one could mistake this for the response to its own request.
        if connection == self._connection:
            self._control.send(answer)

    async def _take_input(self, request: Ingest, connection: int) -> None:
        answer = await self._gate.take_request(request)
        if answer is not None:
            self._send(answer, connection)

    async def _inspect(self, request: Inspect, connection: int) -> None:
        if request.left_out is not None:
            try:
                inputs = await self._later_inputs(request)
            except SnapshotError as error:
                inputs = str(error)
            answer = Inspected(session=request.session, request=request.request, inputs=inputs)
            self._send(answer, connection)
            return
        answer = Inspected(session=request.session, request=request.request)
        if not request.input_only:
            answer = await self._inspection.inspect(request)
        self._send(await self._check_input(request.epoch, answer), connection)

    async def _later_inputs(self, request: Inspect) -> LaterInputs | str:
        from participant.logs.later_input import later_inputs

        rules = request.left_out or ()
        if not request.log_of:
            log = self._gate.log
            return LaterInputs() if log is None else await log.later(request.epoch, rules)
        from participant.runtime.persistence.postgres.erasure import DepartedLog, cluster_logs

        if self._shared_log is not None:
            database = self._shared_log.database
            if name := (await asyncio.to_thread(cluster_logs, database)).get(request.log_of):
                records = DepartedLog(database, name).inputs
                return await asyncio.to_thread(later_inputs, records, request.epoch, rules, request.log_of)
        return f"it is not running, and its log is not in the database of {self._core.id}"

    async def _check_input(self, epoch: int, answer: Inspected) -> Inspected:
        """Add to the answer whether the log has the input that a restore would replay."""
        log = self._gate.log
        if log is None:
            return answer
        try:
            position = await self._inspection.input_position(epoch, self._core.id)
        except SnapshotError as error:
            return msgspec.structs.replace(answer, notes=(*answer.notes, f"its input log was not checked: {error}"))
        if not log.lacks_input(epoch, position):
            return answer
        if not log.allow_lost:
            return msgspec.structs.replace(answer, lacks_input=True)
        note = f"some of the input that was acknowledged after epoch {epoch} is not in the log: it would be lost"
        return msgspec.structs.replace(answer, notes=(*answer.notes, note))

    async def _consult(self, request: Consult, connection: int) -> None:
        with exact_integers(wanted=bool(request.exact_integers)):
            if isinstance(request.what, ReadReply):
                answer = await self._replies.read(request, request.what)
            elif isinstance(request.what, ReadStreams):
                answer = await self._streams.serve(request, request.what)
            else:
                answer = await self._operator_answers.answer(request)
        decisions = SettleEffect, AnswerQuestion, DecideLetters, DecideTurns, ResumeAgent, ForgetAgent, ForgetMatching
        if isinstance(request.what, decisions):
            self._heartbeats.report_waiting()
        self._send(answer, connection)
