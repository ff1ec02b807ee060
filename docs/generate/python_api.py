"""`docs/reference/python.md`: every public name of ``cleancut``, with its signature and its docstring.

Signatures are read from the source, so that the page is the same with every version of Python.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from enum import Enum
from functools import cache
from itertools import pairwise
from textwrap import dedent
from typing import TYPE_CHECKING, Any, Final

import cleancut
from docs.generate.text import MADE, anchor, plain, sections, table

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import ModuleType

HEAD: Final = """# Python API

Import each name from `cleancut`, unless its section names another module. `help()` shows the same text.

"""
SECTIONS: Final = {
    "Agents": ("participant.agents", "participant.state"),
    "Steps and questions": ("participant.agents.steps", "participant.runtime.execution.steps", "participant.effects"),
    "Failure policies": ("participant.agents.failures",),
    "Participants": ("participant",),
    "Clients": ("participant.clients.client", "participant.clients.blocking_client"),
    "Events": ("participant.events",),
    "Errors": ("protocol.errors", "participant.agents.calls.errors"),
    "Stores and stored epochs": ("protocol.offline", "protocol.storage", "protocol.ports.ObjectStore"),
    "Frameworks": ("cleancut.adapters",),
    "Undo": ("protocol.undo",),
    "Simulation": ("simulations",),
}
"""Title -> where its names are defined. The longest prefix that fits a name decides."""
PUBLIC: Final[list[str]] = vars(cleancut)["__all__"]
PACKAGES: Final = ("cleancut", "participant", "protocol", "simulations")
MODULES: Final = (cleancut.sinks, cleancut.testing, cleancut.stores, cleancut.adapters)
OTHERS: Final = "Other names"
"""The section for all else: ids, formats and the interfaces of drivers. Each has one line."""
FOR_THE_PARTICIPANT: Final = {
    "Context": {
        "calls",
        "check_open",
        "current_lane",
        "outlived",
        "run",
        "epoch_requests",
        "forgets",
        "host",
        "outputs",
        "sends",
        "taken_in",
        "set_timer",
        "timers",
        "wall",
    },
    "Backoff": {"wait_ns"},
    "Question": {"of"},
    "Simulated": {"add"},
}
"""Members that have no underscore only because other parts of Cleancut use them."""
ONLY: Final[dict[str, set[str]]] = {
    "KeyedState": {"scan"},
    **{name: set() for name in ("ParticipantConfig", "FilesystemStore", "MemoryStore")},
    **{name: set() for name in ("FileSink", "HttpSink", "SqlSink")},
    "MemorySink": {"values"},
}
"""Classes of which only these members are shown. The settings have their own page, and an interface describes the rest."""
GIVEN_TO_USERS: Final = {
    "BlockingContext",
    "BlockingStream",
    "Context",
    "Cut",
    "EpochReader",
    "EpochView",
    "KeyedState",
    "Stream",
    "UndoReport",
}
"""Classes whose objects users get and never make, so the constructor is not shown."""
LINE_CHARS_MAX: Final = 110
_CODE: Final = re.compile(r":?:\n\n((?:    .*\n|\n)+)")
_FACTORY: Final = re.compile(r"[\w.]*field\(default_factory=(\w+)\)")
_MODULE: Final = re.compile(r"(?<=[Ss]ee )the module(?:'s documentation)?")

Function = ast.FunctionDef | ast.AsyncFunctionDef


def page() -> str:
    """The page."""
    parts = {title: [name for name in PUBLIC if _section(name) == title] for title in (*SECTIONS, OTHERS)}
    others = parts.pop(OTHERS)
    whole = [(title, cleancut, names) for title, names in parts.items()]
    whole += [
        (
            f"`{module.__name__}`",
            module,
            [name for name in module.__all__ if module is not cleancut.adapters or name not in PUBLIC],
        )
        for module in MODULES
    ]
    contents = [
        (f"[{title}](#{anchor(title)})", ", ".join(f"`{name}`" for name in names))
        for title, _, names in (*whole, (OTHERS, cleancut, others))
    ]
    text = [MADE + HEAD + table(("section", "names"), contents)]
    for title, module, names in whole:
        text.append(f"## {title}")
        for name in names:
            text += _entry(module, name)
    text += [f"## {OTHERS}", table(("name", "what it is"), ((f"`{name}`", _first_line(name)) for name in others))]
    return "\n\n".join(filter(None, (part.strip() for part in text))) + "\n"


def _section(name: str) -> str:
    home = f"{getattr(getattr(cleancut, name), '__module__', '')}.{name}."
    fits = [(len(each), title) for title, homes in SECTIONS.items() for each in homes if home.startswith(f"{each}.")]
    return max(fits)[1] if fits else OTHERS


def _first_line(name: str) -> str:
    return plain(_said_of(getattr(cleancut, name), name).partition("\n\n")[0])


def _said_of(thing: object, name: str) -> str:
    """A class's own docstring; of a constant or an alias, the text below its assignment."""
    if inspect.isclass(thing) or inspect.isfunction(thing):
        return inspect.cleandoc(thing.__doc__ or "")
    for module in sorted(each for each in sys.modules if each.partition(".")[0] in PACKAGES):
        if vars(sys.modules[module]).get(name) is thing:
            for assigned, _, says in _assignments(_source(module).body):
                if assigned == name:
                    return says
    return ""


@cache
def _source(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[module]))


def _definition(thing: Any) -> ast.stmt:  # noqa: ANN401 - a function or class
    """Overloads come first, so the last definition is the one that runs."""
    return [each for each in _source(thing.__module__).body if getattr(each, "name", "") == thing.__name__][-1]


def _entry(module: ModuleType, name: str) -> Iterator[str]:
    thing = getattr(module, name)
    yield f"### `{name}`"
    if not (inspect.isclass(thing) or inspect.isfunction(thing)):
        yield plain(_said_of(thing, name))
        return
    node = _definition(thing)
    if isinstance(node, Function):
        yield _signature(name, node, thing.__module__)
        yield from _docstring(thing)
    else:
        assert isinstance(node, ast.ClassDef)
        assert isinstance(thing, type)
        yield from _class(name, thing, node)


def _class(name: str, thing: type, node: ast.ClassDef) -> Iterator[str]:
    def is_shown(member: str) -> bool:
        hidden = member.startswith("_") or member in FOR_THE_PARTICIPANT.get(name, ())
        return member in ONLY[name] if name in ONLY else not hidden

    methods = _methods(node)
    for base in (each for each in thing.__bases__ if each.__name__ == "GoingBack"):
        inherited = _definition(base)
        assert isinstance(inherited, ast.ClassDef)
        methods |= _methods(inherited)
    is_error = issubclass(thing, BaseException)
    is_made_by_users = name not in GIVEN_TO_USERS and not is_error
    if "__init__" in methods and is_made_by_users:
        yield _signature(name, methods["__init__"], thing.__module__)
    if is_error:
        yield f"A subclass of {' and '.join(f'`{base.__name__}`' for base in thing.__bases__)}."
    yield from _docstring(thing, without=("Attributes",) if is_made_by_users else ("Attributes", "Args"))
    rows = [(f"`{each}`", form and f"`{form}`", says) for each, (form, says) in _attributes(thing).items() if is_shown(each)]  # fmt: skip
    if issubclass(thing, Enum):
        yield table(("member", "what it means"), ((member, says) for member, _, says in rows))
    else:
        yield table(("attribute", "type", "what it is"), (row for row in rows if row[1] or row[2]))
    for member, each in methods.items():
        if is_shown(member) and ast.get_docstring(each) and not _is_property(each):
            yield f"#### `{name}.{member}`"
            yield _signature(member, each, thing.__module__)
            yield from _docstring(getattr(thing, member))


def _methods(node: ast.ClassDef) -> dict[str, Function]:
    """Those under an ``if`` count, too. Of overloads, the last one stays."""
    statements = [inner for each in node.body for inner in (each.body if isinstance(each, ast.If) else [each])]
    return {each.name: each for each in statements if isinstance(each, Function)}


def _is_property(node: Function) -> bool:
    return any(ast.unparse(decorator).endswith("property") for decorator in node.decorator_list)


def _attributes(thing: type) -> dict[str, tuple[str, str]]:
    """Name -> type and meaning, of fields and properties. Those of a base count if it has no entry of its own."""
    found: dict[str, tuple[str, str]] = {}
    for base in thing.__bases__:
        if base.__module__.partition(".")[0] in PACKAGES and base.__name__ not in PUBLIC:
            found |= _attributes(base)
    node = _definition(thing)
    assert isinstance(node, ast.ClassDef)
    methods = _methods(node)
    found |= {name: (form, says) for name, form, says in _assignments(node.body)}
    if "__init__" in methods:
        found |= {name: (form, says) for name, form, says in _assignments(methods["__init__"].body) if says}
    for name, says in sections(thing)[1].get("Attributes", {}).items() if thing.__doc__ else ():
        found[name] = found.get(name, ("", ""))[0], says
    for name, each in methods.items():
        if _is_property(each) and each.returns:
            found[name] = ast.unparse(each.returns), plain(ast.get_docstring(each) or "")
    return found


def _assignments(body: list[ast.stmt]) -> Iterator[tuple[str, str, str]]:
    """Name, type with default, and the text below it, of each assignment."""
    for node, after in pairwise([*body, None]):
        if isinstance(node, ast.AnnAssign):
            target, form = node.target, ast.unparse(node.annotation)
            if node.value is not None and isinstance(target, ast.Name):
                form += " = " + _FACTORY.sub(r"\1()", ast.unparse(node.value))
        elif isinstance(node, ast.Assign):
            target, form = node.targets[0], ""  # type: ignore[assignment]
        else:
            continue
        says = after.value.value if isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant) else ""
        yield ast.unparse(target).removeprefix("self."), form, plain(str(says))


def _signature(name: str, node: Function, module: str) -> str:
    def parameter(each: ast.arg, default: ast.expr | None = None, stars: str = "") -> str:
        text = stars + each.arg + (f": {ast.unparse(each.annotation)}" if each.annotation else "")
        return text if default is None else f"{text} = {_default(default, module)}"

    given = node.args
    by_place = [*given.posonlyargs, *given.args]
    defaults = [*[None] * (len(by_place) - len(given.defaults)), *given.defaults]
    words = [parameter(*each) for each in zip(by_place, defaults, strict=True)]
    if given.posonlyargs:
        words.insert(len(given.posonlyargs), "/")
    if given.vararg or given.kwonlyargs:
        words.append(parameter(given.vararg, stars="*") if given.vararg else "*")
    words += [parameter(*each) for each in zip(given.kwonlyargs, given.kw_defaults, strict=True)]
    if given.kwarg:
        words.append(parameter(given.kwarg, stars="**"))
    words = [word for word in words if word not in {"self", "cls"}]
    if node.name == "__init__":
        before, after = f"class {name}(", ")"
    else:
        before = f"{'async ' if isinstance(node, ast.AsyncFunctionDef) else ''}def {name}("
        after = f") -> {ast.unparse(node.returns)}" if node.returns else ")"
    text = before + ", ".join(words) + after
    if len(text) > LINE_CHARS_MAX:
        text = "\n".join([before, *(f"    {word}," for word in words), after])
    return _block(text)


def _default(node: ast.expr, module: str) -> str:
    """A constant's value in place of its name, which readers cannot look up. ``...`` stands for "not given"."""
    if not isinstance(node, ast.Name):
        return ast.unparse(node)
    value = vars(sys.modules[module]).get(node.id)
    if isinstance(value, type) or value is Any:
        return node.id
    return repr(value) if isinstance(value, int | float | str) else "..."


def _block(code: str) -> str:
    """The tests run blocks of ``python``, and leave those of ``py`` alone."""
    return f"```py\n{code.strip()}\n```"


def _docstring(thing: object, without: tuple[str, ...] = ()) -> Iterator[str]:
    summary, found = sections(thing) if thing.__doc__ else ("", {})
    summary = _MODULE.sub(rf"[\g<0>](../../{thing.__module__.replace('.', '/')}.py)", summary)
    for number, part in enumerate(_CODE.split(f"{summary}\n")):
        if number % 2:
            yield _block(dedent(part))
        else:
            yield from (_paragraph(each) for each in part.split("\n\n"))
    for title, items in found.items():
        if title in without:
            continue
        if "" in items:
            yield f"**{title}:** {items['']}"
        else:
            first = {"Args": "argument", "Class arguments": "class argument"}
            titles = (first[title], "what it is") if title in first else (title.lower(), "when")
            yield table(titles, ((f"`{item}`", says) for item, says in items.items()))


def _paragraph(text: str) -> str:
    """One line, or one for each item of a list."""
    return "\n".join(plain(each) for each in re.split(r"\n\s*(?=\* )", text))
