"""The host's side of requests from outside: input, replies, reads and streams."""
