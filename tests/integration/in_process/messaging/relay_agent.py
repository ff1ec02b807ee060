"""An agent that passes messages on, and shows the headers that it sees."""

from dataclasses import dataclass

from cleancut import Agent, DeadLetter, handler, value

PARENT = f"00-{'a' * 32}-{'b' * 16}-01"
GIVEN = {"tenant": "acme", "traceparent": PARENT}


@dataclass
class Note:
    name: str


@dataclass
class Blocks:
    pass


@dataclass
class Look:
    pass


class Relay(Agent, kind="relay"):
    failure = DeadLetter()
    seen = value(list[tuple[str, str, dict[str, str]]], default=[])
    broken = False

    @handler
    async def on_note(self, ctx, note: Note):
        if note.name == "fails" and Relay.broken:
            raise RuntimeError("broken")
        if note.name == "spread":
            await ctx.call("relay/b", Note("called"))
            await ctx.step(self.inside, ctx, idempotent=True, intent=None)
            await ctx.commit()
            ctx.send("relay/b", Note("sent"))
            ctx.send("relay/b", Blocks())
            ctx.after(3600, Note("timer"))
        elif note.name == "schedule":
            ctx.every(10, Note("tick"))
        elif note.name == "tick":
            ctx.send("relay/b", Note("of a tick"))
        self.seen.append((note.name, ctx.origin, dict(ctx.headers)))
        return dict(ctx.headers)

    async def inside(self, ctx):
        await ctx.call("relay/b", Note("called in a step"))

    @handler(blocking=True)
    def on_blocks(self, ctx, _: Blocks):
        self.seen.append(("blocks", ctx.origin, dict(ctx.headers)))

    @handler(read_only=True)
    def on_look(self, ctx, _: Look):
        return dict(ctx.headers)
