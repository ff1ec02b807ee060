"""What the API answers with: JSON documents, as the functions and classes that make them say.

A function's document is its largest dictionary. The comment behind a key, or above it, says what the key means.
"""

from __future__ import annotations

import ast
import inspect
import io
import re
import tokenize
from contextlib import suppress
from functools import reduce
from importlib import import_module
from textwrap import dedent
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final

from docs.generate.text import anchor, described, plain, sections, table

if TYPE_CHECKING:
    from collections.abc import Iterator


TITLES: Final = {
    "views.epoch_full": "epoch",
    "views.epoch_short": "epoch in a list",
    "views.fork_of": "origin of a fork",
    "views.counts": "epochs in numbers",
    "views._member": "part of a member",
    "views._abort": "abort",
    "blame.why": "reasons",
    "waiting_agents.participant": "waiting at a participant",
    "waiting_agents.document": "waiting",
    "stored_epochs._read_agents": "agent in a list of an epoch",
    "operator_requests.agents": "agent",
    "operator_requests.listing": "page",
    "agent_messages._take": "taken message",
    "shown.shown_effect": "effect",
    "shown.shown_question": "question",
    "history._turn": "turn",
    "reader.document": "agent in an epoch",
    "reader.shown_message": "message",
    "reader.shown_letter": "dead letter",
    "dead_letters._decide": "retry or drop",
    "reader.shown_step": "finished step",
    "reader.shown_question": "open question",
    "reader.shown_output": "held output",
}
"""What people call a document; others are called as what makes them."""


class Answers:
    """All documents that something on the page links to."""

    def __init__(self) -> None:
        self._makers: dict[str, Any] = {}

    def linked(self, text: str, module: dict[str, Any]) -> str:
        """A text in which each name of a function or class that makes a document is a link to that document.

        Args:
            text: Names are dotted paths from the module or from a package on: `views.epoch_short`.
            module: The globals of the function whose text it is.
        """

        def link(found: re.Match[str]) -> str:
            maker = _named(found[1], module)
            return found[0] if maker is None else self.link(maker)

        return re.sub(r"`([A-Za-z_.]+)`", link, text)

    def link(self, maker: Any) -> str:  # noqa: ANN401 - a function or class
        """A link to what the page says of its document."""
        name = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", maker.__name__).replace("_", " ").lower()
        title = TITLES.get(f"{maker.__module__.rpartition('.')[2]}.{maker.__name__}", name)
        assert self._makers.setdefault(title, maker) is maker, f"two documents are called {title}"
        return f"[{title}](#{anchor(title)})"

    def text(self) -> str:
        """What each document has. One that another one links to comes in, too."""
        done: dict[str, str] = {}
        while left := sorted(self._makers.keys() - done.keys()):
            for title in left:
                maker = self._makers[title]
                rows = self._of_class(maker) if inspect.isclass(maker) else self._of_function(maker)
                summary = plain(sections(maker)[0].partition("\n\n")[0])
                done[title] = f"\n### {title}\n\n{summary}\n\n{table(('key', 'what it is'), rows)}"
        return "".join(done[title] for title in sorted(done))

    def _of_class(self, maker: type) -> Iterator[tuple[str, str]]:
        module = vars(import_module(maker.__module__))
        for name, text in described(maker).items():
            kinds = (module.get(word) for word in re.findall(r"\w+", str(maker.__annotations__[name])))
            links = (self.link(each) for each in kinds if hasattr(each, "__struct_fields__"))
            yield f"`{name}`", " ".join([text.replace("None:", "null:"), *(f"({each})" for each in links)]).strip()

    def _of_function(self, maker: FunctionType) -> Iterator[tuple[str, str]]:
        source = dedent(inspect.getsource(maker))
        comments = {  # one that has a line for itself is of the next one
            token.start[0] + token.line.lstrip().startswith("#"): token.string.removeprefix("# ").partition("  # ")[0]
            for token in tokenize.generate_tokens(io.StringIO(source).readline)
            if token.type == tokenize.COMMENT and not token.string.startswith("# noqa")
        }
        found = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Dict)]
        document = max(found, key=lambda node: len(node.keys))
        yield from self._rows(document, comments, maker.__globals__, "")

    def _rows(
        self, node: ast.Dict, comments: dict[int, str], module: dict[str, Any], prefix: str
    ) -> Iterator[tuple[str, str]]:
        for key, value in zip(node.keys, node.values, strict=True):
            links = [self.link(called) for each in ast.walk(value) if (called := _maker(each, module)) is not None]
            if key is None and links:
                yield "", f"all of {', '.join(links)}"
            if not isinstance(key, ast.Constant):
                continue  # the text that links here names it
            path = f"{prefix}{key.value!s}"
            says = comments.get(key.lineno, "")
            yield f"`{path}`", " ".join([says, *(f"({each})" for each in links)]).strip()
            inner = next((each for each in ast.walk(value) if isinstance(each, ast.Dict) and each.keys), None)
            if inner is not None:
                yield from self._rows(inner, {**comments, key.lineno: ""}, module, f"{path}.")


def _maker(node: ast.AST, module: dict[str, Any]) -> FunctionType | None:
    """The function that a call calls, if it makes a document."""
    called = _named(ast.unparse(node.func), module) if isinstance(node, ast.Call) else None
    if isinstance(called, FunctionType) and str(called.__annotations__.get("return")).startswith("dict[str, Any]"):
        return called
    return None


def _named(path: str, module: dict[str, Any]) -> Any:  # noqa: ANN401 - a function, a class or None
    """What a dotted path names."""
    first, *rest = path.split(".")
    found = module.get(first)
    for length in range(len(rest), 0, -1) if found is None else ():
        with suppress(ImportError):
            found, rest = import_module(".".join([first, *rest[: length - 1]])), rest[length - 1 :]
            break
    found = reduce(lambda owner, name: getattr(owner, name, None), rest, found)
    return found if inspect.isfunction(found) or inspect.isclass(found) else None
