"""A small WebSocket (RFC 6455) for binary messages, without extensions.

Participants use it because a library's import would be a large part of each restart.
"""
