"""pydantic models that do something of their own: they come back as they were, and what a released version saved is
read.
"""

from __future__ import annotations

import enum
import uuid
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest

from participant.state.encoding.schema import Schema
from protocol.errors import Unsavable


def again(model: Any) -> Any:
    schema = Schema(type(model))
    return schema.load(schema.encode(model, "a/b", "x"))


def released(model: Any, declared: Any = None) -> Any:
    """What is read of the bytes that a released version made."""
    return Schema(declared or type(model)).load(msgspec.msgpack.encode(model.model_dump(mode="json")))


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"
    name: str


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"
    name: str


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Zoo(pydantic.BaseModel):
    first: Cat | Dog = pydantic.Field(discriminator="kind")
    many: list[Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]] = []
    named: dict[str, Cat | Dog | None] = {}
    pair: tuple[Cat | Dog, int] | None = None
    mixed: list[Cat | Dog | str | Colour | float | int] = []


ZOO = Zoo(
    first=Dog(name="a"),
    many=[Cat(name="b"), Dog(name="c")],
    named={"d": Dog(name="d"), "e": None},
    pair=(Dog(name="f"), 1),
    mixed=[Dog(name="g"), "text", 1, 2.0],
)


class Priced(pydantic.BaseModel):
    cents: int

    @pydantic.computed_field
    @property
    def euros(self) -> float:
        return self.cents / 100


class Prices(pydantic.RootModel[dict[str, int]]):
    pass


class Painted(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(use_enum_values=True)
    inside: Colour
    outside: Colour = Colour.BLUE
    count: dict[Colour, int] = {}


class Point:
    def __init__(self, x: int) -> None:
        self.x = x

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Point) and other.x == self.x

    __hash__ = None


class Place(pydantic.BaseModel):
    """Only its own validator can make a `Point`."""

    model_config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    at: Point
    visits: int = 0

    @pydantic.field_serializer("at")
    def _write(self, at: Point) -> int:
        return at.x

    @pydantic.field_validator("at", mode="before")
    @classmethod
    def _read(cls, at: Any) -> Any:
        return at if isinstance(at, Point) else Point(at)


@pytest.mark.parametrize(
    "model",
    [
        ZOO,
        Priced(cents=5),
        Prices({"tea": 3}),
        Painted(inside=Colour.RED, count={Colour.RED: 1}),
        Place(at=Point(3)),
    ],
    ids=lambda model: type(model).__name__,
)
def test_a_model_round_trips_and_data_from_a_released_version_loads(model):
    copy = again(model)
    assert copy == model
    assert copy.model_fields_set == model.model_fields_set
    assert released(model).model_dump() == type(model).model_validate(model.model_dump(mode="json")).model_dump()


def test_union_of_identically_encoded_types_preserves_the_type():
    class Row(pydantic.BaseModel):
        cells: list[str | Colour | uuid.UUID | float | int | Cat]
        price: float | Cat = 0

    cells = ["red", Colour.RED, uuid.UUID(int=1), str(uuid.UUID(int=1)), 1, 1.0, Cat(name="a")]
    row = Row(cells=[])
    row.cells = cells
    assert list(map(type, again(row).cells)) == list(map(type, cells))
    assert again(row) == row


def test_posted_json_may_have_what_a_dump_of_the_model_has():
    for model in (Priced(cents=5), Prices({"tea": 3}), ZOO):
        assert Schema(type(model)).decode_json(model.model_dump_json().encode()) == model


def test_a_released_participant_reads_choices_and_enums_as_before():
    data = Schema(Zoo).encode(ZOO, "", "x")
    assert Zoo.model_validate(msgspec.msgpack.decode(data)) == ZOO
    painted = Painted(inside="red")
    assert Painted.model_validate(msgspec.msgpack.decode(Schema(Painted).encode(painted, "", "x"))).inside == "red"


def test_a_field_removed_from_one_of_several_models_is_reported():
    class Fish(pydantic.BaseModel):
        kind: Literal["fish"] = "fish"
        depth: int = 1

    def tank(fish: type) -> type:
        choice = Cat | fish
        fields = {"one": (choice | None, None), "many": (list[choice], []), "named": (dict[str, choice], {})}
        return pydantic.create_model("Tank", **fields)

    smaller = pydantic.create_model("Fish", kind=(Literal["fish"], "fish"))
    for given in ({"one": Fish()}, {"many": [Cat(name="a"), Fish()]}, {"named": {"a": Fish()}}):
        model = tank(Fish)(**given)
        data = Schema(type(model)).encode(model, "", "x")
        Schema(tank(Fish)).load(data)
        with pytest.raises(ValueError, match=r"no field 'depth' in (one|many\[1\]|named\.a);"):
            Schema(tank(smaller)).load(data)


def test_an_excluded_field_is_kept_if_it_can_be_saved_and_has_its_default_else():
    class Client(pydantic.BaseModel):
        model_config = pydantic.ConfigDict(arbitrary_types_allowed=True)
        url: str
        retries: int = pydantic.Field(default=1, exclude=True)
        connection: Any = pydantic.Field(default=None, exclude=True)
        point: Point | None = pydantic.Field(default=None, exclude=True)

    copy = again(Client(url="u", retries=3, connection=lambda: None, point=Point(1)))
    assert copy.url == "u"
    assert copy.retries == 3
    assert copy.connection is None
    assert copy.point is None


def test_validation_aliases_read_renamed_fields():
    class Old(pydantic.BaseModel):
        total: int
        note: str = "-"

    class Alias(pydantic.BaseModel):
        cents: int = pydantic.Field(default=0, validation_alias=pydantic.AliasChoices("cents", "total"))
        note: str = "-"

    class Validator(pydantic.BaseModel):
        cents: int = 0
        note: str = "-"

        @pydantic.model_validator(mode="before")
        @classmethod
        def _renamed(cls, given: Any) -> Any:
            if "total" in given:
                given = {**given, "cents": given["total"]}
            return given

    old = Old(total=7)
    for new in (Alias, Validator):
        copy = Schema(new).load(Schema(Old).encode(old, "", "x"))
        assert copy.cents == 7
        assert copy.note == "-"
        assert copy.model_fields_set == {"cents"}
        assert released(old, new).cents == 7

    class Neither(pydantic.BaseModel):
        cents: int = 0

    with pytest.raises(ValueError, match="no field 'total'"):
        released(Old(total=7), Neither)


def test_secret_that_would_be_restored_masked_is_refused():
    class Login(pydantic.BaseModel):
        word: pydantic.SecretStr

    with pytest.raises(Unsavable, match=r"x\.word of type pydantic\.types\.SecretStr"):
        again(Login(word="x"))
