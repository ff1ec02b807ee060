"""Avro records for state, messages and streams. It needs the extra ``avro``."""

from cleancut.avro.record import AvroRecord

__all__ = ["AvroRecord"]
