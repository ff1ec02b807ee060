"""What a sink says when the user's function cannot encode an output."""

import msgspec
import pytest

from participant.sinks.base import SinkOutput
from participant.sinks.encoding import BadOutput, Encoder

OUTPUT = SinkOutput("0" * 32, "account/ann", msgspec.msgpack.encode({"cents": 500}))


def test_reading_a_field_as_an_attribute_names_the_remedy():
    encoder = Encoder(lambda output: output.value.cents)
    with pytest.raises(BadOutput, match=r"as dicts, so read a field with \['cents'\]$"):
        encoder.encode(OUTPUT, [OUTPUT])


def test_a_missing_attribute_of_another_type_gets_no_advice():
    encoder = Encoder(lambda output: output.value["cents"].upper())
    with pytest.raises(BadOutput, match=r"has no attribute 'upper'$"):
        encoder.encode(OUTPUT, [OUTPUT])
