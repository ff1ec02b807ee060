"""Names and settings of a user's program. Each ``type: ignore`` is an assertion, as in ``buyer.py``."""

from typing import assert_type

import cleancut
import participant
from cleancut import EpochReader, Participant, Refused, open_store, simulate
from cleancut.sinks import FileSink
from cleancut.stores import check_key
from cleancut.testing import Cluster

USED = (EpochReader, Refused, open_store, simulate, check_key, cleancut.testing.ManualClock, participant.Agent)

assert_type(Participant(folder="./shop", durability="turn", sinks=[FileSink("out", "out.jsonl")]), Participant)
assert_type(Cluster(durability="epoch"), Cluster)

MISSPELT = cleancut.Agnet  # type: ignore[attr-defined]
Participant(foldr="./shop")  # type: ignore[arg-type]
Participant(folder="./shop", durability="trun")  # type: ignore[arg-type]
Cluster(durability="trun")  # type: ignore[arg-type]
