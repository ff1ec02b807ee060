"""The transcript that all adapters share, its closing, and the messages of a conversation."""

import asyncio

import msgspec
import pytest

from cleancut import (
    Attachment,
    CallCancelled,
    CallFailed,
    Context,
    History,
    Line,
    Rejected,
    Restarted,
    Say,
    Words,
    handler,
    keyed,
    value,
)
from cleancut.adapters import NOT_MADE, UNKNOWN, Conversation, Transcript, calling, current_transcript, showing
from cleancut.adapters.following import items_of
from cleancut.adapters.tools import is_tool_failure, tool_step
from cleancut.chat.exchanges import exchanges_of
from cleancut.testing import Cluster
from tests.support.waiting import until

PNG = "data:image/png;base64,iVBORw0KGgo="
HEARD = []
"""What the listener has got. Words can be taken back only after they were heard."""


async def speak(text, then=""):
    with showing("clerk") as show:
        show(text)
        if then == "break":
            await until(lambda: text in HEARD)
            raise ConnectionError
        if then == "hang":
            await asyncio.Event().wait()


class Desk(Conversation, kind="desk"):
    """Does what the words of the message say."""

    memory = value(list[str], default=[])

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        async def remember(answers):
            for answer in answers or ():
                self.memory += [answer.text, *(call.result for call in answer.calls)]

        async with self.exchange(ctx, say, remember) as written:
            words = say.text.split()
            for word in words[words.index("commit") + 1 :] if ctx.committed else words:
                if word == "pay":
                    written.answered("", [("1", "pay", "{}"), ("2", "mail", "{}")])
                    with calling("1", "pay", "{}") as call:
                        call.result = "paid"
                elif word == "commit":
                    self.keep(ctx, written)
                    await ctx.commit()
                elif word == "reject":
                    raise Rejected("no", status=400)
                elif word == "fail":
                    raise KeyError(word)
                elif word in {"break", "hang", "speak"}:
                    try:
                        await ctx.step(speak, f"I {word}", word, repeatable=True)
                    except ConnectionError:
                        continue
                    written.answered(f"I {word}")


class Keyed(Desk, kind="keyed"):
    lines = keyed(int, Line)


async def history(cluster, agent="desk/ann"):
    return [line.text for line in await cluster.call(agent, History())]


@pytest.mark.parametrize("agent", ["desk/ann", "keyed/ann"])
async def test_a_rejected_message_stays_in_the_transcript_only_if_it_had_side_effects(agent):
    async with Cluster(hosts=[Desk, Keyed]) as cluster:
        for text in ("reject", "commit reject", "pay reject"):
            with pytest.raises(Rejected) as error:
                await cluster.call(agent, text)
            assert error.value.status == 400
        await cluster.call(agent, "speak")
        assert await history(cluster, agent) == ["pay reject", "{}", "{}", "paid", NOT_MADE, "speak", "I speak"]
        assert cluster[agent].memory == ["", "paid", NOT_MADE]


async def test_a_stop_keeps_streamed_text_but_not_retracted_text():
    async with Cluster(hosts=[Desk]) as cluster:
        items = []

        async def listen():
            async for item in cluster.stream("desk/ann", "break hang"):
                items.append(item)
                HEARD.append(item)

        listener = asyncio.create_task(listen())
        await until(lambda: "I hang" in items)
        await cluster.cancel("desk/ann")
        with pytest.raises(CallCancelled):
            await listener
        assert [type(item) for item in items] == [Words, Restarted, Words]
        assert items[-1].speaker == "clerk"
        assert await history(cluster) == ["break hang", "I hang"]
        assert [(type(item), item) async for item in cluster.stream("desk/ann", "speak", item=str)] == [
            (str, "I speak")
        ]


async def test_the_next_message_closes_what_a_dead_letter_has_left_open():
    async with Cluster(hosts=[Desk]) as cluster:
        await cluster.send("desk/ann", "speak pay commit fail")
        await cluster.idle()
        assert await history(cluster) == ["speak pay commit fail", "I speak", "{}", "{}", "paid"]
        await cluster.advance("1h")
        await cluster.call("desk/ann", "hello")
        assert (await history(cluster))[4:] == ["paid", NOT_MADE, "hello"]
        assert cluster["desk/ann"].memory == ["", "paid", NOT_MADE]


async def test_a_failed_turns_payment_enters_the_transcript_before_the_next_message():
    async with Cluster(hosts=[Desk]) as cluster:
        failing = asyncio.create_task(cluster.call("desk/ann", "pay fail", timeout=None))
        await cluster.advance("1s")
        await cluster.send("desk/ann", "hello")
        await cluster.advance("11m")
        with pytest.raises(CallFailed):
            await failing
        assert await history(cluster) == ["pay fail", "{}", "{}", "paid", NOT_MADE, "hello"]
        assert cluster["desk/ann"].memory == ["", "paid", NOT_MADE]


def test_call_with_unknown_outcome_lists_its_inner_steps():
    with calling("1", "delegate", "{}") as outer:
        current_transcript().answered("", [("1", "pay", '{"sum":5}'), ("2", "mail", "{}")])
        with calling("1", "pay", "") as inner:
            inner.result = "paid"
    outer.begun = False
    assert outer.outcome() == f'{UNKNOWN}\nInside it, these calls were made:\npay({{"sum":5}}): paid'


class Parrot(Conversation, kind="parrot"):
    """Its first tool returns the message. The turn then ends during the second tool, and before the third."""

    lacks_result = value(list[bool], default=[])

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        async def remember(answers):
            self.lacks_result = [call.is_unfinished for call in answers[0].calls]

        async def echo():
            return say.text

        async with self.exchange(ctx, say, remember) as written:
            written.answered("", [("1", "echo", "{}"), ("2", "pay", "{}"), ("3", "mail", "{}")])
            with calling("1", "echo", "{}") as call:
                call.result = await tool_step("echo", "1", "{}", echo)
            with calling("2", "pay", "{}"):
                raise Rejected("no")


def results_on_page(lines, details):
    (exchange,) = exchanges_of(items_of(lines, details, detailed=True), lambda _: True, lambda _: True)
    return [(part.result, part.failed) for part in exchange.parts]


@pytest.mark.parametrize("returned", ["paid", NOT_MADE, UNKNOWN, f"{UNKNOWN} So says the bank."])
async def test_a_tool_that_returns_the_words_for_a_missing_result_has_not_failed(returned):
    async with Cluster(hosts=[Parrot]) as cluster:
        with pytest.raises(Rejected):
            await cluster.call("parrot/ann", returned)
        lines = await cluster.call("parrot/ann", History())
        parrot = cluster["parrot/ann"]
        assert results_on_page(lines, parrot.line_details) == [(returned, False), (UNKNOWN, True), (NOT_MADE, True)]
        assert parrot.lacks_result == [False, True, True]


def test_a_page_hides_the_inner_calls_of_an_interrupted_tool_in_the_lines_of_an_earlier_release():
    lines = [Line("call", "{}", "delegate"), Line("result", f"{UNKNOWN}\npay({{}}): paid", "delegate")]
    assert results_on_page(lines, {}) == [(UNKNOWN, True)]


@pytest.mark.parametrize(("note", "expected"), [("raised by the tool pay", True), ("raised by a hook", False)])
def test_the_error_of_a_tool_is_known_by_the_note_that_an_earlier_release_has_recorded(note, expected):
    error = KeyError()
    error.add_note(note)
    assert is_tool_failure(error) is expected


def test_only_the_model_gets_a_shorter_result_and_only_if_it_has_not_read_it():
    written = Transcript()
    for _ in range(2):
        written.answered("", [("0", "fetch", "{}")])
        written.ended("0", "x" * 9000)
    read, unread = (answer.calls[0] for answer in written.closed())
    assert len(read.result) == 9000
    assert read.reworded is False
    assert len(unread.result) < 2100
    assert unread.reworded is True
    assert len(written.lines(closed=True)[-1].text) == 9000


@pytest.mark.parametrize(
    "part",
    [
        Attachment.of(b"\x89PNG\r\n\x1a\n", "image/png"),
        {"type": "input_image", "image_url": PNG},
        {"type": "image_url", "image_url": {"url": PNG}},
        {"type": "file", "file": {"file_data": PNG}},
        {"type": "image", "base64": "iVBORw0KGgo=", "mime_type": "image/png"},
        {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "iVBORw0KGgo="}},
    ],
)
def test_a_message_takes_a_file_in_the_form_of_each_framework(part):
    assert Say([{"type": "text", "text": "Look."}, part]) == Say("Look.", [Attachment(PNG, "image/png")])


async def test_files_travel_with_their_message():
    with pytest.raises(TypeError, match="sort int"):
        Say(["Look.", 7])
    async with Cluster(hosts=[Desk]) as cluster:
        await cluster.call(
            "desk/ann", Say([Attachment(PNG), "and", Attachment("https://example.com/a?b", name="a.pdf")])
        )
        assert await history(cluster) == ["[image/png] and [a.pdf]"]


class Triage(Conversation, kind="triage"):
    class Verdict(msgspec.Struct):
        urgent: bool

    @handler
    def on_say(self, ctx: Context, say: Say) -> Verdict:
        return self.Verdict(urgent=True)


async def test_a_bare_text_gets_a_typed_reply():
    async with Cluster(hosts=[Triage]) as cluster:
        assert await cluster.call("triage/ann", "The roof leaks.") == Triage.Verdict(urgent=True)
