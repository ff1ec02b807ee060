"""A dead letter that has committed part of a loop is retried after its agent has handled another message."""

import contextlib

import pytest

from cleancut import Agent, DeadLetter, Participant, Say, handler, keyed, migration, value
from cleancut.testing import Cluster

PAID = []
BROKEN = set()


async def pay(item):
    PAID.append(item)


async def refund(ctx, item):
    if item in BROKEN:
        raise ConnectionError("outage")
    await ctx.step(pay, item)


class Refunds(Agent, kind="refunds"):
    """Its name says where it keeps the position of its loop."""

    failure = DeadLetter()
    count = value(int, default=0)
    done = value(list[str], default=[])
    by_job = keyed(str, int)
    shared = keyed(str, int)
    nested = keyed(str, list[str])
    flags = keyed(int, bool)
    large = keyed(str, int)

    @handler
    async def on_say(self, ctx, say: Say) -> None:
        if not ctx.committed:
            self.save(say.text, 0)
        positions = {
            "count": self.count,
            "done": len(self.done),
            "by_job": self.by_job.get(say.text),
            "shared": self.shared.get("position"),
            "nested": len(self.nested.get("done", [])),
            "flags": len(self.flags),
            "large": self.large.get("row 999"),
        }
        for index in range(positions.get(self.name, ctx.committed), len(say.text)):
            await refund(ctx, say.text[index])
            self.save(say.text, index + 1)
            await ctx.commit()

    def save(self, job, position):
        if self.name == "done":
            self.done = list(job[:position])
        elif self.name == "by_job":
            self.by_job[job] = position
        elif self.name == "shared":
            self.shared["position"] = position
        elif self.name == "nested":
            self.nested.setdefault("done", [])[:] = job[:position]
        elif self.name == "flags":
            self.flags.clear()
            self.flags.update(dict.fromkeys(range(position), True))
        elif self.name == "large":
            self.large.update({f"row {row}": position for row in range(1_000)})
        else:
            self.count = position


@contextlib.asynccontextmanager
async def after_a_failure_at_c(folder, name, *later):
    PAID.clear()
    BROKEN.add("c")
    async with Cluster(Refunds(name), local=str(folder), durability="turn") as cluster:
        for job in ("abcd", *later):
            await cluster.send(f"refunds/{name}", Say(job))
            await cluster.idle()
        BROKEN.clear()
        await restart(cluster)
        yield cluster


async def restart(cluster):
    await cluster.crash("p1")
    await cluster.resume()


async def retry(cluster):
    assert await cluster.retry_dead_letters() == 1
    await cluster.idle()


@pytest.mark.parametrize("field", ["count", "done", "shared", "nested", "flags", "large"])
@pytest.mark.parametrize("later", ["x", "wxyz"], ids=["would-repeat", "would-skip"])
async def test_a_retry_is_refused_if_its_position_was_overwritten(tmp_path, field, later):
    async with after_a_failure_at_c(tmp_path, field, later) as cluster:
        await retry(cluster)
        assert "".join(PAID) == "ab" + later
        (letter,) = cluster.dead_letters
        assert f"have changed {field} since" in letter.reason
        assert letter.reason.endswith("retry once more [check: overtaken-retry]")


@pytest.mark.parametrize(
    ("name", "later"),
    [("count", ""), ("nested", ""), ("large", ""), ("by_job", "x")],
)
async def test_one_retry_is_enough_if_no_value_has_changed(tmp_path, name, later):
    async with after_a_failure_at_c(tmp_path, name, *later) as cluster:
        await retry(cluster)
        assert "".join(PAID) == f"ab{later}cd"


async def test_a_second_retry_continues_even_after_a_restart(tmp_path):
    async with after_a_failure_at_c(tmp_path, "committed", "x") as cluster:
        await retry(cluster)
        await restart(cluster)
        await retry(cluster)
        assert "".join(PAID) == "abxcd"
        assert not cluster.dead_letters


async def test_a_second_retry_continues_although_its_agent_keeps_working(tmp_path):
    async with after_a_failure_at_c(tmp_path, "committed", "x") as cluster:
        await retry(cluster)
        await cluster.send("refunds/committed", Say("uvw"))
        await cluster.idle()
        await retry(cluster)
        assert "".join(PAID) == "abxuvwcd"


async def test_jobs_with_their_own_keys_are_retried_together(tmp_path):
    async with after_a_failure_at_c(tmp_path, "by_job", "xcz") as cluster:
        assert await cluster.retry_dead_letters() == 2
        await cluster.idle()
        assert "".join(PAID) == "abxcdcz"


@pytest.mark.parametrize("field", ["count", "shared"])
@pytest.mark.parametrize("change", ["renamed", "removed"])
async def test_a_retry_is_refused_if_new_code_lacks_its_field(tmp_path, field, change):
    """A job fails after a commit, and another job overwrites its position. A deploy then renames or removes that field.

    The retry would continue at the wrong position, so it must be refused although the field no longer exists.
    """

    class Migrated(Agent, kind="refunds", state_version=2):
        position = value(int, default=0)

        @staticmethod
        @migration(1)
        def to_position(state):
            if change == "removed":
                return {}
            return {"position": state["shared"].get("position", state["count"])}

        @handler
        async def on_say(self, ctx, say: Say) -> None:
            assert ctx.committed
            await refund(ctx, say.text[self.position])

    PAID.clear()
    BROKEN.add("c")
    async with Participant(Refunds(field), folder=tmp_path) as team:
        for job in ("abcd", "x"):
            await team.ingest(f"refunds/{field}", Say(job))
        await team.wait_idle()
    BROKEN.clear()
    async with Participant(Migrated(field), folder=tmp_path) as team:
        await team.retry_dead_letters()
        await team.wait_idle()
        assert "".join(PAID) == "abx"
        (letter,) = team.dead_letters
        assert field in letter.reason.partition(" since ")[0]


class Imports(Agent, kind="imports"):
    """Commits before it first writes its position. Its name says under which key that is, and how it is reset."""

    failure = DeadLetter()
    positions = keyed(str, int)

    @handler
    async def on_say(self, ctx, say: Say) -> None:
        key = say.text if self.name.startswith("own-key") else "position"
        if not ctx.committed:
            assert self.positions.pop(object(), "of another type") == "of another type"
            assert object() not in self.positions
            if self.name.endswith("pop"):
                self.positions.pop(key, None)
            elif self.positions.get(key) if self.name.endswith("get") else key in self.positions:
                del self.positions[key]
            await ctx.commit()
        for index in range(self.positions.get(key, 0), len(say.text)):
            await refund(ctx, say.text[index])
            self.positions[key] = index + 1
            await ctx.commit()


@pytest.mark.parametrize("reset", ["pop", "get", "in"])
@pytest.mark.parametrize(("key", "paid"), [("shared-key", "x"), ("own-key", "xab")])
async def test_a_position_that_was_absent_counts_as_overwritten(key, reset, paid):
    name = f"{key}-{reset}"
    PAID.clear()
    BROKEN.add("a")
    async with Cluster(Imports(name)) as cluster:
        for job in ("ab", "x"):
            await cluster.send(f"imports/{name}", Say(job))
            await cluster.idle()
        BROKEN.clear()
        await retry(cluster)
        assert "".join(PAID) == paid
        refusals = [letter.reason.endswith("[check: overtaken-retry]") for letter in cluster.dead_letters]
    assert refusals == ([] if key == "own-key" else [True])


async def test_many_failed_lookups_do_not_make_the_whole_field_a_position():
    class Screened(Agent, kind="screened"):
        failure = DeadLetter()
        rows = keyed(str, int)

        @handler
        async def on_say(self, ctx, say: Say) -> None:
            for index in range(self.rows[say.text] if ctx.committed else 0, len(say.text)):
                assert not any(f"blocked {index} {payee:0200}" in self.rows for payee in range(50))
                await refund(ctx, say.text[index])
                self.rows[say.text] = index + 1
                await ctx.commit()

    PAID.clear()
    BROKEN.add("c")
    async with Cluster(Screened("a")) as cluster:
        for job in ("abcd", "x"):
            await cluster.send("screened/a", Say(job))
            await cluster.idle()
        BROKEN.clear()
        await retry(cluster)
    assert "".join(PAID) == "abxcd"
