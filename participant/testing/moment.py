"""`Moment`: an in-memory fork of a recorded epoch, from which tests and the simulator resume.

The source is only read.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from participant.agents.agent import Agent
from participant.agents.steps.rules import finished_of
from participant.effects.coverage import IN_DATABASE, SHARED, unnamed
from participant.runtime.shared.program import hosted_classes
from participant.testing.recorded import at_server, in_folder
from protocol.epochs.journal import FinishedStep
from protocol.errors import ConfigError
from protocol.ids import ClusterName, cluster_name
from protocol.keys import ClusterKeys, read_secret
from protocol.limits import CONTENT_BYTES_MAX
from protocol.offline.archive import Archive, write_archive
from protocol.offline.reader import EpochReader
from protocol.offline.times import epoch_at, epoch_start_times, read_time
from protocol.offline.verify import committed_epochs
from protocol.ports import ObjectStore
from protocol.restore.forks import Fork, make_fork
from protocol.restore.plan import restore_plan, saved_agents
from protocol.sources import READER_KIND_PREFIX
from protocol.storage import clusters_in, open_store
from protocol.storage.memory import MemoryStore
from protocol.system.folder import DESCRIPTION_NAME, LOCAL_NAME, local_root, read_description

Hosted = Mapping[type[Agent], Callable[[str], Agent]]

NAME: Final = cluster_name("moment")
KEYS: Final = ClusterKeys.from_secret(b"a secret for moments, in memory.")
_STEPS_KEY: Final = "steps"
"""Archive key for the results of steps that the original cluster ran after the epoch."""
_PARTICIPANTS_MAX: Final = 6


class Moment:
    """A committed epoch, copied into memory as the starting point of `simulate` or `Cluster.at`.

    Args:
        source: The folder of a program or of ``keys init``, a store or its URL, or a file of ``cleancut epoch export``.
        epoch: The epoch number. Default: the newest.
        at: In place of `epoch`: the newest one before this time, such as ``"14:01"`` or ``"2h ago"``.
        cluster: The cluster name, if the store holds several.
        secret_file: Checks the signature, and opens an encrypted store. A folder names its own.
        trust: Load pickled state without checking its signature. That runs code from the source.
        folder: Where the results of the original's steps are, if `source` is not that folder.
        effects: Where they are if a server has them: the participants' ``log=postgresql://...`` or
            ``effects=redis://...``.

    Attributes:
        epoch: The epoch number.
        time: When the epoch was taken.

    Raises:
        ConfigError: There is no such source or epoch.
        StoreError: It is damaged, or its signature is wrong.
    """

    def __init__(
        self,
        source: str | os.PathLike[str] | ObjectStore,
        epoch: int | None = None,
        *,
        at: str | datetime | None = None,
        cluster: str | None = None,
        secret_file: str | os.PathLike[str] | None = None,
        trust: bool = False,
        folder: str | os.PathLike[str] | None = None,
        effects: str | None = None,
    ) -> None:
        self.steps: dict[str, FinishedStep | None] = {}
        """Cache of step lookups by step id. None means that no outcome is recorded."""
        secret = None if secret_file is None else Path(secret_file)
        with ExitStack() as stack:
            if not isinstance(source, str | os.PathLike):
                store = source
            elif Path(source).is_file():
                store = Archive(stack.enter_context(Path(source).open("rb")), str(source))
                if any(store.list(_STEPS_KEY)):
                    data = store.get(_STEPS_KEY, size_max=CONTENT_BYTES_MAX)
                    self.steps.update(msgspec.msgpack.decode(data, type=dict[str, FinishedStep]))
            else:
                description = (
                    read_description("source", Path(source)) if Path(source, DESCRIPTION_NAME).exists() else {}
                )
                folder = folder or (source if description else None)
                secret = secret or (Path(description["secret_file"]) if description.get("secret_file") else None)
                store = _opened(
                    description.get("store") or os.fspath(source), cluster or description.get("cluster"), secret
                )
            self.epoch = _chosen(store, epoch, at)
            keys = None if secret is None else ClusterKeys.from_secret(read_secret(secret))
            original = EpochReader.open(store, self.epoch).manifest
            # It keeps its identity, so ids of messages and tokens of steps are those of the original.
            self.identity = str(original.identity or "")
            self.store: ObjectStore = MemoryStore(NAME)
            make_fork(store, self.epoch, keys, self.store, NAME, KEYS, identity=self.identity, imported=True)
        self.time = datetime.fromtimestamp(original.started_at / 1e9, UTC)
        reader = self.reader()
        self._saved = saved_agents(reader, messages=False)
        pickled = [saved.id for saved in self._saved if any(field[2] == "cloudpickle" for field in saved.fields or ())]
        if pickled and keys is None and not trust:
            raise ConfigError(
                "trust", f"{pickled[0]} has pickled state, which may hold code: pass secret_file, or trust=True"
            )
        parts = [reader.snapshot(name) for name in reader.members]
        names = [part.ledger or unnamed(part.participant, part.session) for part in parts]
        names += [name for part in parts for name in part.shard_notes or ()]
        names += [name for part in parts for agent in part.agents for name in agent.ledgers]
        self.ledgers = tuple(sorted(filter(None, {*names})))
        """Names of the original's effect ledgers. Their absence does not put steps in doubt."""
        self.sinks = tuple(sorted({output.sink for agent in reader.agents() for output in reader.outputs(agent)}))
        """Names of the sinks that have pending outputs."""
        self._kinds = {kind for row in original.members if row.shards for kind in row.shards.kinds}
        self._named = sorted(agent for row in original.members for agent in row.agents)
        root = None if folder is None else local_root(Path(folder, LOCAL_NAME), original.cluster)
        places = [] if root is None else [root / name for name in reader.members]
        self.lookups = [in_folder(path) for path in places if path.is_dir()]
        """The effect ledgers in which `recorded` looks for a step."""
        if effects is not None:
            self.lookups.append(at_server(effects, original.cluster, self.identity or original.cluster))
        servers = ["Redis"] * any(part.ledger == SHARED for part in parts)
        servers += ["PostgreSQL"] * any((part.ledger or "").startswith(IN_DATABASE) for part in parts)
        self.unread = " and ".join(servers) if effects is None else ""
        """For error messages: the kind of server with an effect ledger that is not being read, or ""."""

    def reader(self) -> EpochReader:
        """A reader of the copy."""
        return EpochReader.open(self.store, self.epoch)

    def recorded(self, token: str) -> FinishedStep | None:
        """Return a step's outcome in the original cluster, if its effect ledger is available."""
        if token not in self.steps:
            entries = [ledger.get(token) for ledger in self.lookups]
            self.steps[token] = next((finished_of(entry) for entry in entries if entry and entry.ended), None)
        return self.steps[token]

    def fork(self, target: ObjectStore, cluster: ClusterName, keys: ClusterKeys, identity: str) -> Fork:
        """Fork the epoch into an in-memory cluster. It is not a dry run, so it needs `StandIns` and in-memory sinks."""
        return make_fork(self.store, self.epoch, None, target, cluster, keys, identity=identity, dry_run=False).fork

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write it into a file that is a `source`, with the results of the steps that were asked for so far."""
        steps = msgspec.msgpack.encode({token: step for token, step in self.steps.items() if step is not None})
        with open(path, "wb", opener=partial(os.open, mode=0o600)) as file:
            write_archive(self.store, self.epoch, None, file, {_STEPS_KEY: steps})

    def placed(self, given: object, hosts: Iterable[type[Agent]] | Hosted = ()) -> tuple[list[list[Agent]], Hosted]:
        """The agents of each participant, and the on-demand kinds.

        Args:
            given: Agents, lists of agents and classes. A class stands for all agents of its kind in the epoch.
            hosts: Further on-demand kinds.

        Raises:
            ConfigError: Something else was given.
        """
        items = _listed(given.values() if isinstance(given, Mapping) else given)
        for member in (member for item in items for member in _listed(item)):
            if not (isinstance(member, Agent) or (isinstance(member, type) and issubclass(member, Agent))):
                raise ConfigError("agents", f"{member!r} is neither an agent nor a class of agents")
        classes: list[type[Agent]] = [member for item in items for member in _listed(item) if isinstance(member, type)]
        groups = [
            group for item in items if (group := [member for member in _listed(item) if isinstance(member, Agent)])
        ]
        by_kind = {cls.kind: cls for cls in classes}
        declared = {agent.id for group in groups for agent in group}
        made = [
            create_agent(by_kind[kind], agent)
            for agent in self._named
            if agent not in declared and (kind := agent.partition("/")[0]) in by_kind
        ]
        groups += [made[first::_PARTICIPANTS_MAX] for first in range(min(len(made), _PARTICIPANTS_MAX))]
        return groups, hosted_classes([cls for cls in classes if cls.kind in self._kinds]) | hosted_classes(hosts)

    def require_compatible(self, groups: Iterable[Iterable[Agent]], hosted: Hosted) -> None:
        """Raise `RecoveryError` if this code cannot take the epoch's agents, as ``epoch restore --check`` says."""
        agents = [agent for group in groups for agent in group]
        codes = [cls.__cleancut_code__() for cls in dict.fromkeys([*(type(agent) for agent in agents), *hosted])]
        kinds = {cls.kind for cls in hosted}
        here = {str(agent.id): "" for agent in agents}
        restore_plan(self.reader().manifest, self._saved, codes, here=here, hosts=kinds).demand()
        if lacking := sorted(self._kinds - kinds):
            if lacking[0].startswith(READER_KIND_PREFIX):
                raise ConfigError("sources", f"epoch {self.epoch} has readers of kind {lacking[0]}: give their source")
            raise ConfigError("hosts", f"epoch {self.epoch} has on-demand agents of kind {lacking[0]}: give its class")


def create_agent(cls: type[Agent], agent: str) -> Agent:
    """A fresh agent with this id. Raises `ConfigError` if its class needs more than a name."""
    try:
        return cls(agent.partition("/")[2])
    except TypeError as error:
        raise ConfigError(
            "agents", f"{agent} cannot be made from its name ({error}): specify a function that makes the agents"
        ) from None


def _listed(given: Any) -> list[Any]:  # noqa: ANN401 - the user's own
    return list(given) if isinstance(given, Iterable) and not isinstance(given, str | type | Agent) else [given]


def _opened(url: str, cluster: str | None, secret_file: Path | None) -> ObjectStore:
    if ":" not in url and not Path(url).exists():
        raise ConfigError("source", f"there is no file or folder {url!a}")
    clusters = [cluster] if cluster else clusters_in(url)
    if len(clusters) != 1:
        raise ConfigError(
            "cluster", f"the store holds these clusters: {', '.join(clusters[:20]) or 'none'}; specify one"
        )
    return open_store(url, cluster_name(clusters[0]), writable=False, secret_file=secret_file)


def _chosen(store: ObjectStore, epoch: int | None, at: str | datetime | None) -> int:
    if at is not None:
        if epoch is not None:
            raise ConfigError("at", "specify an epoch or a time, and not both")
        text = at.isoformat(timespec="microseconds") if isinstance(at, datetime) else str(at)
        return epoch_at(epoch_start_times(store), read_time("at", text, datetime.now(UTC)))[0]
    known = committed_epochs(store)
    if not known or (epoch is not None and epoch not in known):
        held = f"{len(known)}, from {known[0]} to {known[-1]}" if known else "none"
        raise ConfigError("epoch", f"{store.url} has no epoch {epoch or 'at all'}; it holds {held}")
    return epoch or known[-1]
