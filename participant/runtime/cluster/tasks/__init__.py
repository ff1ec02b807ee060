"""A participant's side of task handles. It is loaded when a task is first controlled or waited for."""
