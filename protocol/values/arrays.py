"""NumPy arrays and torch tensors in msgpack.

Each is an extension with the code `CODE`: `MARK`, then a safetensors file with the one tensor ``value``. Where
safetensors lacks the dtype, a line of JSON with library, dtype and shape stands in place of its header. The elements
are in C order.

Neither library is imported until one of its arrays is read. To show an array needs neither.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any, Final, Literal, get_origin

import msgspec

from protocol.values import moments

CODE: Final = 91
MARK: Final = b"\xc1array"
"""Encoded data without these bytes holds no array."""
_HEADER_BYTES_MAX: Final = 2_048
_CLASSES: Final = (("numpy", "ndarray"), ("torch", "Tensor"))
_NUMPY_KINDS: Final = "biufcmMSU"
"""Booleans, numbers, times and fixed-length strings, which are fully described by their bytes and dtype."""
SAFETENSORS_DTYPES: Final = {
    **{f"int{bits}": f"I{bits}" for bits in (8, 16, 32, 64)},
    **{f"uint{bits}": f"U{bits}" for bits in (8, 16, 32, 64)},
    **{f"float{bits}": f"F{bits}" for bits in (16, 32, 64)},
    "bool": "BOOL",
    "bfloat16": "BF16",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
}
EXPORTED_DTYPES: Final = SAFETENSORS_DTYPES | {"complex64": "C64"}
"""In an extension complex64 has a line of JSON, as in the data that is stored already."""
_DTYPES: Final = {theirs: ours for ours, theirs in SAFETENSORS_DTYPES.items()}


class Header(msgspec.Struct, frozen=True):
    """An array's metadata."""

    array: Literal["numpy", "torch"]
    dtype: str
    shape: list[int]


def safetensors_header(tensors: dict[str, tuple[Header, int]], metadata: dict[str, str]) -> bytes:
    """Build a safetensors header for these (header, byte size) pairs. Their data must follow in the same order."""
    described: dict[str, object] = {"__metadata__": metadata}
    end = 0
    for name, (header, size) in tensors.items():
        dtype = EXPORTED_DTYPES[header.dtype]
        described[name] = {"dtype": dtype, "shape": header.shape, "data_offsets": [end, end + size]}
        end += size
    text = msgspec.json.encode(described)
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def library_of(declared: object) -> str:
    """``numpy`` or ``torch`` if this is that library's type of arrays, otherwise "". Subclasses do not count."""
    cls = get_origin(declared) or declared
    return next((name for name, own in _CLASSES if cls is getattr(sys.modules.get(name), own, ...)), "")


def parts(array: Any) -> tuple[bytes, memoryview]:  # noqa: ANN401 - of either library
    """The two parts of an array's extension. The elements are not copied if they are in C order.

    Raises:
        TypeError: The array would not survive a round trip.
    """
    if library_of(type(array)) == "numpy":
        if array.dtype.kind not in _NUMPY_KINDS:
            raise TypeError(f"its dtype is {array.dtype}; numbers, bool, times and text of a fixed length are saved")
        header = Header("numpy", str(array.dtype), list(array.shape))
        elements = array.ravel().view("uint8")
    elif not library_of(type(array)):
        raise TypeError("it is not an array")
    else:
        torch = import_module("torch")
        if array.requires_grad or array.device.type != "cpu":
            raise TypeError("its gradient and its device would be lost: write .detach().cpu()")
        if array.layout is not torch.strided or array.is_quantized:
            raise TypeError("only dense tensors are saved: write .to_dense() or .dequantize()")
        header = Header("torch", str(array.dtype).removeprefix("torch."), list(array.shape))
        flat = array.resolve_conj().resolve_neg().contiguous().as_strided((array.numel(),), (1,))
        elements = flat.view(torch.uint8).numpy()
    if header.dtype in SAFETENSORS_DTYPES:
        head = safetensors_header({"value": (header, len(elements))}, {"array": header.array})
        return MARK + head, memoryview(elements)
    return MARK + msgspec.json.encode(header) + b"\n", memoryview(elements)


def written(array: object) -> msgspec.msgpack.Ext:
    """Encode an array as a msgpack extension. Raises like `parts`."""
    return msgspec.msgpack.Ext(CODE, b"".join(parts(array)))


def encoded(array: object) -> bytes:
    """The msgpack of one array. Its elements are copied once, into the result. Raises as `parts` does."""
    head, elements = parts(array)
    size = len(head) + len(elements)
    if not 1 << 16 <= size < 1 << 32:
        return msgspec.msgpack.encode(written(array))
    return b"".join((b"\xc9", size.to_bytes(4, "big"), bytes([CODE]), head, elements))


def split(data: bytes | bytearray | memoryview) -> tuple[Header, memoryview]:
    """Header and elements of an extension's data.

    Raises:
        ValueError: The data is not an array.
    """
    rest = memoryview(data)[len(MARK) :]
    head = bytes(rest[:_HEADER_BYTES_MAX])
    try:
        if head.startswith(b"{"):  # cannot be a safetensors length, which is a multiple of 8
            line = head.partition(b"\n")[0]
            return msgspec.json.decode(line, type=Header), rest[len(line) + 1 :]
        end = 8 + int.from_bytes(head[:8], "little")
        document = msgspec.json.decode(head[8:end])
        plain = {**document["__metadata__"], **document["value"], "dtype": _DTYPES[document["value"]["dtype"]]}
        return msgspec.convert(plain, Header), rest[end:]
    except (msgspec.MsgspecError, LookupError, TypeError, RecursionError) as error:
        raise ValueError(f"not an array: {error}") from None


def read(code: int, data: memoryview) -> Any:  # noqa: ANN401 - an array, or what `moments.read` gives
    """Decode an extension. An array has memory of its own, and can be written to.

    Raises:
        ValueError: The data is damaged, or its library is not installed.
    """
    if code != CODE:
        return moments.read(code, data)
    header, elements = split(data)
    try:
        library = import_module(header.array)
        dtype = header.dtype if header.array == "numpy" else getattr(library, header.dtype)
        flat = library.frombuffer(bytearray(elements), dtype=dtype) if elements else library.empty(0, dtype=dtype)
        return flat.reshape(header.shape)
    except (ImportError, AttributeError, TypeError, RuntimeError) as error:
        raise ValueError(f"an array of {header.array} cannot be read here: {error}") from None


def with_arrays(plain: Any) -> Any:  # noqa: ANN401 - plain data
    """Data that was decoded without `read`, with arrays in place of their extensions."""
    if type(plain) is dict:
        return {key: with_arrays(item) for key, item in plain.items()}
    if type(plain) is list:
        return list(map(with_arrays, plain))
    if type(plain) is msgspec.msgpack.Ext and plain.code == CODE:
        return read(CODE, memoryview(plain.data))
    return plain


def holds_array(data: bytes) -> bool:
    """Whether there is an array anywhere in this msgpack value."""
    if MARK not in data:
        return False
    codes: set[int] = set()
    msgspec.msgpack.decode(data, ext_hook=lambda code, _: codes.add(code))
    return CODE in codes
