"""What coordinators and commands do about data that is lost, or has come back old (P12)."""
