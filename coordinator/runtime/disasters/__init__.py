"""Disaster recovery: backups, and handling of coordinator data that is lost or restored from an older copy."""
