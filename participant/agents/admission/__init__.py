"""The rules that decide when queued work may start on a busy participant. No I/O."""
