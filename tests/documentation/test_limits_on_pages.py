"""Limits and defaults that the pages for users name are those of the code."""

from pathlib import Path

import pytest

from coordinator.config import COORDINATORS_MAX
from coordinator.policy import PolicySettings
from coordinator.runtime.participants.inputs import WAITING_BYTES_MAX, WAITING_MAX
from participant.agents.failures.deaths import CRASHED, KILLED, UNKNOWN
from participant.agents.messaging.outgoing import OUTPUTS_MAX, SENDS_MAX
from participant.logs.inputs import MARKS_KEPT, TOKENS_KEPT
from protocol import limits
from protocol.limits import MIB, TOKEN_CHARS_MAX

DOCS = Path(__file__).parents[2] / "docs"
SECOND = 1_000_000_000
POLICY = PolicySettings()

assert SENDS_MAX == OUTPUTS_MAX
IN_WORDS = {3: "three", 10: "ten"}

NAMED = [
    (
        "reference/limits.md",
        f"{limits.STEP_RESULT_BYTES_MAX // MIB} MiB, and {limits.TURN_RESULTS_BYTES_MAX // MIB:,} MiB for",
    ),
    ("reference/long-turns.md", f"| an item | {limits.STREAM_ITEM_BYTES_MAX // 1024} KiB"),
    ("reference/long-turns.md", f"| one stream | {limits.STREAM_BYTES_MAX // MIB} MiB"),
    ("reference/long-turns.md", f"of a participant | {limits.STREAMS_BYTES_MAX // MIB} MiB"),
    ("reference/long-turns.md", f"at least {limits.STREAM_KEPT_NS // SECOND} s after"),
    ("reference/clients.md", f"coordinators pass on {limits.REPLY_WAITING_MAX}."),
    ("reference/long-turns.md", f"| {limits.STREAM_PEER_BYTES_PER_SECOND // MIB} MiB a second"),
    ("reference/steps.md", f"A result may have {limits.STEP_RESULT_BYTES_MAX // MIB} MiB"),
    ("reference/limits.md", f"| an agent's name | {limits.AGENT_NAME_BYTES_MAX} bytes"),
    ("reference/limits.md", f"| one message, one output | {limits.MESSAGE_BYTES_MAX // MIB} MiB"),
    ("reference/limits.md", f"| messages, outputs of one turn | {SENDS_MAX:,} each"),
    ("reference/limits.md", f"| one value of an agent's state | {limits.VALUE_BYTES_MAX // MIB:,} MiB"),
    ("reference/limits.md", f"| nesting of a value | {limits.NESTING_MAX} levels"),
    ("reference/limits.md", f"| steps and questions of one turn | {limits.STEPS_PER_TURN_MAX:,}"),
    ("reference/limits.md", f"a person gives | {limits.EFFECT_RESULT_BYTES_MAX // MIB} MiB"),
    ("reference/limits.md", f"a step or a question | {limits.EFFECT_KEY_BYTES_MAX:,} bytes"),
    ("reference/limits.md", f"| a question | {limits.QUESTION_BYTES_MAX // limits.KIB} KiB"),
    (
        "reference/limits.md",
        f"| {limits.UNROUTED_MESSAGES_MAX:,}, and {limits.UNROUTED_BYTES_MAX // MIB} MiB, for each participant",
    ),
    ("reference/going-back.md", f"for the newest {MARKS_KEPT} epochs"),
    ("reference/going-back.md", f"At most {limits.SAVEPOINTS_MAX} are kept"),
    ("reference/deploys.md", f"undone {limits.ROLLOUT_GRACE_NS // SECOND} s after"),
    ("reference/deploys.md", f"remembers {limits.RETIRED_CATALOGS_MAX} earlier sets"),
    ("reference/deploys.md", f"at most {limits.CATALOG_CHARS_MAX // limits.KIB} KiB, compressed"),
    ("reference/limits.md", f"| coordinators | {COORDINATORS_MAX} |"),
    ("reference/limits.md", f"Registration is refused only at {limits.PARTICIPANTS_MAX:,}."),
    ("reference/limits.md", f"| named agents of a participant | {limits.AGENTS_PER_PARTICIPANT_MAX:,} |"),
    ("reference/limits.md", f"| {limits.RECORDING_BYTES_MAX // MIB} MiB (`recording_bytes_max`)"),
    ("reference/limits.md", f"| {limits.IN_FLIGHT_BYTES_MAX // MIB} MiB (`in_flight_bytes_max`)"),
    ("reference/limits.md", f"| {limits.INPUT_LOG_BYTES_MAX // MIB} MiB for each participant (`input_log_bytes_max`)"),
    ("reference/limits.md", f"| epochs that are listed | {limits.EPOCH_HISTORY_MAX} |"),
    ("reference/epochs.md", f"a shorter `--interval` ({POLICY.interval_ns // SECOND} s)"),
    ("reference/epochs.md", f"`--deadline 10m` ({POLICY.deadline_ns // SECOND // 60} min)"),
    ("reference/epochs.md", f"`--takeover-after 5s` ({POLICY.takeover_after_ns // SECOND} s)"),
    ("reference/input.md", f"{limits.IN_FLIGHT_BYTES_MAX // MIB} MiB in mailboxes"),
    ("reference/input.md", f"{limits.INPUT_LOG_BYTES_MAX // MIB} MiB of input"),
    ("reference/input.md", f"up to {WAITING_MAX:,} inputs with {WAITING_BYTES_MAX // MIB} MiB"),
    ("reference/input.md", f"up to {TOKEN_CHARS_MAX} characters"),
    ("reference/input.md", f"the newest {TOKENS_KEPT:,} tokens that it has forwarded"),
    ("reference/input.md", f"kept for **{limits.KEYS_KEPT_SECONDS // 86_400} days**"),
    ("reference/input.md", f"newest {limits.REPLIES_MAX:,} replies, up to {limits.REPLIES_BYTES_MAX // MIB} MiB"),
    ("reference/recovery.md", f"`takeover_after`, {POLICY.takeover_after_ns // SECOND} s"),
    ("reference/recovery.md", f"`max_rollbacks` ({POLICY.max_rollbacks})"),
    ("reference/recovery.md", f"`rollback_window` ({POLICY.rollback_window_ns // SECOND // 60} min)"),
    ("reference/recovery.md", f"further apart each time, up to {limits.ROLLBACK_PAUSE_NS_MAX // SECOND} s"),
    (
        "reference/failures.md",
        f"{limits.DEAD_LETTERS_MAX:,} dead letters, or {limits.DEAD_LETTERS_BYTES_MAX // MIB} MiB",
    ),
    ("reference/failures.md", f"more than {limits.DECISION_SECONDS:g} seconds"),
    ("reference/steps.md", f"The default is {limits.STEP_SECONDS // 60} minutes"),
    ("reference/steps.md", f"{limits.STEP_THREADS_MAX} threads for steps"),
    *(
        ("reference/failures.md", f"| {cause.isolate_after} | {cause.poison_after} |")
        for cause in (CRASHED, UNKNOWN, KILLED)
    ),
    ("reference/input.md", f"When {(limits.UNROUTED_BYTES_MAX + 2 * limits.IN_FLIGHT_BYTES_MAX) // MIB} MiB wait"),
    ("reference/steps.md", f"More than {limits.PAUSES_RECORDED_MAX} timers"),
    ("reference/steps.md", f"has {limits.REPLAY_TIMEOUT_SECONDS:g} s to ask"),
]


@pytest.mark.parametrize(("page", "text"), NAMED, ids=[text for _, text in NAMED])
def test_documented_limits_match_the_code(page: str, text: str) -> None:
    assert text in (DOCS / page).read_text(encoding="utf-8")
