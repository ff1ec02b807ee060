"""A ledger with a log of commands, and clusters in common states."""

from coordinator.ledger import (
    AbortCommand,
    CommitCommand,
    ConfigureCommand,
    FoundCommand,
    LeadCommand,
    Ledger,
    RegisterCommand,
    Report,
    ReportsCommand,
    SealCommand,
    StartCommand,
    TopologyCommand,
    encode_command,
    parse_result,
)
from coordinator.policy import PolicySettings
from protocol.epochs.digests import digest

SNAPSHOT = digest(b"snapshot")
MANIFEST = digest(b"manifest")
OTHER = digest(b"other")


class Log:
    """Commands of one client, put straight into a ledger."""

    def __init__(self, ledger: Ledger | None = None, *, client: str = "c1.1", term: int = 1) -> None:
        self.ledger = ledger or Ledger("shop")
        self.client = client
        self.term = term
        self.number = 0
        self.at = 1_000
        self.texts: list[str] = []
        if ledger is None:
            self.do(LeadCommand, coordinator="c1")

    def do(self, kind, **fields):
        self.number += 1
        self.at += 1_000
        fields = {"id": (self.client, self.number), "term": self.term, **fields}
        text = encode_command(kind(**fields), at=self.at)
        self.texts.append(text)
        return parse_result(self.ledger.apply(text))

    def register(self, name, boot="boot-1", **fields):
        return self.do(RegisterCommand, participant=name, boot_id=boot, **{"agents": (f"w/{name}",), **fields})

    def members(self, *names):
        for name in names:
            self.register(name)
        return self.topology()

    def topology(self):
        return self.do(TopologyCommand, version=self.ledger.state.topology.version + 1)

    def start(self, **fields):
        version = max(1, self.ledger.state.topology.version)
        return self.do(StartCommand, **{"topology": version, "reason": "manual", "deadline_ns": 10, **fields})

    def report(self, epoch, name, **fields):
        session = self.ledger.state.participants[name].session
        report = {"epoch": epoch, "participant": name, "session": session, "incarnation": 1, "snapshot": SNAPSHOT}
        (outcome,) = self.do(ReportsCommand, reports=(Report(**{**report, **fields}),))["outcomes"]
        return outcome["outcome"]

    def seal(self, epoch, manifest=MANIFEST, previous=""):
        return self.do(SealCommand, epoch=epoch, manifest=manifest, previous=previous)

    def commit(self, epoch, manifest=MANIFEST):
        return self.do(CommitCommand, epoch=epoch, manifest=manifest)

    def abort(self, epoch, phase="record", **fields):
        return self.do(AbortCommand, epoch=epoch, phase=phase, cause="because", **fields)


def cluster(*names, recovery="off", **policy):
    log = Log()
    log.do(ConfigureCommand, policy=PolicySettings(recovery=recovery, **policy))
    log.members(*names)
    return log


def sealed(*names):
    log = cluster(*names)
    log.start()
    for name in names:
        log.report(1, name)
    assert log.seal(1)["ok"]
    return log


def found(log, **fields):
    given = {
        "epoch": 7,
        "manifest": MANIFEST,
        "incarnation": 3,
        "session": 12,
        "members": 2,
        "started_at": 5,
        "origin_cluster": "original",
        "origin_manifest": OTHER,
        "dry_run": True,
    }
    return log.do(FoundCommand, **{**given, **fields})
