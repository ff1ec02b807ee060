"""Code reads fields, and sentences are for people: no decision of the product depends on the wording of a message.

A match is found by either of its sides:

* It searches a *sentence*: a value that is named like one, such as ``letter.reason`` or ``str(error)``.
* It looks for a *phrase*: a text of several words, which may stand in a constant of any module.

Some stored names, types, headers and keys have several words too. They are identifiers, and may be compared. So may a
code, as in ``turn.cause == "diverged"``. The test goes by names, so it misses one word in a variable called ``text``.
"""

import ast
import gc
import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = ("cleancut", "coordinator", "participant", "protocol")

OWN = {
    "An earlier release has stored or sent only the sentence. It is mapped here.": {
        "cleancut.adapters.tools:_tool_of_old_record",
        "coordinator.ledger.records:_loss_of_old_record",
        "coordinator.ledger.records:_purpose_of_old_record",
        "participant.runtime.network.connection.client:_refused",
        "protocol.calls:cause_of_old_record",
        "protocol.epochs.journal:state_of_old_record",
        "protocol.history.records:had_no_effect",
    },
    "Likewise, and the rule `tell` records these words as a step's result. What a tool has returned is exempt.": {
        "cleancut.adapters.tools:unfinished_in",
    },
    "It is one of three stored codes of a mark, and happens to have two words. Nobody is shown it.": {
        "participant.agents.mailbox.cancelling:has_cleaned_up",
    },
    "The failure comes as a line of the checked program's log, and the match only chooses the advice.": {
        "participant.testing.check.run:of_copy",
    },
    "The sentence is the subject: an operator's filter --why, and the check of a store's messages.": {
        "coordinator.cli.commands.agents.steps_bulk:matches",
        "protocol.storage.conformance:_illegal_keys_are_refused",
    },
}
"""The functions that may match one of Cleancut's own sentences, by reason."""
FOREIGN = {
    "CPython": {
        "participant.agents.failures.misuse:awaits_plain_result",
        "participant.agents.steps.options:_signature",
        "coordinator.config:_toml_hint",
        "protocol.epochs.contents:_decode_state",
    },
    "click": {"coordinator.cli.root:_report_usage_error"},
    "decoders and SQL drivers": {"protocol.outages:_blames_the_record", "participant.sinks.sql:_refusing_wrong_rows"},
    "LangGraph": {"cleancut.langgraph.agent:_invoke", "cleancut.langgraph.sync_nodes:_would_work_on_loop"},
    "model providers": {"cleancut.adapters.failures:failure_of"},
    "msgspec and pydantic": {
        "participant.state.encoding.json_schema:_of_msgspec",
        "participant.state.encoding.json_schema:_of_pydantic",
        "participant.state.encoding.json_schema:explain_invalid",
    },
    "object stores": {"protocol.storage.bucket_client:_failure", "protocol.storage.hdfs:_sync"},
    "OpenSSL and sockets": {
        "coordinator.runtime.raft.tls:explained",
        "coordinator.runtime.raft.transport:_count_refused",
        "participant.runtime.network.transports.mqtt:_connect",
    },
    "PostgreSQL": {
        "coordinator.cli.sources.database_mode:cluster",
        "protocol.postgres.connection:explain",
        "protocol.postgres.connector:_options_of",
        "protocol.postgres.logins:is_refusal",
        "protocol.postgres.witness:_read_site",
    },
    "Redis": {"cleancut.streams.redis_source:_explained", "cleancut.streams.redis_source:_extent"},
    "SQLite": {
        "coordinator.runtime.sink_fences:raise_to",
        "participant.runtime.execution.transactions.with_sqlalchemy:begin",
        "participant.sinks.file:_transact",
    },
}
"""The functions that match the text of another program's error, by its source."""

PHRASE = re.compile(r"[A-Za-z]{2}[,:;]? [a-z]{2}")
SENTENCE = re.compile(r"(?:\w*_)?(?:reason|cause|why|problem|sentence|detail|warning|refusal|advice)")
ERROR = re.compile(r"(?:\w*_)?(?:error|failure|exc)")
IDENTIFIER = re.compile(r"(?:\w*_)?(?:name|type|kind|key|notes)")
TEXT = re.compile(r"(?:\w*_)?(?:text|message|line)")
SEARCHES = {"startswith", "endswith", "find", "rfind", "index", "partition", "rpartition"}
REGEX_SEARCHES = {"search", "match", "prefixmatch", "fullmatch", "findall", "finditer"}
METHODS = SEARCHES | REGEX_SEARCHES
LEAVES = {ast.Name, ast.Constant, ast.Load, ast.Store}


class Module:
    """The comparisons and calls of a module, with the constants that it defines and imports."""

    def __init__(self, source, load):
        tree = ast.parse(source)
        self._load = load
        self._constants = {}
        self._formats = {}
        """The f-strings that functions return."""
        self._imports = {}
        for node in tree.body:
            match node:
                case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value) if value:
                    self._constants[name] = value
                case ast.FunctionDef(name, body=[*_, ast.Return(ast.JoinedStr() as value)]):
                    self._formats[name] = value
        self._candidates = []
        self._functions = []
        for node in walk(tree):
            kind = type(node)
            if kind is ast.Call:
                if getattr(node.func, "attr", "") in METHODS:
                    self._candidates.append(node)
            elif kind in {ast.Compare, ast.Match}:
                self._candidates.append(node)
            elif kind in {ast.FunctionDef, ast.AsyncFunctionDef}:
                self._functions.append((node.name, range(node.lineno, node.end_lineno + 1)))
            elif kind is ast.ImportFrom:
                self._imports |= {alias.asname or alias.name: (node.module, alias.name) for alias in node.names}

    def texts(self, node):
        """Yield the pieces of text that an expression is made of."""
        match node:
            case ast.Constant(str(text)):
                yield text
            case ast.Name(name) if name in self._constants:
                yield from self.texts(self._constants[name])
            case ast.Name(name) if name in self._imports:
                yield from self._texts_in(*self._imports[name])
            case ast.Attribute(ast.Name(name), constant) if name in self._imports:
                yield from self._texts_in("{}.{}".format(*self._imports[name]), constant)
            case ast.Call(ast.Attribute(ast.Name("re"), "compile"), [pattern, *_]):
                yield from self.texts(pattern)
            case ast.JoinedStr() | ast.FormattedValue() | ast.BinOp() | ast.IfExp() | ast.Starred():
                for child in ast.iter_child_nodes(node):
                    yield from self.texts(child)
            case ast.Tuple(items) | ast.List(items) | ast.Set(items):
                for item in items:
                    yield from self.texts(item)

    def _texts_in(self, name, constant):
        module = self._load(name)
        return module.texts(ast.Name(constant)) if module else ()

    def matches(self):
        """Yield the name of the enclosing function and the line of each match on a sentence."""
        for node in filter(self._is_match, self._candidates):
            yield next((name for name, lines in self._functions if node.lineno in lines), ""), node.lineno

    def _is_match(self, node):
        match node:
            case ast.Call(_, [ast.Constant("\n")]):
                return False  # it only finds lines
            case ast.Call(ast.Attribute(subject, method), [wanted, *_]) if method in SEARCHES:
                return self._is_search(subject, wanted)
            case ast.Call(ast.Attribute(ast.Name("re"), method), [wanted, subject, *_]) if method in REGEX_SEARCHES:
                return self._is_search(subject, wanted)
            case ast.Call(ast.Attribute(wanted, method), [subject, *_]) if method in REGEX_SEARCHES:
                return self._is_search(subject, wanted)
            case ast.Compare(left, [ast.In() | ast.NotIn()], [right]):
                # A constant in anything but a text is a key in a collection.
                is_text = is_error(right) or is_named(TEXT, right) or isinstance(left, ast.Constant | ast.JoinedStr)
                return is_sentence(right) or (is_text and self._is_phrase(left)) or self._is_equality(left, right)
            case ast.Compare(left, [ast.Eq() | ast.NotEq()], [right]):
                return self._is_equality(left, right) or self._is_equality(right, left)
            case ast.Match(subject, cases):
                values = (part for case in cases for part in ast.walk(case.pattern) if isinstance(part, ast.MatchValue))
                return any(self._is_equality(subject, part.value) for part in values)
        return False

    def _is_search(self, subject, wanted):
        if is_sentence(subject) or is_error(subject):
            return True
        return self._is_phrase(wanted) and not any(is_named(IDENTIFIER, part) for part in ast.walk(subject))

    def _is_equality(self, subject, wanted):
        match wanted:
            case ast.Call(ast.Name(name)) if name in self._formats:
                wanted = self._formats[name]
        is_composed = isinstance(wanted, ast.JoinedStr) and not is_named(IDENTIFIER, subject)
        return (is_composed or is_sentence(subject)) and self._is_phrase(wanted)

    def _is_phrase(self, node):
        return any(PHRASE.search(text) for text in self.texts(node))


def walk(tree):
    """Like `ast.walk`, but it skips most leaves, and takes half the time."""
    nodes = [tree]
    for node in nodes:
        for value in vars(node).values():
            if type(value) is list:
                nodes += [item for item in value if isinstance(item, ast.AST)]
            elif isinstance(value, ast.AST) and type(value) not in LEAVES:
                nodes.append(value)
    return nodes


def is_named(pattern, node):
    """Whether the variable, attribute or key that an expression reads has such a name."""
    match node:
        case ast.Name(name) | ast.Attribute(_, name) | ast.Subscript(_, ast.Constant(str(name))):
            return bool(pattern.fullmatch(name))
        case ast.Call(ast.Name("field") | ast.Attribute(_, "get"), [*_, ast.Constant(str(name))]):
            return bool(pattern.fullmatch(name))
    return False


def is_error(node):
    return is_named(ERROR, node)


def is_sentence(node):
    match node:
        case ast.Call(ast.Name("str" | "repr" | "describe"), [value]):
            return any(is_error(part) or is_sentence(part) for part in ast.walk(value))
        case ast.Call(ast.Attribute(value, "lower" | "strip"), []):
            return is_sentence(value)
        case ast.Attribute(value, "message"):
            return is_error(value)
    return is_named(SENTENCE, node)


@cache
def product_module(name):
    path = ROOT / f"{name}".replace(".", "/")
    source = path.with_suffix(".py") if path.with_suffix(".py").is_file() else path / "__init__.py"
    return Module(source.read_text(encoding="utf-8"), product_module) if source.is_file() else None


@pytest.fixture
def without_collections():
    """Collections would take a third of the time, and syntax trees have no cycles."""
    gc.disable()
    yield
    product_module.cache_clear()
    gc.enable()


@pytest.mark.usefixtures("without_collections")
def test_the_product_matches_no_sentence():
    found = {}
    for package in PACKAGES:
        for path in (ROOT / package).rglob("*.py"):
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
            for function, line in product_module(name).matches():
                found[f"{name}:{function}"] = f"{path.relative_to(ROOT)}:{line}"
    allowed = set().union(*OWN.values(), *FOREIGN.values())
    assert sorted(found[place] for place in found.keys() - allowed) == [], "give the error or outcome a field"
    assert sorted(allowed - found.keys()) == [], "these exceptions are no longer needed"


def matches_in(statement):
    """The matches in a function with this statement, in a module that has constants and imports others."""
    other = Module('GONE: Final = "its agent is gone"\nPACKS = "packs/"\nCLEANUP = "tidying up"', {}.get)
    source = f"""
from app import texts
from app.texts import CLEANUP, GONE as LOST, PACKS
PATTERN = re.compile(r"epoch (\\d+) is the newest")
PREFIXES = (LOST, "x")
def go_on(line):
    return f"continue with {{line.name}}"
def decide():
    {statement}
"""
    return [function for function, _ in Module(source, {"app.texts": other}.get).matches()]


@pytest.mark.parametrize(
    "statement",
    [
        'step.reason.startswith("queued")',
        'said.endswith("is gone")',
        "said.startswith(PREFIXES)",
        "said.startswith(texts.GONE)",
        "PACKS in cause",
        '"locked" not in str(error.orig)',
        '"reset" in last_reason.lower()',
        '"silent" in str(field(document, "cause"))',
        '"silent" in row["why"]',
        '"password" in failure.message',
        'f"workspace of {name} " in said',
        "LOST in text",
        "any(words in str(run.broken or error) for words in wanted)",
        'error.startswith("LocalProtocolError")',
        'str(error).partition(": ")',
        "answer.reason == LOST",
        '"closed by the peer" != self._reason',
        "answer.reason in {LOST, None}",
        "wanted == go_on(recorded)",
        "PATTERN.search(said)",
        're.match(r"\\d+", failure)',
        'match reason:\n        case "its agent is gone": pass',
    ],
)
def test_a_match_on_a_sentence_is_found(statement):
    assert matches_in(statement) == ["decide"]


@pytest.mark.parametrize(
    "statement",
    [
        "key.startswith(PACKS)",
        'path.endswith((".json", ".tmp"))',
        'agent.startswith(f"{kind}/")',
        'step.name.startswith("round of ")',
        'reason.partition("\\n")',
        '"ids" in body',
        '"differences" in error',
        "CLEANUP in message.headers",
        "header[0] == CLEANUP",
        'headers["Authorization"].startswith("Bearer ")',
        'turn.cause == "diverged"',
        'error.code in {"wrong-token", "wrong-role"}',
        "reason != last_reason",
        're.fullmatch("[0-9a-f]{32}", token)',
        'log.warning("%s is gone", reason.removeprefix(LOST))',
    ],
)
def test_identifiers_and_codes_may_be_matched(statement):
    assert matches_in(statement) == []


SCRIPT_SENTENCE = r"\.(?:reason|cause|why|problem|sentence|detail|warning|hint)\b|\b(?:error|failure)\??\.message"
SCRIPT_MATCH = re.compile(
    rf"(?:{SCRIPT_SENTENCE})(?:\??\.(?:startsWith|endsWith|includes|indexOf|match|search|split)\(| [=!]== \"[^\"]* )"
    rf"|\.(?:test|exec)\([\w.?]*(?:{SCRIPT_SENTENCE})"
)


def test_the_web_ui_matches_no_sentence():
    scripts = [path for path in (ROOT / "coordinator/runtime/api/web").rglob("*.js") if "vendor" not in path.parts]
    assert scripts
    assert [path.name for path in scripts if SCRIPT_MATCH.search(path.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize(
    ("code", "is_match"),
    [
        ('row.reason.startsWith("queued")', True),
        ('error.message?.includes("epoch")', True),
        ("/epoch (.*)/.exec(row.failure.cause)", True),
        ('row.why === "it is gone"', True),
        ('row.cause === "diverged"', False),
        ('turn.source.startsWith("outside/")', False),
    ],
)
def test_a_scripts_match_on_a_sentence_is_found(code, is_match):
    assert bool(SCRIPT_MATCH.search(code)) == is_match
