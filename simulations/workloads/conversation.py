"""Workload `conversation`: agents talk to each other, using a model, tools and sometimes a human's approval.

If two participants have channels in both directions, their talkers alternate: whoever holds the *floor* speaks next.
With a channel in one direction only, one lectures and the other listens. A participant without channels has two local
talkers. A talk belongs to one pair of process instances: a restarted talker introduces itself and starts a
new one. An alternating talk is named like ``p1.1-p2.3``, and a lecture like ``p1.1>p2``, with the instance number after
the dot. The serialized field `life` holds that number; renaming it would change the saved runs.

Model and tool calls (`simulations.workloads.external.tools`) make turns long, so cuts occur in the middle of turns. An
approval arrives as external input seconds after it is needed, and the talker keeps the floor until then.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, ClassVar, Final

import msgspec
from blake3 import blake3

from participant import Agent, Context, handler, keyed, value
from simulations.oracles.cuts.transcripts import Side, Utterance, check_conversation
from simulations.oracles.delivery.effects import check_effects
from simulations.workloads.awaited import AwaitedWorkload
from simulations.workloads.external.tools import Effects, Tools
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from protocol.envelope import Envelope
    from protocol.offline.reader import EpochReader
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Options
    from simulations.workloads.base import Switch

LAST: Final = 12
"""Number of texts of a talk that a side keeps."""
TOOLS_MAX: Final = 3
"""Maximum number of tool calls per turn."""
RECEIPTS: Final = 8
"""Number of receipts of tool calls that an agent keeps."""
APPROVAL: Final = 6
"""One in this many answers needs approval."""
POLL_NS: Final = 400 * MS
"""Polling interval of the human approver."""


class Talk(msgspec.Struct, frozen=True):
    """One side's transcript, and whose turn it is."""

    partner: str
    count: int = 0
    """Utterances that this side knows."""
    last: tuple[str, ...] = ()
    floor: bool = False
    asks: bool = False
    """Its next utterance waits for a human's approval."""

    def with_text(self, number: int, text: str, *, floor: bool) -> Talk:
        """The transcript with one more utterance."""
        return Talk(self.partner, number + 1, (*self.last, text)[-LAST:], floor)


class Hello(msgspec.Struct, frozen=True):
    """A talker introduces itself."""

    life: int
    back: bool
    """Whether this is the reply to an introduction."""


class Said(msgspec.Struct, frozen=True):
    """An utterance."""

    talk: str
    number: int
    text: str
    turns: bool
    """Whether the floor goes with the utterance."""


class Approved(msgspec.Struct, frozen=True):
    """A human's approval of the next utterance of a talk."""

    talk: str
    number: int


class Lecture(msgspec.Struct, frozen=True):
    """A lecturer's own timer."""


class Talker(Agent, kind="talker"):
    """An agent that conducts all of its participant's talks."""

    life = value(int, default=0)
    talks = keyed(str, Talk)
    begun = value(int, default=0)
    """Number of floors that it has created."""
    strays = value(int, default=0)
    """Number of floors of talks that have ended."""
    wrong = value(int, default=0)
    calls = value(int, default=0)
    """Number of tool calls."""
    receipts = keyed(str, int)
    """Token -> result, for the last tool calls."""
    approvals = value(int, default=0)

    def __init__(
        self,
        name: str,
        *,
        instance: int,
        partners: tuple[str, ...],
        audience: tuple[str, ...],
        think_ns: int,
        tick_ns: int,
        switch: Switch,
    ) -> None:
        super().__init__(name)
        self._instance = instance
        self._partners = partners
        self._audience = audience
        self._think_ns = think_ns
        self._tick = tick_ns / SECOND
        self._switch = switch
        self.tools: Tools | None = None
        """The tools. They are connected when the process starts."""

    async def on_start(self, ctx: Context) -> None:
        """Introduce this talker to its partners."""
        self.life = self._instance
        for partner in self._partners:
            ctx.send(f"talker/{partner}", Hello(self._instance, back=False))
        if self._audience:
            ctx.after(self._tick, Lecture())

    @handler
    async def on_hello(self, ctx: Context, hello: Hello) -> None:
        """Answer an introduction. The talker whose name is first begins the talk."""
        partner = ctx.source.partition("/")[2]
        name = self._name_of(partner, hello.life)
        if name in self.talks or not self._meets(partner, hello.life):
            return
        if ctx.self_id < ctx.source:
            self.begun += 1
            await self._answer(ctx, name, Talk(partner, floor=True))
        else:
            self.talks[name] = Talk(partner)
            if not hello.back:
                ctx.send(ctx.source, Hello(self._instance, back=True))

    def _meets(self, partner: str, instance: int) -> bool:
        """End any talk with an earlier instance of the partner. Return False if a later instance is already known."""
        for old, talk in list(self.talks.items()):
            if talk.partner == partner and ">" not in old:
                if _instance_in(old, partner) > instance:
                    return False
                self.strays += talk.floor
                del self.talks[old]
        return True

    @handler
    async def on_said(self, ctx: Context, said: Said) -> None:
        """Record an utterance, and answer it unless it is part of a lecture."""
        talk = self.talks.get(said.talk)
        if not said.turns:
            talk = talk or Talk("")
            self.wrong += bool(talk.count) and said.number != talk.count
            for old in [old for old in self.talks if old != said.talk and _speaker(old) == _speaker(said.talk)]:
                del self.talks[old]
            self.talks[said.talk] = talk.with_text(said.number, said.text, floor=False)
            return
        if talk is None:
            partner = ctx.source.partition("/")[2]
            instance = _instance_in(said.talk, partner)
            if said.talk != self._name_of(partner, instance) or not self._meets(partner, instance):
                self.strays += 1  # it was for an earlier instance of this talker
                return
            talk = Talk(partner)
        self.wrong += said.number != talk.count
        await self._answer(ctx, said.talk, talk.with_text(said.number, said.text, floor=True))

    @handler
    async def on_approved(self, ctx: Context, approved: Approved) -> None:
        """Continue after an approval. A second approval changes nothing."""
        talk = self.talks.get(approved.talk)
        if talk is not None and talk.asks and talk.count == approved.number:
            self.approvals += 1
            await self._answer(ctx, approved.talk, talk, approved=True)

    @handler
    async def on_lecture(self, ctx: Context, due: Lecture) -> None:
        """Say the next sentence to all listeners."""
        if not self._switch.on:
            return
        text = await self._think(ctx, "")
        for listener in self._audience:
            name = f"{ctx.self_id[7:]}.{self._instance}>{listener}"
            talk = self.talks.get(name) or Talk(listener)
            ctx.send(f"talker/{listener}", Said(name, talk.count, text, turns=False))
            self.talks[name] = talk.with_text(talk.count, text, floor=False)
        ctx.after(self._tick, Lecture())

    async def _answer(self, ctx: Context, name: str, talk: Talk, *, approved: bool = False) -> None:
        """Think, use tools, and speak; or keep the floor until a human approves."""
        self.talks[name] = talk
        if not self._switch.on:
            return
        text = await self._think(ctx, talk.last[-1] if talk.last else "")
        draw = ctx.message_id[0]
        if not approved and draw % APPROVAL == 0:
            self.talks[name] = Talk(talk.partner, talk.count, talk.last, floor=True, asks=True)
            return
        calls = draw % (TOOLS_MAX + 1)
        if calls:
            await self._use_tools(ctx, calls, text, together=ctx.message_id[1] % 2 == 0)
        ctx.send(f"talker/{talk.partner}", Said(name, talk.count, text, turns=True))
        self.talks[name] = talk.with_text(talk.count, text, floor=False)

    async def _think(self, ctx: Context, heard: str) -> str:
        """Call the model. Some calls time out and are repeated."""
        took = int.from_bytes(ctx.message_id[2:6], "big") % self._think_ns / SECOND
        try:
            async with asyncio.timeout(self._think_ns * 7 / 8 / SECOND):
                await asyncio.sleep(took)
        except TimeoutError:
            await asyncio.sleep(took / 8)
        return blake3(ctx.message_id + heard.encode()).hexdigest(length=6)

    async def _use_tools(self, ctx: Context, calls: int, text: str, *, together: bool) -> None:
        assert self.tools is not None, "a process is connected before its turns begin"
        requests = (self.tools.call(ctx.self_id, ctx.message_id, number, f"{text} {number}") for number in range(calls))
        results = await asyncio.gather(*requests) if together else [await request for request in requests]
        self.calls += calls
        for token, result in results:
            self.receipts[token] = result
        for token in list(self.receipts)[: len(self.receipts) - RECEIPTS]:
            del self.receipts[token]

    def _name_of(self, partner: str, instance: int) -> str:
        me = self.id.partition("/")[2]
        return "-".join(sorted((f"{me}.{self._instance}", f"{partner}.{instance}")))


def _instance_in(name: str, who: str) -> int:
    """Extract one talker's instance number from the name of an alternating talk."""
    return next(int(side[len(who) + 1 :]) for side in _sides(name) if side.startswith(f"{who}."))


def _sides(name: str) -> list[str]:
    return name.split("-")


def _speaker(name: str) -> str:
    """Extract the lecturer from a talk's name, or return "" for an alternating talk."""
    return name.rpartition(".")[0] if ">" in name else ""


class Conversation(AwaitedWorkload):
    """The workload: a talker on each participant, two on one without channels."""

    messages: ClassVar[tuple[type, ...]] = (Hello, Said, Approved, Lecture)
    item_bytes: ClassVar[int] = 200

    @classmethod
    def messages_per_tick(cls, options: Options, targets: Mapping[str, tuple[str, ...]]) -> float:
        """A lecturer sends one sentence per tick; an alternating talk has one utterance in flight."""
        return 1

    def __init__(self, options: Options, targets: dict[str, tuple[str, ...]]) -> None:
        super().__init__(options, targets)
        random = stream(options.seed, "conversation")
        self.effects = Effects()
        self._think_ns = log_uniform(random, 20 * MS, SECOND)
        self._latency_ns = log_uniform(random, 10 * MS, 800 * MS)
        self._patience_ns = log_uniform(random, SECOND, 8 * SECOND)
        self._human = stream(options.seed, "human")
        self._starts: dict[str, int] = {}

    def agents(self, participant: str) -> list[Agent]:
        """A talker that knows its partners and its audience."""
        self._starts[participant] = self._starts.get(participant, 0) + 1
        known = self.targets[participant]
        partners = tuple(other for other in known if participant in self.targets[other])
        audience = tuple(other for other in known if other not in partners)
        names = [participant]
        if not known and not any(participant in others for others in self.targets.values()):
            names.append(f"{participant}x")
        return [
            Talker(
                name,
                instance=self._starts[participant],
                partners=partners or tuple(other for other in names if other != name),
                audience=audience if name == participant else (),
                think_ns=self._think_ns,
                tick_ns=self.options.tick_ns,
                switch=self.switch,
            )
            for name in names
        ]

    def begin(self, process: ParticipantProcess) -> None:
        """Give the new member's agents their tools, and a human who approves utterances."""
        tools = Tools(self.effects, process, there_ns=self._latency_ns)
        for agent in process.agents:
            assert isinstance(agent, Talker)
            agent.tools = tools
        process.later(self._human.below(POLL_NS), self._poll, process, {})

    def _poll(self, process: ParticipantProcess, seen: dict[tuple[str, str, int], int]) -> None:
        """Approve waiting utterances after a while, now and then twice."""
        if not self.switch.on:
            return
        for host in process.hosts:
            agent = host.agent
            assert isinstance(agent, Talker)
            if host.turn is not None:
                continue  # the human sees only committed turns
            for name, talk in agent.talks.items():
                if not talk.asks:
                    continue
                key = (host.id, name, talk.count)
                asked_at = seen.setdefault(key, process.now)
                if (
                    process.now - asked_at >= self._patience_ns
                    and process.ingest(host.id, Approved(name, talk.count)) is None
                ):
                    # Usually mark it as approved. Otherwise the next poll may send a duplicate approval.
                    seen[key] = 1 << 62 if self._human.chance(7, 8) else asked_at
                    process.cluster.probes.hit("input.approved")
        process.later(POLL_NS, self._poll, process, seen)

    # --- checks -------------------------------------------------------------------------------------------------------

    def check_epoch(self, cluster: SimulatedCluster, reader: EpochReader) -> None:
        """Check that an epoch's transcripts are consistent, and that its receipts match the tools' effects.

        Raises:
            Violation: I5, I29.
        """
        epoch = int(reader.manifest.epoch)
        states = {agent: reader.state(agent).fields for agent in reader.agents()}
        for agent, fields in states.items():
            check_effects(cluster, self.effects, reader, agent, fields)
        in_flight = _utterances(reader)
        for name in sorted({name for fields in states.values() for name in fields.get("talks", {})}):
            turns = ">" not in name
            sides = []
            for who, instance in _ends(name):
                state = states.get(f"talker/{who}")
                if state is None or (instance and state.get("life") != instance):
                    break  # the talk has ended, because this side's instance is not in the cut
                talk = state.get("talks", {}).get(name)
                sides.append(
                    Side(f"talker/{who}", 0, ())
                    if talk is None
                    else Side(f"talker/{who}", talk["count"], talk["last"], bool(talk["floor"]))
                )
            if len(sides) == 2:
                pending = [utterance for talk_name, utterance in in_flight if talk_name == name]
                if turns and not (sides[0].known or sides[0].floor or sides[1].known or pending):
                    continue  # the talk has not begun yet
                check_conversation(epoch, name, sides[0], sides[1], pending, turns=turns)

    def share(self, participant: str) -> int:
        """A fresh instance adds nothing: a new floor counts as a debt of the agent that created it."""
        return 0

    def held(self, fields: dict[str, Any]) -> int:
        """Floors that the agent has, minus those that it has created."""
        floors = sum(bool(talk["floor"]) for talk in fields.get("talks", {}).values())
        wrong = int(fields.get("wrong", 0)) << 40
        return floors + int(fields.get("strays", 0)) - int(fields.get("begun", 0)) + wrong

    def carried(self, envelope: Envelope) -> int:
        """An utterance carries the floor."""
        return int(envelope.type == "Said" and msgspec.msgpack.decode(envelope.body, type=Said).turns)


def _ends(name: str) -> list[tuple[str, int]]:
    """Both sides of a talk and their instance numbers; 0 means any instance."""
    if ">" in name:
        speaker, _, listener = name.partition(">")
        who, _, instance = speaker.rpartition(".")
        return [(who, int(instance)), (listener, 0)]
    sides = [side.rpartition(".") for side in _sides(name)]
    return [(who, int(instance)) for who, _, instance in sides]


def _utterances(reader: EpochReader) -> list[tuple[str, Utterance]]:
    """(talk, utterance) for all utterances in flight, in the order of their arrival."""
    utterances: list[tuple[str, Utterance]] = []

    def take(envelopes: Iterable[Envelope]) -> None:
        for envelope in envelopes:
            if envelope.type == "Said":
                said = msgspec.msgpack.decode(envelope.body, type=Said)
                utterances.append((said.talk, Utterance(envelope.target, said.number, said.text)))

    for agent in reader.agents():
        take(reader.mailbox(agent))
    for channel in reader.manifest.channels:
        take(reader.channel(channel.source, channel.target))
    for member in reader.manifest.members:
        take(reader.unrouted(member.participant))
    return utterances
