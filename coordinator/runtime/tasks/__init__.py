"""The leader's side of task handles: status, control, and termination detection."""
