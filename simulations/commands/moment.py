"""``cleancut simulate from``: seeded futures of a recorded epoch. The first that fails becomes a test."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.by_time import by_time
from coordinator.cli.arguments.parameter_types import EPOCH, EpochKind
from coordinator.cli.arguments.settings import looks_at_cluster
from coordinator.cli.arguments.user_code import load
from coordinator.cli.display.output import note, plural, print_json, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.stored_epoch import number_in, open_epoch, reads_a_store
from protocol.errors import ConfigError
from simulations.commands.exits import EPILOG, EXITS
from simulations.commands.sweep import SeedRange

if TYPE_CHECKING:
    from coordinator.cli.arguments.settings import Session
    from participant.testing.moment import Moment
    from simulations.options import Run
    from simulations.run import Outcome
    from simulations.user_agents.moments import MomentPlan

_BESIDE: Final = {
    "rules": "invariant",
    "stand_ins": "stand_ins",
    "answer": "answer",
    "settle": "settle",
    "reset": "reset",
}
"""Attributes of the app's module -> the arguments of `simulate` that they are."""
_ADD_ANSWER: Final = "put a function such as `def answer(asked): return True` beside the agents"
_FAULTS_SHOWN: Final = 10
_TEST: Final = '''"""A future of epoch {epoch} in which {broken} was broken. `cleancut simulate from` found it with seed {seed}."""

from pathlib import Path

{imports}
from cleancut import simulate

HERE = Path(__file__).parent


def {name}() -> None:
    simulate(
        {app},
        begin=HERE / "{file}.moment",
        replay=HERE / "{file}.json",  # seeds=range(100) in its place tries other futures
{arguments}    )
'''


class _EpochOrFile(EpochKind):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:  # noqa: ANN401 - click's signature
        """A file, or as `EpochKind`."""
        is_file = "/" in str(value) or (not str(value).isdecimal() and os.path.isfile(value))
        return Path(value) if is_file else EPOCH.convert(value, param, ctx)


@click.command("from", epilog=EPILOG, short_help="Play a recorded epoch on, under seeded failures.")
@click.argument("number", type=_EpochOrFile(), metavar="EPOCH")
@click.option(
    "--app", required=True, metavar="MODULE:AGENTS", help="Agents, their classes, or a function that makes them."
)
@click.option("--rules", metavar="MODULE:NAME", help="A rule, or a list of them.  [default: `rules` beside the agents]")
@click.option(
    "--stand-ins", metavar="MODULE:NAME", help="A dict by the names of steps.  [default: `stand_ins` beside the agents]"
)
@click.option(
    "--effects", metavar="URL", help="The participants' log= or effects=, to read the results of later steps there."
)
@click.option("--seeds", type=SeedRange(), default="0..99", show_default=True, help="First and last seed.")
@click.option("--faults", help='Only these kinds, separated by commas; "none" for none.')
@click.option(
    "--leaps", type=click.IntRange(0, 100), default=4, show_default=True, help="Most leaps of a future to later timers."
)
@click.option(
    "--shrink", type=click.IntRange(min=0), default=200, show_default=True, help="Most runs to make a failure smaller."
)
@click.option(
    "--out", type=click.Path(dir_okay=False, path_type=Path), help="The test file.  [default: test_epoch_N.py]"
)
@click.option("--force", is_flag=True, help="Replace the test file if it is there.")
@click.option("--keep-secrets", is_flag=True, help="Redact nothing in the files of the test.")
@reads_a_store
@looks_at_cluster
def from_command(
    session: Session,
    *,
    number: int | str | Path,
    app: str,
    rules: str | None,
    stand_ins: str | None,
    effects: str | None,
    seeds: range,
    faults: str | None,
    leaps: int,
    shrink: int,
    out: Path | None,
    force: bool,
    keep_secrets: bool,
    store: str | None,
    cluster: str | None,
) -> None:
    """Play a recorded epoch on with today's code, once for each seed, under drawn orders and failures.

    EPOCH may also be a file of `cleancut epoch export`. The source is only read, a step's function is called only if its
    stand-in is `RUN`, and no sink is written to. The first run that breaks a rule is made smaller, drawn, and written as a test. `answer`, `settle` and `reset`
    beside the agents are used as by `simulate`.
    """
    from simulations.commands.simulate import fault_kinds
    from simulations.user_agents.runs import in_words

    kinds, moment = fault_kinds(faults), _moment(session, number, store, cluster, effects)
    out = out or Path(f"test_epoch_{moment.epoch}.py")
    if out.suffix != ".py" or not out.stem.isidentifier() or not out.stem.startswith("test") or not out.parent.is_dir():
        raise click.BadParameter("give a file such as test_incident.py, in a folder that is there", param_hint="--out")
    places, given = _app(app, rules=rules, stand_ins=stand_ins)
    plan = _plan(moment, given, leaps)
    if moment.unread:
        note(
            f"steps that ended after the epoch are in {moment.unread}: give its URL with --effects, or they need stand-ins"
        )
    what, outcome, cuts = _search(plan, seeds, kinds, f"{out.as_posix()}::{out.stem}")
    seed = what.options.seed
    for sentence in plan.handlers.only_failed().values():
        note(sentence)
    found: dict[str, Any] = {"epoch": moment.epoch, "seeds": seed - seeds[0] + 1, "cuts": cuts, "broken": None}
    lines = [f"no rule is broken in {plural(len(seeds), 'future')} of epoch {moment.epoch}, with {plural(cuts, 'cut')}"]
    found["never_came"] = never = sorted(plan.awaited - plan.came)
    lines += [f"but this came in no future: {each}" for each in never]
    if not outcome.ok:
        found |= {"seed": seed, "broken": outcome.invariant, "says": outcome.text}
        lines = [f"seed {seed} breaks {in_words(outcome)}: {outcome.text}"]
        found["turns"], more = plan.story.lines(), []
        if out.exists() and not force:
            more.append(f"no test is written: {out} is there already; give --force, or another file with --out")
        else:
            written, more = _write(plan, what, outcome, out, places, shrink=shrink, redact=not keep_secrets)
            found |= written
        lines += [*found["turns"], *more]
    if session.as_json:
        print_json(found)
    else:
        for line in "\n".join(lines).splitlines():
            say(line)
        if not outcome.ok:
            note(f"cleancut: a future of epoch {moment.epoch} breaks {in_words(outcome)}")
    sys.exit(EXITS[outcome.kind])


by_time(from_command)


def _moment(
    session: Session, number: int | str | Path, store: str | None, cluster: str | None, effects: str | None
) -> Moment:
    from participant.testing.moment import Moment

    if isinstance(number, Path):
        return Moment(number, effects=effects)
    source = session.open_store(store, cluster)
    epoch = number_in(session, source, number)
    if session.keys_of_store(store) is None:
        note("signature not checked: no secret was given (--secret-file)")
        return Moment(source, epoch, effects=effects)
    if session.database is not None and not store:
        open_epoch(session, source, epoch, None)  # checks the signature, since the secret is in no file
        return Moment(source, epoch, effects=effects or session.database.url)
    return Moment(
        source, epoch, secret_file=session.secret_file, folder=None if store else session.folder, effects=effects
    )


def _app(app: str, **options: str | None) -> tuple[dict[str, str], dict[str, Any]]:
    """The places of the agents and of what goes with them, and these objects."""
    places, given = {}, {}
    for name in ("app", *_BESIDE):
        place, default = (app, "agents") if name == "app" else (options.get(name), name)
        if not place and hasattr(sys.modules[beside := app.partition(":")[0]], name):
            place = beside
        if place:
            module, _, attribute = place.partition(":")
            places[name] = f"{module}:{attribute or default}"
            given[name] = load(f"--{name.replace('_', '-')}", place, default)
    return places, given


def _plan(moment: Moment, given: dict[str, Any], leaps: int) -> MomentPlan:
    from participant.rules.cut import EpochView
    from simulations.user_agents.moments import MomentPlan
    from simulations.user_agents.simulate import PATIENCE
    from simulations.user_agents.workload import first_broken
    from simulations.world.event_queue import SECOND

    rules = given.get("rules", ())
    plan = MomentPlan(
        given["app"],
        moment=moment,
        stand_ins=given.get("stand_ins", {}),
        invariants=tuple(rules) if isinstance(rules, list | tuple) else (rules,),
        **{name: given.get(name) for name in ("answer", "settle", "reset")},
        leaps=leaps,
        hosts=(),
        idle_after="any",
        start=(),
        participants=None,
        messages=(),
        after_loss=False,
        patience_ns=int(PATIENCE * SECOND),
    )
    if not plan.invariants:
        note("there is no rule, so only agents that hang are found: give --rules MODULE:NAME")
    if plan.answer is None and plan.asks:
        note(f"a question is open, and nobody will answer it: {_ADD_ANSWER}")
    itself = EpochView(moment.store, moment.reader().manifest, plan.registry)
    if broken := first_broken(plan.invariants, itself, unnamed="the rule"):
        raise Failure(
            Exit.REFUSED,
            f"{broken.invariant} does not hold even at the beginning: {broken.text.splitlines()[0]}",
            "begin earlier: `cleancut rules check` finds the epoch before",
        )
    return plan


def _search(plan: MomentPlan, seeds: range, kinds: list[str] | None, test: str) -> tuple[Run, Outcome, int]:
    """The first run that fails, or else the last one; its outcome; and the number of cuts that were judged."""
    from simulations.options import UserTest
    from simulations.user_agents.runs import draw, run_plan
    from simulations.user_agents.simulate import STEPS_MAX

    seed, cuts, lacking = seeds[0], 0, ""
    while True:
        what = draw(seed, plan, kinds=kinds, points=None, steps=STEPS_MAX, user=UserTest(test=test))
        try:
            outcome, judged = run_plan(plan, what)
        except ConfigError as error:
            if not plan.unknown_sinks.issubset(plan.sinks):
                plan.sinks = tuple(sorted(plan.unknown_sinks.union(plan.sinks)))
            elif plan.leaps.made:
                plan.leaps_max, lacking = 0, error.problem
            else:
                raise
            continue  # the same seed, with these sinks or without leaps
        if plan.answer is None and plan.unanswered:
            if not plan.leaps.made:
                raise Failure(
                    Exit.FAILED, f"{plan.unanswered[0]}, and `answer` is missing", _ADD_ANSWER, code="no-answer"
                )
            plan.leaps_max, lacking = 0, f"{plan.unanswered[0]}: {_ADD_ANSWER}"
            continue
        if lacking:
            note(f"later timers are not tried, because {lacking}")
            lacking = ""
        cuts += judged
        if not outcome.ok or seed == seeds[-1]:
            return what, outcome, cuts
        if sys.stderr.isatty():
            click.echo(f"seed {seed} holds\r", nl=False, err=True)
        seed += 1


def _write(
    plan: MomentPlan, what: Run, outcome: Outcome, out: Path, places: dict[str, str], *, shrink: int, redact: bool
) -> tuple[dict[str, Any], list[str]]:
    """Make a failure smaller, and write its test, moment, run and picture. Returns what is said to programs and to people."""
    from participant.testing.redaction import redacted
    from simulations.options import describe_fault
    from simulations.user_agents.location import write
    from simulations.user_agents.runs import UserShrinker, in_words, run_plan
    from simulations.user_agents.story import as_picture

    secrets = 0
    if redact:
        clean, secrets = redacted(plan.moment, plan.classes)
        plan.begin_at(clean)
    # All files come from runs of the redacted moment, since a run's words and its picture quote the state.
    again, _ = run_plan(plan, what)
    if again.invariant != outcome.invariant:
        why = f"it does not fail with {plural(secrets, 'secret')} redacted; see --keep-secrets"
        return {}, [f"no test is written: {why if secrets else 'the same seed ran differently a second time'}"]
    shrinker = UserShrinker(plan, what, again, tell=lambda _: None, trials_max=shrink, smaller=lambda _: None)
    small = shrinker.shrink()
    lines = [
        f"smaller, after {plural(shrinker.trials, 'run')}: {plural(len(what.faults), 'fault')} became {len(small.faults)}"
    ]
    lines += [f"  {describe_fault(fault)}" for fault in small.faults[:_FAULTS_SHOWN]]
    last, _ = run_plan(plan, small)
    turns = plan.story.lines()
    found = {"test": str(out), "faults": len(small.faults), "redacted": secrets, "turns": turns}
    title = f"A future of epoch {plan.moment.epoch} breaks {in_words(last)}"
    drawn = as_picture([title, *lines[1:], "", *turns, "", *last.text.splitlines()])
    out.with_suffix(".svg").write_text(drawn, encoding="utf-8")
    lines.append(f"drawn: {out.with_suffix('.svg')}")
    plan.moment.save(out.with_suffix(".moment"))
    write(out.with_suffix(".json"), small)
    code = {name: place.replace(":", ".") for name, place in places.items()}
    arguments = [f"{_BESIDE[name]}={code[name]}" for name in _BESIDE if name in code]
    arguments += [f"sinks={list(plan.sinks)}"] if plan.sinks else []
    arguments += [f"leaps={plan.leaps_max}"] if plan.leaps_max else []
    modules = sorted({place.partition(":")[0] for place in places.values()})
    text = _TEST.format(
        epoch=plan.moment.epoch,
        broken=in_words(outcome),
        seed=what.options.seed,
        imports="\n".join(f"import {module}" for module in modules),
        name=out.stem,
        file=out.stem,
        app=code["app"],
        arguments="".join(f"        {each},\n" for each in arguments),
    )
    out.write_text(text, encoding="utf-8")
    kept = f"{plural(secrets, 'secret')} redacted" if redact else "nothing redacted"
    return found, [*lines, f"test: {out}; the agents' state is in {out.with_suffix('.moment')}, with {kept}"]
