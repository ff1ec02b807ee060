"""Defines which parts of the Python API a release promises to keep.

By default these are the exported names, and those of their members and keywords that the manual mentions. The tables
here hold the exceptions.
"""

PUBLIC_MODULES = (
    "cleancut",
    "cleancut.a2a",
    "cleancut.adapters",
    "cleancut.avro",
    "cleancut.chat",
    "cleancut.langgraph",
    "cleancut.langgraph.browser",
    "cleancut.openai_agents",
    "cleancut.opentelemetry",
    "cleancut.pydantic_ai",
    "cleancut.sinks",
    "cleancut.streams",
    "cleancut.stores",
    "cleancut.testing",
)
"""The modules that the manual imports from. Only their names are recorded for a new release."""

INTERNAL_MODULES = {"cleancut.dev_worker", "cleancut.hidden", "cleancut.quickstart", "cleancut.simulation"}
"""The other modules directly under `cleancut`, which users do not import. A module in neither table fails the check."""

PACKAGES = (
    "protocol",
    "participant",
    "participant.testing",
    "participant.sinks",
    "coordinator",
    "simulations",
    *PUBLIC_MODULES,
)
"""All modules that any release exposed. If two result classes share a name, the first one is compared."""

PRODUCT = {name.partition(".")[0] for name in PACKAGES}

NAME_ONLY = {
    "Assembled",
    "AssemblyRequest",
    "ClusterKeys",
    "CoordinatorConfig",
    "Envelope",
    "FilesystemStore",
    "FrameSink",
    "Leader",
    "Ledger",
    "LocalSnapshot",
    "Manifest",
    "MemoryStore",
    "ParticipantConfig",
    "PolicySettings",
    "Refusal",
    "Topology",
    "Transport",
    "assemble",
    "EffectBackend",
    "ManualClock",
    "Threads",
    "SourceHost",
}
"""Exported classes and functions whose use is undocumented. Only their names are recorded."""

EXCLUDED_NAMES = {
    "Answer",
    "Call",
    "NOT_MADE",
    "Shown",
    "Transcript",
    "WithSteps",
    "aside",
    "calling",
    "current_transcript",
    "showing",
    "watch_model_calls",
}
"""Helpers that the framework adapters share. They are not recorded."""

NOT_CONSTRUCTED = {
    "Approval",
    "BlockingContext",
    "BlockingTaskHandle",
    "Context",
    "Conversation",
    "GraphAgent",
    "KeyedState",
    "TaskHandle",
    "Workspace",
    "BlockingWorkflowHandle",
    "ChildWorkflow",
    "Saga",
    "WorkflowContext",
    "WorkflowHandle",
}
"""Classes that users receive but never construct."""

READ_BY_NAME = {"BulkResult", "Expiry", "TaskStatus"}
"""Results whose fields users read by name. That they are tuples, or can be iterated over, is not promised."""

OPTIONAL_PROTOCOLS = {"Hook"}
"""Protocols whose methods are all optional, so adding a method is compatible."""

ONLY_MEMBERS: dict[str, set[str]] = {
    "Conversation": {"exchange"},
    "EpochReader": {"agents", "dead_letters", "mailbox", "manifest", "open", "outputs", "questions", "state", "timers"},
    "GraphAgent": {"graph", "run"},
    "KeyedState": {"clear", "scan"},
    "Moment": {"epoch", "time"},
    "Rule": {"name"},
    "Saver": {"copy_thread", "delete_for_runs", "prune"},
    "TaskStatus": {
        "agent",
        "began_ms",
        "by",
        "counts",
        "duration_ms",
        "failures",
        "finished",
        "labels",
        "limits",
        "questions",
        "state",
        "token",
        "turns",
        "unanswered",
        "unsettled",
        "usage",
        "status",
        "effects",
        "deleted_timers",
        "waits",
    },
    "AvroRecord": {"decode", "encode"},
    "BulkResult": {"dry_run", "matched", "retried", "tasks", "unanswered"},
    "Expiry": {"ancestry", "cluster", "epoch", "has_expired", "horizon", "tokens"},
    "LogSource": {"connect"},
    "MemorySource": {"append"},
    "PostgresInbox": {"create_table", "enqueue", "enqueue_async"},
    "QueueSource": {"connect"},
    "WorkflowContext": {
        "ask",
        "call",
        "call_workflow",
        "cancelled",
        "emit",
        "headers",
        "labels",
        "name",
        "now",
        "patched",
        "random",
        "receive",
        "send",
        "set_status",
        "sleep",
        "start",
        "step",
        "uuid",
    },
    "BrowserTools": set(),
    "KafkaSink": set(),
    "KafkaSource": set(),
    "MqttSink": set(),
    "MqttSource": set(),
    "RedisSource": set(),
}
"""Mostly internal classes, each with the complete list of its public members."""

EXCLUDED_MEMBERS = {
    "AgentState.running",
    "Context.calls",
    "Context.host",
    "Context.run",
    "DoubtfulStep.shown",
    "FencingToken.of",
    "GraphAgent.said",
    "Participant.busy",
    "Question.of",
    "Restoration.running",
    "Restoration.waiting",
    "Say.content",
    "SayWith.content",
    "StandInModel.script",
    "StepDiverged.call",
    "StepDiverged.why",
    "StepUndecided.call",
    "StepUndecided.why",
    "ToolRules.limited",
    "VerifyReport.counts",
    "Violation.detail",
    "tool_step.in_thread",
    "tool_step.rules",
    "tool_step_blocking.rules",
    "BlockingContext.strict",
    "Context.priority",
    "Context.strict",
    "Cut.manifest",
    "EpochView.manifest",
    "VerifyReport.manifest",
    "Cut.steps",
    "EpochView.steps",
    "Participant.dry_run",
    "ToolRules.read_only",
    "TranscriptItem.waiting",
    "MemorySink.failures",
    "StepDiverged.choices",
    "StepDiverged.edit",
    "StepUndecided.edit",
    "Unsavable.type_name",
}
"""Internal members whose names happen to occur in the manual."""

EXTRA_MEMBERS = {
    "Client.close",
    "BlockingClient.close",
    "Missed.count",
    "ModelCall.said",
    "StandInModel.broken",
    "StandInModel.held",
    "StandInModel.hold",
    "StandInModel.pause",
    "StandInModel.port",
    "StepInfo.arguments",
    "StepInfo.keywords",
    "ToolRules.of",
    "kind.config",
    "model_step.about",
    "model_step_blocking.about",
    "report_usage.cost",
    "tool_step.unknown",
    "tool_step_blocking.unknown",
    "Approval.approved",
    "Attachment.file_id",
    "Attachment.media_type",
    "Line.declined",
    "TranscriptItem.answer_schema",
    "TranscriptItem.declined",
    "TranscriptUpdate.added",
    "TranscriptUpdate.appended",
    "Client.prefix",
    "BlockingClient.prefix",
    "Client.timers",
    "BlockingClient.timers",
    "KafkaSink.config",
    "KafkaSource.config",
    "MqttSource.client_id",
    "PostgresInbox.table",
    "Chunk.records",
    "Client.delete_folders",
    "BlockingClient.delete_folders",
}
"""Public members and keywords that the search of the manual misses."""

HOMONYMS = {"add", "clock", "config", "control", "coordinator", "journal", "operation", "timers", "wire"}
"""Words in the manual that never refer to a member or parameter of the same name."""

RETURNED = {"AnswerResult", "Decided", "Taken"}
"""Results that no package exports, and whose fields users read."""

RESULT_CLASSES = {
    "AgentState",
    "Cut",
    "DoubtfulStep",
    "Envelope",
    "EpochView",
    "Finding",
    "LocalSnapshot",
    "Manifest",
    "Question",
    "Restoration",
    "Simulated",
    "SinkOutput",
    "VerifyReport",
    "Violation",
    "BlockingStream",
    "ModelCall",
    "Rule",
    "StepInfo",
    "Stream",
    "TurnInfo",
    "Verdict",
    "WaitInfo",
    "ThreadInfo",
    "UndoReport",
    "TaskStatus",
    "TranscriptItem",
    "TranscriptUpdate",
    "BulkResult",
    "Expiry",
    "LateMessage",
}
"""Result classes. Users never construct these or the events below, so they may gain required fields."""

EVENTS = {
    "DeadLettered",
    "EpochAborted",
    "EpochCommitted",
    "EpochPartFailed",
    "Lost",
    "Member",
    "OutputDiverged",
    "OutputRefused",
    "QuestionAsked",
    "ReleasedBeyond",
    "Restored",
    "Resumed",
    "SinkFailing",
    "StepInDoubt",
    "Stopped",
    "TurnDiverged",
    "AgentResumed",
    "DeadLettersDropped",
    "DeadLettersRetried",
}

GENERATED_PAGES = {"command.md", "http-api.md", "python.md"}
"""Generated pages. They list everything, so a mention there does not make a member public."""

REJECTING_KWARGS = "unknown"
"""The name of a `**` parameter that exists only to reject misspelled keywords."""

FORWARDED_PARAMETERS = {("typed", "VAR_POSITIONAL"), ("options", "VAR_KEYWORD")}
"""Parameters that only implement overloads or forward options. They may be spelled out later, so programs test them."""

PUBLIC_DUNDERS = {
    "__aenter__",
    "__aexit__",
    "__enter__",
    "__exit__",
    "__call__",
    "__contains__",
    "__delitem__",
    "__getitem__",
    "__init_subclass__",
    "__ior__",
    "__iter__",
    "__len__",
    "__or__",
    "__setitem__",
    "__fspath__",
    "__truediv__",
}
