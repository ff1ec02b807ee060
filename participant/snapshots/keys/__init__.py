"""The key table: idempotency keys and their replies, kept on disk and saved with each epoch. Start with `table`."""
