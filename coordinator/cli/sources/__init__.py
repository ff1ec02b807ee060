"""Where commands get their data: the HTTP API, a folder, a database or a store."""
