"""`simulate` makes a chosen step raise or time out, so that users can compare their agents' state with a fake bank."""

import asyncio
from dataclasses import dataclass

import pytest

from cleancut import Agent, ConfigError, Context, DeadLetter, DidNotHappen, Retry, handler, simulate, value
from cleancut.testing import Fault
from simulations.faults import chosen

PAID: dict[str, str] = {}
"""The fake bank: each payment's account, by its idempotency key."""
ERRORS: list[tuple[Exception, float]] = []
"""What `Observer` has caught, and after how many seconds."""


@dataclass
class Withdraw:
    pass


async def pay(account: str, *, token: str) -> None:
    PAID[token] = account


def pay_in_thread(account: str, *, token: str) -> None:
    PAID[token] = account


async def find(token: str) -> DidNotHappen | None:
    return None if token in PAID else DidNotHappen()


async def mail() -> None:
    pass


class Observer(Agent, kind="account"):
    """Tries one payment for each message, and notes its error."""

    def __init__(self, name, function=pay, **options):
        super().__init__(name)
        self._function = function
        # Only a step with its own retry policy may let the handler catch an unknown outcome.
        self._options = {"retry": Retry(attempts=1)} | (options or {"idempotent": True})

    @handler
    async def on_withdraw(self, ctx: Context, withdraw: Withdraw) -> None:
        clock = asyncio.get_running_loop().time
        started = clock()
        try:
            await ctx.step(self._function, self.name, name="pay", **self._options)
        except OSError as error:
            ERRORS.append((error, clock() - started))
        await ctx.sleep("1s")


class Account(Agent, kind="account"):
    """Has the money for one withdrawal. A timer brings a second one."""

    balance = value(int, default=100)

    async def on_start(self, ctx: Context) -> None:
        ctx.after("500ms", Withdraw())

    @handler
    async def on_withdraw(self, ctx: Context, withdraw: Withdraw) -> None:
        if self.balance >= 100:
            self.balance -= 100
            await ctx.step(pay, self.name, idempotent=True)
            await ctx.step(mail, idempotent=True)


def reset():
    PAID.clear()
    ERRORS.clear()


def run(make_agents, fault, withdrawals=("ann",), **options):
    start = [(f"account/{name}", Withdraw()) for name in withdrawals]
    return simulate(make_agents, start=start, faults=[fault], reset=reset, seeds=[1], **options)


def never_overdrawn(cut):
    return len(PAID) <= 1


def books_agree(cut):
    return cut.state("account/ann")["balance"] == 100 - 100 * len(PAID) == 0


@pytest.fixture(autouse=True)
def replay_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("SIM_DIR", str(tmp_path))


@pytest.mark.parametrize(("when", "payments"), [(None, 0), ("step-returned", 1)])
@pytest.mark.parametrize(
    ("kind", "expected", "function"),
    [("step-error", ConnectionError, pay_in_thread), ("step-timeout", TimeoutError, pay)],
)
def test_a_step_fails_before_or_after_it_has_acted(kind, expected, function, when, payments):
    result = run(lambda: [Observer("ann", function)], Fault(kind, step="pay", when=when))
    assert [type(error) for error, _ in ERRORS] == [expected]
    assert len(PAID) == payments
    assert result.steps_hit == {"pay": 1}
    assert result.outcomes[0].fired == {kind: 1}


@pytest.mark.parametrize(("limit", "seconds"), [(None, 3), ("1s", 1)])
def test_a_step_hangs_until_the_fault_ends_or_its_own_limit(limit, seconds):
    run(lambda: [Observer("ann", idempotent=True, timeout=limit)], Fault("step-timeout", step="pay", duration="3s"))
    ((error, waited),) = ERRORS
    assert isinstance(error, TimeoutError)
    assert waited == pytest.approx(seconds, abs=0.5)


@pytest.mark.parametrize(("duration", "failures"), [(0, 1), ("1900ms", 2)])
def test_only_the_targets_calls_fail_and_only_for_the_duration(duration, failures):
    fault = Fault("step-error", "account/ann", step="pay", duration=duration)
    run(lambda: [[Observer("bob"), Observer("ann")]], fault, ["bob", "ann"] * 3)
    payers = list(PAID.values())
    assert payers.count("ann") == 3 - failures
    assert payers.count("bob") == 3


def test_a_resolver_finds_the_payment_during_the_outage():
    fault = Fault("step-error", step="pay", when="step-returned", duration="3s")
    run(
        lambda: [Observer("ann", resolve=find, retry=Retry(attempts=2))], fault, invariant=lambda cut: not cut.put_aside
    )
    assert ERRORS == []
    assert len(PAID) == 1


AFTER_THE_PAYMENT = [
    Fault("step-error", "account/ann", step="mail", duration="2s"),
    Fault("step-timeout", "account/ann", step="pay", when="step-returned"),
]


@pytest.mark.parametrize("fault", AFTER_THE_PAYMENT)
def test_the_books_of_a_correct_account_agree(fault):
    run(lambda: [Account("ann")], fault, invariant=never_overdrawn, eventually=books_agree)


@pytest.mark.parametrize("fault", AFTER_THE_PAYMENT)
def test_an_account_that_gives_up_a_paid_withdrawal_is_found(fault, monkeypatch, tmp_path):
    monkeypatch.setattr(Account, "failure", DeadLetter())
    monkeypatch.setenv("SIM_EXPLAIN", str(tmp_path / "run.svg"))
    with pytest.raises(AssertionError, match="never_overdrawn is broken") as failure:
        run(lambda: [Account("ann")], fault, invariant=never_overdrawn)
    assert f"steps that were hit: {fault.step}" in str(failure.value)
    assert "a fault fires as it" in str(failure.value)
    assert "NOT REPRODUCIBLE" not in str(failure.value)


def test_a_misspelled_step_fails_the_test_and_lists_the_real_ones(monkeypatch):
    monkeypatch.setattr(chosen, "WAIT_NS", 1)
    with pytest.raises(AssertionError, match="the target's steps were mail, pay"):
        run(lambda: [Account("ann")], Fault("step-error", step="email"))


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({}, 'add step="charge"'),
        ({"step": "pay", "when": "step-recorded"}, 'when="step-returned"'),
        ({"step": "pay", "target": "leader"}, "name an agent or a participant"),
    ],
)
def test_an_impossible_failure_is_refused_with_its_remedy(options, remedy):
    with pytest.raises(ConfigError, match=remedy):
        Fault("step-error", **options)
