"""A participant's storage on local disk: its folder, its write-ahead log and its crash records."""
