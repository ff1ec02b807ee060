"""Answers of the HTTP API, for tests of commands."""

MEMBER = {
    "session": 3,
    "phase": "reported",
    "reported_ms": 120,
    "state_bytes": 512_000,
    "new_bytes": 4_096,
    "in_flight": 2,
    "timings": {"encode": 40.5, "upload": 12.0},
}
COMMITTED = {
    "epoch": 12,
    "state": "committed",
    "reason": "periodic",
    "started_at_ms": 1_796_000_000_000,
    "ended_at_ms": 1_796_000_000_340,
    "duration_ms": 340,
    "term": 2,
    "terms": [1, 2],
    "incarnation": 1,
    "topology": 4,
    "members_count": 1,
    "reported_count": 1,
    "state_bytes": 512_000,
    "new_bytes": 4_096,
    "in_flight": 2,
    "manifest": "b3:" + "ab" * 32,
    "abort": None,
    "members": {"buyer-1": MEMBER},
}
ABORTED = {
    **COMMITTED,
    "epoch": 13,
    "state": "aborted",
    "manifest": None,
    "members_count": 2,
    "abort": {"participant": "buyer-2", "phase": "upload", "cause": "ENOSPC: no space left on device"},
}
STATUS = {"recovery": {"epoch": 5}}
EPOCHS = {"epochs": [{"epoch": number, "state": "committed"} for number in (5, 4, 3)]}
PLAN = {
    "epoch": 3,
    "agents": [],
    "ok": True,
    "problems": [],
    "counts": {},
    "outputs_after": 1,
    "effects_after": 0,
    "outside": [{"kind": "output", "place": "receipts", "agent": "buyer/main", "token": "ab12", "detail": "x"}],
    "notes": [],
}
BEGUN = {"incarnation": 2, "epoch": 3, "state": "restoring", "members_count": 2, "restored_count": 0, "took_ms": 0}
DONE = {**BEGUN, "state": "done", "restored_count": 2, "took_ms": 1_500, "cause": "operator"}
