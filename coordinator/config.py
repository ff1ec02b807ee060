"""A coordinator's settings, loaded from a TOML file, ``CLEANCUT_*`` environment variables and flags.

Later sources override earlier ones. An unknown key is an error that suggests the closest valid one, so a typo never
falls back to a default. Paths in a file are relative to that file. Secrets are referenced only by file name, so the
settings are safe to print.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import MISSING, dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from coordinator.policy import FIRST_POLICY, PolicySettings
from coordinator.retention import DEFAULT, Retention
from protocol.errors import ConfigError
from protocol.ids import ClusterName, CoordinatorId, check_name
from protocol.limits import FENCES_MAX
from protocol.settings import (
    address_text,
    bare,
    read_address,
    read_choice,
    read_host,
    read_list,
    read_location,
    read_path,
    read_pem_path,
    read_setting,
    read_text_file,
)
from protocol.system.loopback import is_loopback

if TYPE_CHECKING:
    from collections.abc import Iterable

STORE_FENCE: Final = "store"
"""Name of the fence that every cluster has: its object store."""
COORDINATORS_MAX: Final = 7
"""Members of one Raft group. More of them only make each commit slower."""
TIMINGS: Final = ("normal", "slow")
"""Presets of Raft's timeouts: ``slow`` for loaded machines and slow networks."""
LOG_LEVELS: Final = ("debug", "info", "warning", "error")
ENV_PREFIX: Final = "CLEANCUT_"
_ENV_OF_OTHERS: Final = (
    "CLEANCUT_COORDINATORS",
    "CLEANCUT_TOKEN_FILE",
    "CLEANCUT_DIR",
    "CLEANCUT_CA",
    "CLEANCUT_FAILPOINTS",
    "CLEANCUT_ALLOW_FAILPOINTS",
)
"""Variables used by the CLI or by tests, which must not be reported as misspelled settings."""


class Address(NamedTuple):
    """``host:port``; an IPv6 host stands in brackets."""

    host: str
    port: int

    def __str__(self) -> str:
        return address_text(self.host, self.port)

    @property
    def is_target(self) -> bool:
        """Whether others can connect to it, as they cannot to port 0 or to "all interfaces"."""
        return self.port != 0 and self.host not in {"0.0.0.0", "::"}  # noqa: S104 - it is only compared


HTTP_DEFAULT: Final = Address("127.0.0.1", 7400)
RAFT_DEFAULT: Final = Address("127.0.0.1", 7500)
POLICY_DEFAULT: Final = FIRST_POLICY


@dataclass(frozen=True, kw_only=True, slots=True)
class PeerConfig:
    """Addresses under which the others reach one coordinator of the group."""

    raft: Address
    """Where the others connect to its `raft`."""
    http: Address
    """Where its API is reached."""


@dataclass(frozen=True, kw_only=True, slots=True)
class TlsConfig:
    """Files of this coordinator for raft's mutual TLS; written by ``cleancut keys init``."""

    ca: Path
    """Certificate of the cluster's own authority."""
    cert: Path
    """This coordinator's certificate; its common name is the coordinator's id."""
    key: Path
    """Its private key."""


@dataclass(frozen=True, kw_only=True, slots=True)
class HttpTlsConfig:
    """The API's HTTPS files. Either all coordinators of a group use HTTPS, or none does."""

    cert: Path
    """Certificate for the hosts under which the API is addressed; with its chain, if it has one."""
    key: Path
    """Its private key."""
    ca: Path | None = None
    """Authority that has signed the other coordinators' certificates. Without it: the one of `[tls]`, else what this
    machine trusts."""


@dataclass(frozen=True, kw_only=True, slots=True)
class CoordinatorConfig:
    """Settings of one coordinator. Cross-field checks run here, so an instance is a working combination."""

    id: CoordinatorId
    """Name of this coordinator in the group."""
    cluster: ClusterName
    """Name of the cluster."""
    data_dir: Path
    """Folder of this coordinator alone, for its part of the replicated log."""
    store: str
    """Where epochs are kept: a folder, ``s3://bucket/prefix`` or another store's URL. All coordinators and participants
    share it."""
    http: Address = HTTP_DEFAULT
    """Where the API listens. Port 0 takes a free one, for a single coordinator."""
    raft: Address = RAFT_DEFAULT
    """Where the other coordinators connect. A single coordinator does not use it."""
    peers: Mapping[str, PeerConfig] = field(default_factory=dict)
    """All coordinators of the group at its first start, by id. This one may be named, too, if the others reach it under
    other addresses than it listens on. As a variable or flag: ``c1=host:raftport:httpport,c2=...``."""
    secret_file: Path
    """File with the cluster's secret, which all keys and tokens are derived from."""
    tls: TlsConfig | None = None
    """Certificates for the connections between coordinators. Required if there is more than one."""
    http_tls: HttpTlsConfig | None = None
    """Certificates with which the API speaks HTTPS. Required if `http` is not on loopback, unless `allow_plain_http` is
    set."""
    allow_plain_http: bool = False
    """Let the API speak plain HTTP beyond loopback. Tokens and state can then be read on the way: only for private
    networks, and behind a proxy that adds TLS."""
    policy: PolicySettings = POLICY_DEFAULT
    """The initial policy of a new cluster: when epochs are taken, and what follows a crash. Later changes win."""
    retention: Retention | None = None
    """The ``keep_...`` settings of the table ``policy``; None: it has none."""
    timing: str = "normal"
    """Timeouts between coordinators: ``normal``, or ``slow`` for loaded machines and high-latency networks."""
    rejoin: bool = False
    """Set this if the coordinator's folder was lost while the others are running. It then catches up before it votes.
    Ignored unless the folder is empty. Never set it at a group's first start: all would wait for each other."""
    join: bool = False
    """Set by `cleancut coordinators add`: this coordinator joins a running group and never creates one. `peers` only
    says where to find the group. Leave it set."""
    lease_ms: int = 0
    """Overrides the policy's `silence_timeout_ms` while this coordinator leads. At least 1000; 0: no override."""
    fences: Mapping[str, str] = field(default_factory=dict)
    """Sinks that are notified of a rollback before any agent is restored, so that they reject stale processes. Name ->
    location: ``file:/path`` of a `FileSink`, ``sqlite:/path#sink`` of a `SqlSink`, or a URL that accepts
    ``PUT {"incarnation": n}``. Must match on all coordinators. As a variable: ``name=location,name=location``."""
    hosts: tuple[str, ...] = ()
    """Further host names under which the API may be addressed. Requests for other names are refused."""
    log_json: bool = False
    """One JSON document per log line instead of text."""
    log_level: str = "info"
    """``debug`` logs every epoch phase; ``info`` commands and membership changes; ``warning`` and ``error`` only
    problems."""

    def __post_init__(self) -> None:
        check_name("id", self.id)
        check_name("cluster", self.cluster)
        if not self.store:
            raise ConfigError("store", "is empty: specify the folder that holds the epochs")
        if self.timing not in TIMINGS:
            raise ConfigError("timing", f"{self.timing!a} is not one of {', '.join(TIMINGS)}")
        if self.lease_ms != 0:
            _whole_number("lease_ms", self.lease_ms, 1_000)
        for name in ("log_json", "allow_plain_http", "rejoin", "join"):
            if not isinstance(getattr(self, name), bool):
                raise ConfigError(name, "must be true or false")
        if self.http_tls is None and not self.allow_plain_http and not is_loopback(self.http.host):
            raise ConfigError(
                "http",
                f"{self.http} is not on loopback, and without TLS tokens would cross the network in the clear: set "
                "[http_tls] cert and key (`cleancut keys init` makes them), "
                "or allow_plain_http = true on a private network",
            )
        for name in self.peers:
            check_name("coordinator", name)
        for name in self.fences:
            if check_name("fence", name) == STORE_FENCE or len(self.fences) >= FENCES_MAX:
                raise ConfigError(f"fences.{name}", f"at most {FENCES_MAX - 1} fences, and none named {STORE_FENCE}")
        self._check_group()

    def _check_group(self) -> None:
        members = sorted({self.id, *self.peers})
        if len(members) > COORDINATORS_MAX:
            raise ConfigError(
                "peers", f"{len(members)} coordinators; at most {COORDINATORS_MAX} are allowed in a group"
            )
        if len(members) == 1:
            if self.rejoin or self.join:
                raise ConfigError(
                    "join" if self.join else "rejoin",
                    "needs peers: a single coordinator has no other to copy the data from",
                )
            return
        if self.tls is None:
            raise ConfigError(
                "tls", "is required with more than one coordinator; `cleancut keys init` makes the certificates"
            )
        if self.http.port == 0 or self.raft.port == 0:
            raise ConfigError("http" if self.http.port == 0 else "raft", "port 0 needs a coordinator without peers")
        seen: dict[Address, str] = {}
        for name in members:
            peer = self.member(name)
            for endpoint, address in (("raft", peer.raft), ("http", peer.http)):
                if address.port == 0:
                    raise ConfigError(f"peers.{name}.{endpoint}", f"{address} has port 0; others must know the port")
                if address in seen:
                    raise ConfigError(f"peers.{name}.{endpoint}", f"{address} is also {seen[address]}")
                seen[address] = f"{name}'s {endpoint}"

    @property
    def members(self) -> tuple[CoordinatorId, ...]:
        """Ids of the whole group, this one included, sorted."""
        return tuple(CoordinatorId(name) for name in sorted({self.id, *self.peers}))

    @property
    def raft_tls(self) -> TlsConfig:
        """`tls`, which a single coordinator lacks, or else where `cleancut coordinators add` puts its certificate."""
        beside = self.secret_file.parent / "tls"
        return self.tls or TlsConfig(
            ca=beside / "ca.pem", cert=beside / f"{self.id}.pem", key=beside / f"{self.id}.key"
        )

    def member(self, name: str) -> PeerConfig:
        """How `name` is reached by the others."""
        known = self.peers.get(name)
        if known is not None:
            return known
        if name != self.id:
            raise KeyError(name)
        return PeerConfig(raft=self.raft, http=self.http)


# --- reading --------------------------------------------------------------------------------------------------------

_SIMPLE: Final = (
    "id",
    "cluster",
    "data_dir",
    "store",
    "http",
    "raft",
    "secret_file",
    "timing",
    "lease_ms",
    "hosts",
    "log_json",
    "allow_plain_http",
    "rejoin",
    "join",
    "log_level",
)
_TABLES: Final[dict[str, tuple[str, ...]]] = {
    "tls": tuple(setting.name for setting in fields(TlsConfig)),
    "http_tls": tuple(setting.name for setting in fields(HttpTlsConfig)),
    "policy": (*POLICY_DEFAULT.document(), *DEFAULT.document()),
}
_CHOICES: Final = {"timing": TIMINGS, "log_level": LOG_LEVELS}
_DEPTH_MAX: Final = 16
_DOTS_MAX: Final = 1_000
"""The limit on dots in one line of a file."""
_PATHS: Final = ("data_dir", "secret_file")


def load_config(
    path: Path | str | None = None,
    *,
    env: Mapping[str, str] | None = None,
    flags: Mapping[str, object] | None = None,
) -> CoordinatorConfig:
    """Read file, environment and flags into one checked configuration.

    Args:
        path: TOML file; None: none.
        env: Environment; ``CLEANCUT_HTTP`` is `http`, ``CLEANCUT_TLS_CA`` is `tls.ca`, ``CLEANCUT_PEERS`` is
            ``c1=host:raftport:httpport,c2=...``, ``CLEANCUT_FENCES`` is ``name=place,name=place``.
        flags: Same keys as the file; dotted for tables (``policy.interval_ms``). None values are not set.

    Raises:
        ConfigError: Names the source (file, variable or flag), the key, and what is expected.
    """
    merged: dict[str, Any] = {}
    if path is not None:
        _merge(merged, _from_file(read_path("--config", path)))
    if env is not None:
        _merge(merged, _from_env(env))
    if flags is not None:
        _merge(merged, _from_flags(flags))
    try:
        return _build(merged)
    except ConfigError as error:
        if path is None:
            raise
        raise ConfigError(f"{path}: {error.setting}", error.problem) from None


def _from_file(path: Path) -> dict[str, Any]:
    document = _read_toml(path)
    _check_keys(document, (*_SIMPLE, *_TABLES, "peers", "fences"), str(path), "")
    for name, keys in _TABLES.items():
        if name in document:
            _check_keys(_table(document[name], str(path), name), keys, str(path), f"{name}.")
    for peer, entry in _table(document.get("peers", {}), str(path), "peers").items():
        _check_keys(_table(entry, str(path), f"peers.{peer}"), ("raft", "http"), str(path), f"peers.{peer}.")
    for name in _PATHS:
        if isinstance(document.get(name), str):
            document[name] = read_path(f"{path}: {name}", document[name], base=path.parent)
    for table in ("tls", "http_tls"):
        for name, value in document.get(table, {}).items():
            if isinstance(value, str):
                document[table][name] = read_path(f"{path}: {table}.{name}", value, base=path.parent)
    if document.get("store"):
        document["store"] = read_location(f"{path}: store", document["store"], base=path.parent)
    return document


def _read_toml(path: Path) -> dict[str, Any]:
    text = read_text_file(path)
    import tomllib

    too_deep = ConfigError(str(path), f"is nested more than {_DEPTH_MAX} levels deep, which is not supported")
    too_long = ConfigError(str(path), "has a number of more than 64 bits, which is not supported")
    # The parser needs memory for the square of a dotted key's length.
    if any(line.count(".") > _DOTS_MAX and not line.lstrip().startswith("#") for line in text.split("\n")):
        raise too_deep
    try:
        # Fractions stay text, so that 1.000 is not taken for 1.
        document = tomllib.loads(text, parse_float=str)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(str(path), f"is not TOML: {error}{_toml_hint(text, str(error))}") from None
    except RecursionError:
        raise too_deep from None
    except ValueError:
        raise too_long from None
    # A value that is deeper or longer could not even be shown in the message that refuses it.
    level: list[Any] = [document]
    for _ in range(_DEPTH_MAX + 1):
        if any(isinstance(value, int) and value.bit_length() > 64 for value in level):
            raise too_long
        holders = [item.values() if isinstance(item, dict) else item for item in level if isinstance(item, dict | list)]
        level = [value for holder in holders for value in holder]
    if level:
        raise too_deep
    return document


def _toml_hint(text: str, error: str) -> str:
    """The usual cause of the error in its line. The line is not shown: a URL in it may hold a password."""
    number = re.search(r"at line (\d+)", error)
    line = text.split("\n")[int(number[1]) - 1 if number else -1]
    if odd := re.search("[\u2018-\u201e\u00a0\u200b\u3000\ufeff]", line):
        return f"; the line holds {odd[0]!a}: use ASCII quotes and spaces"
    if "\\" in line:
        return "; write paths with /, not with a backslash"
    if re.search(r"=\s*[^\s\"'\[{]", line) and "overwrite" not in error:
        return '; all but numbers, true and false need quotes: "on", "1m30s"'
    return ""


def _table(value: object, source: str, name: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise ConfigError(f"{source}: {name}", "must be a table")
    return value


def _check_keys(keys: Iterable[str], known: tuple[str, ...], source: str, prefix: str) -> None:
    for key in keys:
        if key not in known:
            raise ConfigError(f"{source}: {prefix}{key}", f"no such setting{_nearest(key, known)}")


def _nearest(key: str, known: tuple[str, ...]) -> str:
    import difflib

    near = difflib.get_close_matches(key, known, n=1, cutoff=0.5)
    return f"; did you mean {near[0]!a}?" if near else f"; known are {', '.join(sorted(known))}"


def _env_names() -> dict[str, tuple[str, str]]:
    names = {f"{ENV_PREFIX}{key.upper()}": ("", key) for key in (*_SIMPLE, "peers", "fences")}
    for table, keys in _TABLES.items():
        names.update({f"{ENV_PREFIX}{table.upper()}_{key.upper()}": (table, key) for key in keys})
    return names


def _from_env(env: Mapping[str, str]) -> dict[str, Any]:
    names = _env_names()
    settings: dict[str, Any] = {}
    for variable in sorted(env):
        if not variable.startswith(ENV_PREFIX) or variable in _ENV_OF_OTHERS or not bare(env[variable]):
            continue
        if variable not in names:
            import difflib

            # Others may use the prefix; only what looks like a misspelling of ours is an error.
            near = difflib.get_close_matches(variable, names, n=1, cutoff=0.88)
            if near:
                raise ConfigError(variable, f"no such variable; did you mean {near[0]}?")
            continue
        table, key = names[variable]
        (settings.setdefault(table, {}) if table else settings)[key] = env[variable]
    return settings


def _from_flags(flags: Mapping[str, object]) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    for flag, value in flags.items():
        if value is None:
            continue
        table, dot, key = flag.partition(".")
        known = _TABLES.get(table, ()) if dot else (*_SIMPLE, *_TABLES, "peers", "fences")
        _check_keys([key if dot else flag], known, "flag", f"{table}." if dot else "")
        (settings.setdefault(table, {}) if dot else settings)[key if dot else flag] = value
    return settings


def _merge(into: dict[str, Any], update: Mapping[str, Any]) -> None:
    for key, value in update.items():
        if isinstance(value, dict) and isinstance(into.get(key), dict):
            into[key] = {**into[key], **value}
        else:
            into[key] = value


def _build(merged: Mapping[str, Any]) -> CoordinatorConfig:
    for setting in fields(CoordinatorConfig):
        if setting.name not in merged and setting.default is MISSING and setting.default_factory is MISSING:
            raise ConfigError(setting.name, "is not set")
    given: dict[str, Any] = {}
    for key, value in merged.items():
        if key in {"http", "raft"}:
            given[key] = parse_address(key, value)
        elif key in _PATHS:
            given[key] = read_path(key, value)
        elif key == "peers":
            given[key] = _peers(key, value)
        elif key == "fences":
            given[key] = _fences(key, value)
        elif key == "tls":
            given[key] = _tls(key, value)
        elif key == "http_tls":
            given[key] = _http_tls(key, value)
        elif key == "policy":
            given[key], given["retention"] = _policy(value)
        elif key == "hosts":
            given[key] = tuple(_host(key, host) for host in read_list(key, value))
        elif key == "store":
            given[key] = read_location(key, value)
        elif key in _CHOICES:
            given[key] = read_choice(key, value, _CHOICES[key])
        else:
            default = CoordinatorConfig.__dataclass_fields__[key].default
            given[key] = read_setting(key, value, str if default in (MISSING, None) else type(default))
    return CoordinatorConfig(**given)


def _policy(table: Mapping[str, Any]) -> tuple[PolicySettings, Retention | None]:
    """The table has what ``cleancut policy set`` changes: when epochs are taken, and which are kept."""
    rules = {
        key: read_setting(f"policy.{key}", table[key], type(default))
        for key, default in DEFAULT.document().items()
        if key in table
    }
    others = {key: value for key, value in table.items() if key not in rules}
    return PolicySettings.from_document(POLICY_DEFAULT.document() | others), DEFAULT.changed(rules) if rules else None


def _host(name: str, text: str) -> str:
    """Parse a host name, ignoring any port."""
    return read_address(name, text)[0] if text.count(":") == 1 else read_host(name, text)


def _whole_number(name: str, value: object, least: int) -> None:
    if not isinstance(value, int) or isinstance(value, bool):
        raise ConfigError(name, f"{value!a} is not a whole number")
    if value < least:
        raise ConfigError(name, f"{value} is under {least}")


def parse_address(name: str, value: object) -> Address:
    """``host:port`` as an `Address`.

    Raises:
        ConfigError: Not a host and a port from 0 to 65535.
    """
    return Address(*read_address(name, value))


def _fences(name: str, value: object) -> dict[str, str]:
    """From a table, or ``name=place,name=place``."""
    if isinstance(value, str):
        pairs = [part.partition("=") for part in read_list(name, value)]
        value = {bare(fence): place for fence, _, place in pairs}
    if not isinstance(value, dict):
        raise ConfigError(name, "must be a table of sinks and their locations")
    return {fence: read_location(f"{name}.{fence}", value[fence]) for fence in sorted(value)}


def _peers(name: str, value: object) -> dict[str, PeerConfig]:
    if isinstance(value, str):
        peers = {}
        for part in read_list(name, value):
            peer, equals, rest = part.strip().partition("=")
            pieces = bare(rest).rsplit(":", 2)
            if not equals or len(pieces) != 3:
                raise ConfigError(name, f"{part!a} is not id=host:raftport:httpport")
            host, raft, http = pieces
            peers[bare(peer)] = {"raft": f"{host}:{raft}", "http": f"{host}:{http}"}
        value = peers
    if not isinstance(value, dict):
        raise ConfigError(name, "must be a table of coordinators")
    built = {}
    for peer in sorted(value):
        entry = value[peer]
        if isinstance(entry, PeerConfig):
            built[peer] = entry
            continue
        for key in ("raft", "http"):
            if key not in entry:
                raise ConfigError(f"{name}.{peer}.{key}", "is not set")
        built[peer] = PeerConfig(
            raft=parse_address(f"{name}.{peer}.raft", entry["raft"]),
            http=parse_address(f"{name}.{peer}.http", entry["http"]),
        )
    return built


def _tls(name: str, value: object) -> TlsConfig:
    if isinstance(value, TlsConfig):
        return value
    if not isinstance(value, dict):
        raise ConfigError(name, "must be a table with ca, cert and key")
    for key in _TABLES["tls"]:
        if key not in value:
            raise ConfigError(f"{name}.{key}", "is not set")
    return TlsConfig(**{key: read_pem_path(f"{name}.{key}", value[key]) for key in _TABLES["tls"]})


def _http_tls(name: str, value: object) -> HttpTlsConfig:
    if isinstance(value, HttpTlsConfig):
        return value
    if not isinstance(value, dict):
        raise ConfigError(name, "must be a table with cert, key and maybe ca")
    for key in ("cert", "key"):
        if key not in value:
            raise ConfigError(f"{name}.{key}", "is not set")
    return HttpTlsConfig(**{key: read_pem_path(f"{name}.{key}", value[key]) for key in value})
