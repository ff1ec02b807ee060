"""Three agents chat through a topic. Run it, kill it, and run it again: ``python examples/group_chat.py``."""

import asyncio
from dataclasses import dataclass, replace

from cleancut import Agent, Context, Participant, handler, value

CHAT = "topic/chat"


@dataclass(kw_only=True)
class Post:
    publisher: str = ""  # the topic fills it in


@dataclass
class Subscribe:
    agent: str


@dataclass
class Unsubscribe:
    agent: str


class Topic(Agent, kind="topic"):
    subscribers = value(list[str], default=[])

    @handler
    def on_subscribe(self, ctx: Context, request: Subscribe) -> None:
        if request.agent not in self.subscribers:
            self.subscribers.append(request.agent)

    @handler
    def on_unsubscribe(self, ctx: Context, request: Unsubscribe) -> None:
        self.subscribers = [agent for agent in self.subscribers if agent != request.agent]

    @handler
    def on_post(self, ctx: Context, post: Post) -> None:
        stamped = replace(post, publisher=str(ctx.source))
        for subscriber in self.subscribers:
            ctx.send(subscriber, stamped)


@dataclass
class Question(Post):
    number: int


@dataclass
class Answer(Post):
    number: int
    square: int


@dataclass
class GetTranscript:
    pass


class Member(Agent, kind="member"):
    transcript = value(list[str], default=[])

    @handler
    def on_post(self, ctx: Context, post: Post) -> None:
        self.note(post)

    def note(self, post: Post) -> None:
        match post:
            case Question():
                text = f"What is {post.number} squared?"
            case Answer():
                text = f"{post.number} squared is {post.square}."
            case _:
                text = type(post).__name__
        self.transcript.append(f"{post.publisher}: {text}")

    @handler(read_only=True)
    def on_get_transcript(self, ctx: Context, request: GetTranscript) -> list[str]:
        return list(self.transcript)


@dataclass
class Begin:
    members: list[str]
    questions: int


@dataclass
class Ask:
    number: int
    last: int


class Moderator(Member, kind="moderator"):
    @handler
    def on_begin(self, ctx: Context, begin: Begin) -> None:
        # One sender's messages keep their order, so nobody misses the first question.
        for member in begin.members:
            ctx.send(CHAT, Subscribe(member))
        ctx.send(self.id, Ask(1, last=begin.questions))

    @handler
    def on_ask(self, ctx: Context, ask: Ask) -> None:
        ctx.send(CHAT, Question(ask.number))
        if ask.number < ask.last:
            ctx.after(0.2, Ask(ask.number + 1, ask.last))


@dataclass
class Ready:
    pass


class Expert(Member, kind="expert"):
    is_ready = value(bool, default=False)
    stash = value(list[Question], default=[])

    @handler
    def on_question(self, ctx: Context, question: Question) -> None:
        self.note(question)
        if self.is_ready:
            self.answer(ctx, question)
            return
        if not self.stash:
            ctx.after(0.3, Ready())  # stands for a slow preparation
        self.stash.append(question)

    @handler
    def on_ready(self, ctx: Context, ready: Ready) -> None:
        self.is_ready = True
        for question in self.stash:
            self.answer(ctx, question)
        self.stash = []

    def answer(self, ctx: Context, question: Question) -> None:
        ctx.send(CHAT, Answer(question.number, question.number**2))


MEMBERS = ["moderator/ann", "expert/bob", "member/cy"]


async def main() -> None:
    async with Participant(hosts=[Topic, Moderator, Expert, Member], folder="./group-chat") as participant:
        team = participant.client
        task = "chat-1"  # after a restart, the same token keeps the chat from beginning again
        await team.ingest("moderator/ann", Begin(MEMBERS, questions=3), token=task)
        status = await team.task(task).wait(timeout=60)
        print(*await team.call("member/cy", GetTranscript()), sep="\n")
        print("the chat is", status.state)


if __name__ == "__main__":
    asyncio.run(main())
