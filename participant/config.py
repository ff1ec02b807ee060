"""Settings of one participant."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from urllib.parse import urlsplit

from participant.effects.backend import EffectBackend
from protocol.errors import ConfigError
from protocol.ids import ClusterName, ParticipantId, cluster_name, participant_id
from protocol.limits import (
    CONCURRENT_EPOCHS_MAX,
    IDLE_AFTER_SECONDS,
    IN_FLIGHT_BYTES_MAX,
    INPUT_LOG_BYTES_MAX,
    OWN_CHECKPOINT_BYTES,
    RECORDING_BYTES_MAX,
)
from protocol.ports import ObjectStore
from protocol.postgres_url import names_postgres
from protocol.settings import (
    address_text,
    bare,
    read_address,
    read_api_address,
    read_duration_ms,
    read_location,
    read_path,
    read_pem_path,
    read_setting,
    read_size,
)
from protocol.snapshot.topology import check_targets

TRANSPORTS = ("websocket", "memory", "mqtt://host:port", "mqtts://host:port")


def check_interpreter(*, assertions: bool = __debug__) -> None:
    """Refuse an interpreter in which the guards would not hold.

    Raises:
        ConfigError: ``python -O``.
    """
    if not assertions:
        raise ConfigError("python -O", "assertions are part of a participant's safety; start it without -O")


@dataclass(frozen=True, kw_only=True)
class ParticipantConfig:
    """What a participant is told; checked as a whole when it is made.

    Raises:
        ConfigError: Names the setting and what to do.
    """

    id: str
    """Name of this participant. It stays the same over restarts, and nobody else in the cluster has it."""
    cluster: str
    """Name of the cluster."""
    database: str = field(default="", repr=False)
    """``postgresql://user:password@host:port/database``, in place of `folder`: all processes with this URL are one
    cluster, and need nothing else. Without it: the variable ``CLEANCUT_DATABASE``, which also replaces a `folder`
    without data. "" ignores the variable. It needs the extra ``cleancut[postgres]``."""
    coordinators: Sequence[str] = ()
    """``host:port`` or ``https://host:port`` of each coordinator's API. One that answers is enough to find the others."""
    transport: str = field(default="websocket", repr=False)
    """How participants reach each other: ``websocket`` (directly), ``mqtt[s]://[user:password@]host:port`` (through a broker) or
    ``memory`` (all in one process)."""
    mqtt_ca_file: str | None = None
    """Authority that has signed the certificate of an ``mqtts://`` broker. Without it: what this machine trusts."""
    mqtt_cert_file: str | None = None
    """Certificate of this participant, for an ``mqtts://`` broker that asks for one. Needs `mqtt_key_file`."""
    mqtt_key_file: str | None = None
    """Its private key."""
    store: str | ObjectStore = field(default="", repr=False)
    """Where epochs are kept: ``file:/path``, ``/path``, a URL such as ``s3://bucket/prefix``, ``memory:name``, or an object. Required; all participants and coordinators share one."""
    local: str | None = None
    """Folder on this machine's own disk for what a participant must remember over restarts: its logs of input, steps and turns. Several
    participants may share it. Without one, outside input is lost when the work that it caused is rolled back."""
    log: str = field(default="", repr=False)
    """``postgresql://user:password@host:port/database``: keep the log of input, steps and turns there, and not in `local`. A process
    with the same id then goes on from it on any host. It needs the extra ``cleancut[postgres]``."""
    durability: str = "epoch"
    """What a crash costs. ``epoch``: everybody goes back to the newest epoch. ``turn``: this participant continues from the log of its
    turns, for which it needs `local` or `log`, and the others notice nothing. Without it: the cluster's, which the participant asks
    the coordinators for when it starts."""
    effects: str | EffectBackend = field(default="", repr=False)
    """Where steps and questions are recorded: ``redis://[user:password@]host:port`` (``rediss://``), or without it a log in `local`.
    With `log` they are in its database instead. That and Redis are for agents that go to other participants: with a log in `local`, a
    participant does not know what an agent has done elsewhere, so such steps are resolved again or in doubt."""
    settled_ledgers: Sequence[str] = ()
    """Effect ledgers of lost disks and former hosts that need not be asked for any more, by the names that steps in doubt give as their
    reason. Name one when somebody has seen to what was done there. Until then steps of these agents are resolved again or in doubt."""
    ca_file: str | None = None
    """Authority that has signed the coordinators' ``https://`` certificates: ``tls/ca.pem`` of ``cleancut keys init``. Without it: what
    this machine trusts."""
    secret_file: str | None = None
    """File with the cluster's secret. Either this or `secret`."""
    secret: bytes | None = field(default=None, repr=False)
    """The secret itself."""
    listen: str = ""
    """``host:port`` where other participants connect, with the transport ``websocket``. Without it: a free port at the address
    from which this machine reaches the coordinators. That is loopback if they are on loopback. Port 0 takes a free one."""
    advertise: str = ""
    """``host:port`` under which others reach `listen`, if it is another one. In place of ``0.0.0.0``, others are told the address from
    which this machine reaches the coordinators."""
    targets: Sequence[str] | None = None
    """Participants that agents here send to. Without it: all. Fewer channels make epochs of large clusters cheaper."""
    expire_keys: bool = False
    """Forget the key of a step when its last use is older than the oldest kept epoch. If the key comes again, the step is done again.
    Without this, keys stay on the disk for good."""
    allow_cloudpickle: bool = False
    """Let agents keep state that only cloudpickle can save. It is loaded only out of epochs with a valid signature."""
    max_concurrent_epochs: int = CONCURRENT_EPOCHS_MAX
    """Epochs that may be open here at the same time. The cluster's policy has a limit of its own."""
    recording_bytes_max: int = RECORDING_BYTES_MAX
    """Bytes in flight that one epoch may record here. An epoch that needs more aborts."""
    in_flight_bytes_max: int = IN_FLIGHT_BYTES_MAX
    """Bytes in mailboxes and outgoing channels. Beyond it outside input is refused."""
    input_log_bytes_max: int = INPUT_LOG_BYTES_MAX
    """Bytes of outside input that are kept in `local`. Beyond it more is refused."""
    idle_after: float | None = IDLE_AFTER_SECONDS
    """Agents on demand leave memory after so long without a turn: seconds, or a duration such as ``10m``. None or ``never``: they stay."""
    own_checkpoints: int = OWN_CHECKPOINT_BYTES
    """With durability ``turn``: ask for an epoch when the log of turns has grown by so many bytes, such as ``8MiB``. A restart
    replays only the turns after the newest epoch. False or ``off``: after 256 MiB, which is also the most."""
    allow_lost_input: bool = False
    """Let a restore from an old epoch go on although acknowledged input of after it is not kept any more. Otherwise such a restore is
    refused, and says what is missing."""

    def __post_init__(self) -> None:
        for each in fields(self):
            object.__setattr__(self, each.name, _read(each.name, getattr(self, each.name), each.default))
        cluster_name(self.cluster)
        participant_id(self.id)
        for name in ("coordinators", "targets"):
            text = getattr(self, name)
            if isinstance(text, str):
                raise ConfigError(name, f"{text!a} is one text where a list is wanted: [{text!a}]")
        check_targets(self.id, self.targets)
        for target in self.targets or ():
            participant_id(target)
        if self.transport not in {"websocket", "memory"} and not self.transport.startswith(("mqtt://", "mqtts://")):
            raise ConfigError("transport", f"{_without_password(self.transport)!a} is none of {', '.join(TRANSPORTS)}")
        for name in ("mqtt_ca_file", "mqtt_cert_file", "mqtt_key_file"):
            if getattr(self, name) is not None and not self.transport.startswith("mqtts://"):
                raise ConfigError(name, "is for a transport of mqtts://host:port only")
        if (self.mqtt_cert_file is None) != (self.mqtt_key_file is None):
            raise ConfigError("mqtt_cert_file", "give mqtt_cert_file and mqtt_key_file together")
        if self.secret is not None and self.secret_file is not None:
            raise ConfigError("secret", "give secret or secret_file, not both")
        if self.secret is None and self.secret_file is None and not self.database:
            raise ConfigError("secret_file", "missing: the file with the cluster's secret")
        if not self.store and not self.database:
            raise ConfigError("store", "missing: file:/path, the same for all parts of the cluster")
        if isinstance(self.effects, str) and self.effects and not self.effects.startswith(("redis://", "rediss://")):
            raise ConfigError("effects", f"{_without_password(self.effects)!a} is no redis://host:port")
        if not isinstance(self.settled_ledgers, tuple | list):
            raise ConfigError("settled_ledgers", f"{self.settled_ledgers!a} is no tuple of names")
        if self.durability not in ("epoch", "turn"):
            raise ConfigError("durability", f"{self.durability!a} is none of epoch, turn")
        if self.log and not names_postgres(str(self.log)):
            raise ConfigError("log", "is no postgresql://user:password@host:port/database")  # it may be a password
        if self.durability == "turn" and self.local is None and not self.log:
            raise ConfigError(
                "local", "missing: durability 'turn' keeps the log of turns there, on this machine's own disk"
            )
        for name in ("max_concurrent_epochs", "recording_bytes_max", "in_flight_bytes_max", "input_log_bytes_max"):
            if getattr(self, name) < 1:
                raise ConfigError(name, f"{getattr(self, name)} is not positive")

    @property
    def cluster_name(self) -> ClusterName:
        """`cluster`, checked."""
        return cluster_name(self.cluster)

    @property
    def hosts(self) -> tuple[str, ...]:
        """Hosts that the transport binds, is reached under, or goes through; empty within one process."""
        if self.transport == "memory":
            return ()
        if self.transport == "websocket":
            return tuple(urlsplit(f"//{text}").hostname or "" for text in (self.listen, self.advertise) if text)
        return (urlsplit(self.transport).hostname or "",)

    @property
    def participant_id(self) -> ParticipantId:
        """`id`, checked."""
        return participant_id(self.id)


def _read(name: str, value: object, default: object) -> object:
    """A setting in its one spelling. Programs often hand on what their environment says."""
    if name == "idle_after":
        return read_idle_after(value)
    if name == "own_checkpoints":
        return _own_checkpoints(value)
    if name == "log" and value is None:
        return ""
    if isinstance(default, int):
        return read_setting(name, value, type(default))
    if name == "coordinators" and isinstance(value, list | tuple):
        places = [read_api_address(name, each) for each in value]
        return type(value)(("https://" if tls else "") + address_text(host, port) for host, port, tls in places)
    if not value or not isinstance(value, str | os.PathLike):
        return value
    if name.endswith(("ca_file", "cert_file", "key_file")):
        return str(read_pem_path(name, value))
    if name == "local" or name.endswith("_file"):
        return str(read_path(name, value))
    if name in {"listen", "advertise"}:
        return address_text(*read_address(name, value))
    text = bare(str(value))
    if name == "store" or (name in {"transport", "effects"} and "://" in text):
        return read_location(name, value)
    return text.lower() if name in {"transport", "durability"} else text


def read_idle_after(value: object) -> float | None:
    """The setting ``idle_after`` in seconds. Raises `ConfigError`."""
    if bare(str(value)).lower() in {"none", "never", "off", "inf"}:
        return None
    if milliseconds := read_duration_ms("idle_after", value, unit="s"):
        return milliseconds / 1000
    raise ConfigError("idle_after", "is 0: give a time such as '1s', or None for agents that stay in memory")


def _own_checkpoints(value: object) -> int:
    word = bare(str(value)).lower()
    if word in {"none", "never", "off", "false", "no"}:
        return 0
    return OWN_CHECKPOINT_BYTES if word in {"true", "on", "yes", "1"} else read_size("own_checkpoints", value)


def _without_password(url: str) -> str:
    scheme, separator, rest = url.partition("://")
    return f"{scheme}{separator}{rest.rpartition('@')[2]}"
