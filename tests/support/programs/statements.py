"""Classes that a handler's module reaches only as `statements.NAME`, so that its own names do not include them."""

from pydantic import BaseModel, Field


class YearlyStatement(BaseModel):
    by_year: dict[int, int] = Field(alias="byYear")
