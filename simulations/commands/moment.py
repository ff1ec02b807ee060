"""``cleancut simulate from``: continues a recorded epoch under seeded faults, and saves the first failure as a test.

The recorded epoch is a `Moment`, and each simulated continuation is called a *future*. Rules are the user's
invariants. Stand-ins replace steps that have no recorded result. A leap advances virtual time to a distant timer.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.by_time import by_time
from coordinator.cli.arguments.parameter_types import EPOCH, EpochKind
from coordinator.cli.arguments.settings import pass_session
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

_APP_ATTRIBUTES: Final = {
    "rules": "invariant",
    "stand_ins": "stand_ins",
    "answer": "answer",
    "settle": "settle",
    "reset": "reset",
}
"""Optional attribute of the app's module -> the corresponding argument of `simulate`."""
_ADD_ANSWER: Final = "add a function such as `def answer(asked): return True` to the --app module"
_FAULTS_SHOWN: Final = 10
_TEST: Final = '''"""A future of epoch {epoch} in which {broken} was broken. \
`cleancut simulate from` found it with seed {seed}."""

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
        """Parse the value as a file path, or else as an epoch reference."""
        is_file = "/" in str(value) or (not str(value).isdecimal() and os.path.isfile(value))
        return Path(value) if is_file else EPOCH.convert(value, param, ctx)


@click.command("from", epilog=EPILOG, short_help="Continue a recorded epoch under seeded failures.")
@click.argument("number", type=_EpochOrFile(), metavar="EPOCH")
@click.option(
    "--app", required=True, metavar="MODULE:AGENTS", help="Agents, their classes, or a function that creates them."
)
@click.option("--rules", metavar="MODULE:NAME", help="A rule or list of rules.  [default: `rules` in the --app module]")
@click.option(
    "--stand-ins",
    metavar="MODULE:NAME",
    help="A dict of replacements for steps, by step name.  [default: `stand_ins` in the --app module]",
)
@click.option(
    "--effects", metavar="URL", help="The participants' log= or effects= URL, for results of steps after the epoch."
)
@click.option("--seeds", type=SeedRange(), default="0..99", show_default=True, help="First and last seed.")
@click.option("--faults", help='Comma-separated fault kinds to inject, or "none".')
@click.option(
    "--leaps",
    type=click.IntRange(0, 100),
    default=4,
    show_default=True,
    help="Maximum times that a run advances the clock to a later timer.",
)
@click.option(
    "--shrink", type=click.IntRange(min=0), default=200, show_default=True, help="Maximum runs for shrinking a failure."
)
@click.option(
    "--out", type=click.Path(dir_okay=False, path_type=Path), help="The test file.  [default: test_epoch_N.py]"
)
@click.option("--force", is_flag=True, help="Overwrite an existing test file.")
@click.option("--keep-secrets", is_flag=True, help="Do not redact secrets in the generated files.")
@reads_a_store
@pass_session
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
    """Continue a recorded epoch with the current code, once per seed, with random message order and failures.

    EPOCH may also be a file from `cleancut epoch export`. The source is only read, a step's function is called only if
    its stand-in is `RUN`, and no sink is written to. The first run that breaks a rule is shrunk, drawn, and saved as a
    test. If the --app module defines `answer`, `settle` or `reset`, they are used as in `simulate`.
    """
    from simulations.commands.simulate import fault_kinds
    from simulations.user_agents.runs import describe_invariant

    kinds = fault_kinds(faults)
    moment = _moment(session, number, store, cluster, effects)
    out = out or Path(f"test_epoch_{moment.epoch}.py")
    if out.suffix != ".py" or not out.stem.isidentifier() or not out.stem.startswith("test") or not out.parent.is_dir():
        raise click.BadParameter("expected a file such as test_incident.py, in an existing folder", param_hint="--out")
    references, objects = _app(app, rules=rules, stand_ins=stand_ins)
    plan = _plan(moment, objects, leaps)
    if moment.unread:
        note(
            f"steps that ended after the epoch are in {moment.unread}: "
            "pass its URL with --effects, or provide stand-ins"
        )
    run, outcome, cuts = _search(plan, seeds, kinds, f"{out.as_posix()}::{out.stem}")
    seed = run.options.seed
    for sentence in plan.handlers.only_failed().values():
        note(sentence)
    report: dict[str, Any] = {"epoch": moment.epoch, "seeds": seed - seeds[0] + 1, "cuts": cuts, "broken": None}
    lines = [f"no rule is broken in {plural(len(seeds), 'future')} of epoch {moment.epoch}, with {plural(cuts, 'cut')}"]
    report["never_came"] = never = sorted(plan.awaited - plan.occurred)
    lines += [f"but this never occurred: {label}" for label in never]
    if not outcome.ok:
        report |= {"seed": seed, "broken": outcome.invariant, "says": outcome.text}
        lines = [f"seed {seed} breaks {describe_invariant(outcome)}: {outcome.text}"]
        report["turns"] = plan.story.lines()
        more = []
        if out.exists() and not force:
            more.append(f"no test is written: {out} already exists; use --force, or choose another file with --out")
        else:
            written, more = _write(plan, run, outcome, out, references, shrink=shrink, redact=not keep_secrets)
            report |= written
        lines += [*report["turns"], *more]
    if session.as_json:
        print_json(report)
    else:
        for line in "\n".join(lines).splitlines():
            say(line)
        if not outcome.ok:
            note(f"cleancut: a future of epoch {moment.epoch} breaks {describe_invariant(outcome)}")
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
    """Load the agents, rules and callbacks. Return their ``module:attribute`` references and the objects, by name."""
    references = {}
    objects = {}
    app_module = app.partition(":")[0]
    for name in ("app", *_APP_ATTRIBUTES):
        reference, default = (app, "agents") if name == "app" else (options.get(name), name)
        if not reference and hasattr(sys.modules[app_module], name):
            reference = app_module
        if reference:
            module, _, attribute = reference.partition(":")
            references[name] = f"{module}:{attribute or default}"
            objects[name] = load(f"--{name.replace('_', '-')}", reference, default)
    return references, objects


def _plan(moment: Moment, objects: dict[str, Any], leaps: int) -> MomentPlan:
    from participant.rules.cut import EpochView
    from simulations.user_agents.moments import MomentPlan
    from simulations.user_agents.simulate import PATIENCE
    from simulations.user_agents.workload import first_broken
    from simulations.world.event_queue import SECOND

    rules = objects.get("rules", ())
    plan = MomentPlan(
        objects["app"],
        moment=moment,
        stand_ins=objects.get("stand_ins", {}),
        invariants=tuple(rules) if isinstance(rules, list | tuple) else (rules,),
        **{name: objects.get(name) for name in ("answer", "settle", "reset")},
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
        note("there is no rule, so only hanging agents can be detected: pass --rules MODULE:NAME")
    if plan.answer is None and plan.asks:
        note(f"a question is open, and nobody will answer it: {_ADD_ANSWER}")
    initial_cut = EpochView(moment.store, moment.reader().manifest, plan.registry)
    if broken := first_broken(plan.invariants, initial_cut, unnamed="the rule", undecided=[]):
        raise Failure(
            Exit.REFUSED,
            f"{broken.invariant} does not hold even at the beginning: {broken.text.splitlines()[0]}",
            "start from an earlier epoch: `cleancut rules check` finds the last one in which the rule held",
        )
    return plan


def _search(plan: MomentPlan, seeds: range, kinds: list[str] | None, test: str) -> tuple[Run, Outcome, int]:
    """Return the first failing run (or else the last run), its outcome, and the number of cuts checked."""
    from simulations.options import UserTest
    from simulations.user_agents.runs import generate_run, run_plan
    from simulations.user_agents.simulate import STEPS_MAX

    seed = seeds[0]
    cuts = 0
    lacking = ""
    while True:
        run = generate_run(seed, plan, kinds=kinds, points=None, steps=STEPS_MAX, user=UserTest(test=test))
        try:
            outcome, checked = run_plan(plan, run)
        except ConfigError as error:
            if not plan.unknown_sinks.issubset(plan.sinks):
                plan.sinks = tuple(sorted(plan.unknown_sinks.union(plan.sinks)))
            elif plan.leaps.made:
                plan.leaps_max = 0
                lacking = error.problem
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
        cuts += checked
        if not outcome.ok or seed == seeds[-1]:
            return run, outcome, cuts
        if sys.stderr.isatty():
            click.echo(f"seed {seed} holds\r", nl=False, err=True)
        seed += 1


def _write(
    plan: MomentPlan, run: Run, outcome: Outcome, out: Path, references: dict[str, str], *, shrink: int, redact: bool
) -> tuple[dict[str, Any], list[str]]:
    """Shrink a failure and write its test, moment, replay file and picture. Return JSON fields and lines to print."""
    from participant.testing.redaction import redacted
    from simulations.options import describe_fault
    from simulations.user_agents.location import write
    from simulations.user_agents.runs import UserShrinker, describe_invariant, run_plan
    from simulations.user_agents.turn_recorder import as_picture

    secrets = 0
    if redact:
        clean, secrets = redacted(plan.moment, plan.classes)
        plan.begin_at(clean)
    # Generate all files from the redacted moment, since the failure text and the picture quote agent state.
    again, _ = run_plan(plan, run)
    if again.invariant != outcome.invariant:
        why = f"it does not fail with {plural(secrets, 'secret')} redacted; see --keep-secrets"
        return {}, [f"no test is written: {why if secrets else 'the same seed ran differently a second time'}"]
    shrinker = UserShrinker(plan, run, again, tell=lambda _: None, trials_max=shrink, smaller=lambda _: None)
    small = shrinker.shrink()
    lines = [
        (
            f"smaller, after {plural(shrinker.trials, 'run')}: "
            f"{plural(len(run.faults), 'fault')} became {len(small.faults)}"
        )
    ]
    lines += [f"  {describe_fault(fault)}" for fault in small.faults[:_FAULTS_SHOWN]]
    last, _ = run_plan(plan, small)
    turns = plan.story.lines()
    report = {"test": str(out), "faults": len(small.faults), "redacted": secrets, "turns": turns}
    title = f"A future of epoch {plan.moment.epoch} breaks {describe_invariant(last)}"
    svg = as_picture([title, *lines[1:], "", *turns, "", *last.text.splitlines()])
    out.with_suffix(".svg").write_text(svg, encoding="utf-8")
    lines.append(f"drawn: {out.with_suffix('.svg')}")
    plan.moment.save(out.with_suffix(".moment"))
    write(out.with_suffix(".json"), small)
    code = {name: reference.replace(":", ".") for name, reference in references.items()}
    arguments = [f"{_APP_ATTRIBUTES[name]}={code[name]}" for name in _APP_ATTRIBUTES if name in code]
    arguments += [f"sinks={list(plan.sinks)}"] if plan.sinks else []
    arguments += [f"leaps={plan.leaps_max}"] if plan.leaps_max else []
    modules = sorted({reference.partition(":")[0] for reference in references.values()})
    text = _TEST.format(
        epoch=plan.moment.epoch,
        broken=describe_invariant(outcome),
        seed=run.options.seed,
        imports="\n".join(f"import {module}" for module in modules),
        name=out.stem,
        file=out.stem,
        app=code["app"],
        arguments="".join(f"        {argument},\n" for argument in arguments),
    )
    out.write_text(text, encoding="utf-8")
    kept = f"{plural(secrets, 'secret')} redacted" if redact else "nothing redacted"
    return report, [*lines, f"test: {out}; the agents' state is in {out.with_suffix('.moment')}, with {kept}"]
