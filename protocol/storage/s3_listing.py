"""A fallback S3 listing for folders with object names that obstore cannot parse, such as ``a//b``.

Obstore fails the whole listing for such a name, and has no way to skip it. But it signs URLs with whatever credentials
it has. So it signs the request for the listing, and the answer is read here.
"""

from __future__ import annotations

import html
import http.client
import os
import re
import ssl
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final
from urllib.error import HTTPError
from urllib.parse import quote, urlencode
from urllib.request import urlopen

_VALID_FOR: Final = timedelta(minutes=15)
# No XML parser takes a name with a control character.
_OBJECT: Final = re.compile(r"<Contents>(.*?)</Contents>", re.DOTALL)


def list_folder(connect: Callable[..., Any], folder: str, *, one_level: bool, seconds: float) -> dict[str, int]:
    """Return the size of each object in the folder, by relative name.

    Args:
        connect: Makes an ``S3Store`` for the whole bucket, with these further settings.
        folder: Ends with a slash, or is "".
        one_level: List the folders right below it, each with 0 bytes, and no objects.
        seconds: The read timeout.

    Raises:
        OSError: Worded like obstore's errors, and without the signed URL, which is a secret.
    """
    from obstore import sign

    bucket = sign(connect(), "GET", "x", _VALID_FOR).partition("/x?")[0]
    query = {"list-type": "2"} | ({"delimiter": "/"} if one_level else {})
    sizes: dict[str, int] = {}
    while True:
        # Obstore appends a slash and the object's name to an endpoint. The slash ends the query's last value, and the
        # name is empty.
        last = {"prefix": folder[:-1]} if folder else {"unused": ""}
        endpoint = f"{bucket}?{urlencode(query | last, quote_via=quote)}"
        store = connect(aws_endpoint_url_s3=endpoint, virtual_hosted_style_request=True)
        page = _download(sign(store, "GET", "", _VALID_FOR), seconds)
        if one_level:
            sizes |= {_text("Prefix", element)[:-1]: 0 for element in page.split("<CommonPrefixes>")[1:]}
        else:
            sizes |= {_text("Key", element): int(_text("Size", element)) for element in _OBJECT.findall(page)}
        if not (token := _text("NextContinuationToken", page)):
            return {name.removeprefix(folder): size for name, size in sizes.items()}
        query["continuation-token"] = token


def _text(tag: str, xml: str) -> str:
    match = re.search(f"<{tag}>([^<]*)<", xml)
    # Unescaping drops control characters, and the rest of the name could pass for a key.
    return re.sub(r"&#?\w+;", lambda entity: html.unescape(entity[0]) or "?", match[1] if match else "")


def _download(url: str, seconds: float) -> str:
    trust = (
        ssl.create_default_context(cafile=os.environ.get("AWS_CA_BUNDLE") or None) if url.startswith("https:") else None
    )
    try:
        with urlopen(url, timeout=seconds, context=trust) as answer:  # noqa: S310 - the store's endpoint
            page: str = answer.read().decode(errors="replace")
    except HTTPError as error:
        with error:
            raise OSError(f"status code: {error.code} {error.reason}: {error.read(4096)!r}") from None
    except http.client.HTTPException:
        page = ""
    if "</ListBucketResult>" not in page:
        raise OSError("IncompleteBody")
    return page
