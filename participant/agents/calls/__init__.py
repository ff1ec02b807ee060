"""Request/response calls to agents: the caller's journal, answers, deadlock detection and cached replies. No I/O."""
