"""`Participant` as its users meet it: what `help` shows, and its settings, which `ParticipantConfig` holds."""

import inspect
from dataclasses import MISSING, fields

import pytest

from docs.generate.text import described, sections
from participant import Agent, Participant, ParticipantConfig
from protocol.errors import ConfigError

FOR_USERS = {
    "address",
    "agents",
    "answer",
    "busy",
    "dead_letters",
    "dry_run",
    "effects",
    "events",
    "incarnation",
    "ingest",
    "ingest_nowait",
    "leave",
    "outgoing_bytes",
    "parked",
    "prune_effects",
    "questions",
    "record_ns_max",
    "retrying",
    "session",
    "settle",
    "statistics",
    "wait_idle",
    "wait_member",
    "wait_quiet",
    "run",
    "stopped",
    "resume_agent",
    "retry_dead_letters",
    "drop_dead_letters",
    "call",
    "forget_agent",
    "cancel",
    "stream",
    "http_address",
    "abort",
    "undo",
    "redo",
    "copy",
    "client",
    "task",
}
SETTINGS = {field.name: field for field in fields(ParticipantConfig)}


def test_help_shows_what_users_call_and_nothing_else() -> None:
    assert {name for name in dir(Participant) if not name.startswith("_")} == FOR_USERS
    for name in FOR_USERS:
        assert inspect.getdoc(getattr(Participant, name)), name


def test_each_setting_is_an_argument_with_its_type_and_default() -> None:
    taken = inspect.signature(Participant).parameters
    for name, field in SETTINGS.items():
        default = inspect.Parameter.empty if field.default is MISSING else field.default
        if name in {"id", "cluster", "durability"}:
            default = ""  # `folder` may say them
        if name == "database":
            default = None  # the environment may say it
        assert taken[name].default == default, name
        # An argument may take more spellings than the setting keeps, such as "10m".
        wanted = "Literal['', 'epoch', 'turn']" if name == "durability" else field.type
        assert set(taken[name].annotation.split(" | ")) >= set(wanted.split(" | ")), name
        assert taken[name].kind is inspect.Parameter.KEYWORD_ONLY


def test_each_argument_is_described_exactly_once() -> None:
    arguments = sections(Participant)[1]["Args"]
    settings = described(ParticipantConfig)
    assert sorted([*arguments, *settings, "unknown"]) == sorted(inspect.signature(Participant).parameters)
    assert all(settings.values())


def test_each_setting_reaches_the_configuration() -> None:
    given = {
        "id": "one",
        "cluster": "shop",
        "coordinators": ["c1:7400"],
        "transport": "mqtts://broker:8883",
        "mqtt_ca_file": "ca",
        "mqtt_cert_file": "cert",
        "mqtt_key_file": "key",
        "store": "memory:x",
        "local": "here",
        "durability": "turn",
        "effects": "redis://r:6379",
        "settled_ledgers": ["gone"],
        "ca_file": "authority",
        "secret_file": "secret",
        "listen": "127.0.0.1:1",
        "advertise": "127.0.0.1:2",
        "targets": ["two"],
        "allow_cloudpickle": True,
        "max_concurrent_epochs": 7,
        "recording_bytes_max": 8,
        "in_flight_bytes_max": 9,
        "input_log_bytes_max": 10,
        "allow_lost_input": True,
        "idle_after": 11,
        "own_checkpoints": 12_000,
        "expire_keys": True,
        "keep_tokens": 60,
        "max_steps": 13,
        "new_kinds": ["wallet"],
        "log": "postgresql://db:5432/shop",
    }
    assert {*given, "secret", "database", "strict"} == set(SETTINGS), "strict has only one value"
    assert all(value != SETTINGS[name].default for name, value in given.items()), "else nothing is shown"
    config = Participant(**given).config
    assert {name: getattr(config, name) for name in given} == given
    secret = bytes(range(32))
    assert Participant(id="one", cluster="shop", store="memory:x", secret=secret).config.secret == secret
    assert Participant(database=given["log"]).config.database == given["log"]


@pytest.mark.parametrize(
    ("wrong", "answer"),
    [
        ({"listne": "127.0.0.1:0"}, "listne: is not a setting of a participant; did you mean listen"),
        ({"sink": ()}, "sink: is not a setting of a participant; did you mean sinks"),
        ({"colour": "red"}, "colour: is not a setting of a participant$"),
        ({"coordinators": "c1:7400"}, r"coordinators: expected a list, got the string 'c1:7400'; use \['c1:7400'\]"),
        ({"new_kinds": "wallet"}, "new_kinds: expected a list of names"),
        ({"new_kinds": [Agent]}, "new_kinds: expected a list of names"),
        ({"targets": "two"}, "targets: expected a list, got the string 'two'"),
    ],
)
def test_unknown_or_misspelled_setting_is_refused(wrong: dict[str, object], answer: str) -> None:
    class Shop(Agent, kind="shop-of-settings"):
        pass

    with pytest.raises(ConfigError, match=answer):
        Participant(Shop("main"), id="one", cluster="shop", store="memory:x", secret=bytes(range(32)), **wrong)
