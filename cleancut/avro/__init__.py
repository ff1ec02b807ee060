"""Avro records for state, messages and streams. It needs the extra ``avro``."""

from cleancut.avro.record import AvroRecord
from cleancut.avro.unions import type_name

__all__ = ["AvroRecord", "type_name"]
