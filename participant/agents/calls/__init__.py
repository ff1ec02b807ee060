"""Request/response calls to agents: the caller's journal, answers and deadlock detection. No I/O."""
