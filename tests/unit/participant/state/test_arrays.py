"""Arrays come back as they were, wherever they stand; others are refused."""

import subprocess
import sys
import tracemalloc
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
import pytest
import safetensors.numpy
from numpy.typing import NDArray

from participant.state.encoding.schema import Schema
from participant.state.forms import whole_form
from protocol.epochs.contents import decode_value
from protocol.errors import Unsavable
from protocol.offline.reader import shown
from protocol.values import arrays

GRID = np.arange(12, dtype="float32").reshape(3, 4)
ARRAYS = [GRID, GRID.T, GRID[::-1, 1], GRID[:1, 1], GRID[:0], GRID > 3, GRID * 1j, GRID.astype(">i2")]
ARRAYS += [np.array(np.nan), np.array(["é", "abc"]), np.array(["2020-01-01"], "M8[D]"), np.broadcast_to(1, (3,))]


@dataclass(frozen=True)
class Passage:
    vector: NDArray[np.float32] | None


@pytest.mark.parametrize("array", ARRAYS)
def test_an_array_round_trips_with_dtype_shape_and_elements(array):
    def back(declared, value):
        schema = Schema(declared)
        return schema.load(schema.encode(value, "a/b", "x"))

    for copy in (back(np.ndarray, array), back(Passage, Passage(array)).vector, back(Any, {"a": [array]})["a"][0]):
        assert copy.dtype == array.dtype
        assert copy.shape == array.shape
        assert copy.tobytes() == array.tobytes()
        assert copy.flags.writeable


@pytest.mark.parametrize("value", [np.array([{}]), np.zeros(1, "i4,i4"), np.ma.array([1], mask=[True]), [1.0], None])
def test_an_array_that_cannot_round_trip_is_refused(value):
    with pytest.raises(Unsavable, match=r"dtype is|declared type is ndarray"):
        Schema(np.ndarray).encode(value, "a/b", "x")


def test_the_same_elements_in_another_shape_or_dtype_are_a_change():
    form = whole_form(Schema(np.ndarray))
    stored = form.save(GRID, "a/b", "x")
    assert form.again(GRID.copy(), stored, "a/b", "x") is stored
    assert not any(form.is_form_of(stored, array) for array in (GRID.ravel(), GRID.view("i4"), GRID[1:], GRID + 1))


def test_arrays_display_type_and_shape_and_can_be_posted_as_lists():
    data = Schema(np.ndarray).encode(GRID, "a/b", "x")
    assert shown(decode_value(data, "x")) == {"array": "numpy", "dtype": "float32", "shape": [3, 4]}
    assert Schema(Passage).decode_json(b'{"vector": [1, 2.5]}').vector.tolist() == [1, 2.5]


def test_a_program_without_arrays_does_not_import_numpy():
    program = "import sys; from participant import *; value(dict, default={1: 2}); assert 'numpy' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)


def stored_file(array):
    return msgspec.msgpack.decode(Schema(type(array)).encode(array, "a/b", "x")).data.removeprefix(arrays.MARK)


@pytest.mark.parametrize("dtype", ["bool", "uint8", "int16", "uint32", "int64", "float16", "float32", "float64"])
def test_the_safetensors_library_reads_a_stored_array(dtype):
    array = GRID.T.astype(dtype)
    np.testing.assert_array_equal(safetensors.numpy.load(stored_file(array))["value"], array, strict=True)


def test_saving_allocates_only_the_result_and_comparing_nothing():
    array = np.ones(1_000_000)
    form = whole_form(Schema(np.ndarray))
    tracemalloc.start()
    try:
        stored = form.save(array, "a/b", "x")
        assert form.again(array, stored, "a/b", "x") is stored
        assert tracemalloc.get_traced_memory()[1] < 1.1 * array.nbytes
    finally:
        tracemalloc.stop()
    assert stored == msgspec.msgpack.encode(arrays.written(array))


@pytest.mark.timeout(300)
def test_tensors_round_trip_as_safetensors():
    torch = pytest.importorskip("torch", reason="torch is too large for the lock file: pip install torch")
    from safetensors.torch import load

    grid = torch.arange(12.0).reshape(3, 4)
    schema = Schema(torch.Tensor)
    tensors = [grid.to(getattr(torch, dtype)) for dtype in arrays.SAFETENSORS_DTYPES]
    tensors += [grid.T, grid[1:, 2], grid[1, 1], grid[:0], grid[0].expand(2, 4), (grid * 1j).conj()]
    for tensor in tensors:
        copies = [schema.load(schema.encode(tensor, "a/b", "x"))]
        copies += Schema(Any).load(Schema(Any).encode([tensor], "a/b", "x"))
        copies += [] if tensor.is_complex() else [load(stored_file(tensor))["value"]]
        for copy in copies:
            assert copy.dtype == tensor.dtype
            assert copy.shape == tensor.shape
            assert copy.tolist() == tensor.tolist()
    for refused in (grid.clone().requires_grad_(), grid.to_sparse(), grid.to("meta"), torch.nn.Parameter(grid), GRID):
        with pytest.raises(Unsavable, match=r"detach|dense|declared type is Tensor"):
            schema.encode(refused, "a/b", "x")
    model = torch.nn.BatchNorm1d(3)
    weights = Schema(dict[str, torch.Tensor])
    model.load_state_dict(weights.load(weights.encode(dict(model.state_dict()), "a/b", "x")))
