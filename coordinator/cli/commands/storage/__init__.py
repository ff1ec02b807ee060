"""``cleancut store`` and its subcommands."""
