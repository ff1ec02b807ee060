"""Finds a bucket's credentials in the environment and in files.

A cloud client without credentials asks the machine's metadata service, and outside of a cloud it waits in vain. So missing
credentials are an error here, unless the operator asks for the machine's own.
"""

from __future__ import annotations

import configparser
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from protocol.errors import ConfigError
from protocol.system.reading import read_small

MACHINE_VARIABLE: Final = "CLEANCUT_STORE_CREDENTIALS"
_SECRETS: Final = {
    "s3": {
        "AWS_ACCESS_KEY_ID": "access_key_id",
        "AWS_SECRET_ACCESS_KEY": "secret_access_key",
        "AWS_SESSION_TOKEN": "session_token",
    },
    "gs": {"GOOGLE_SERVICE_ACCOUNT_KEY": "service_account_key"},
    "az": {
        "AZURE_STORAGE_ACCOUNT_KEY": "account_key",
        "AZURE_STORAGE_SAS_TOKEN": "sas_key",
        "AZURE_CLIENT_SECRET": "client_secret",
    },
}
"""Variable -> obstore's name. Each may also stand in the file that ``<variable>_FILE`` names."""
_ENOUGH: Final = {
    "s3": (
        ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
        ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    ),
    "gs": (("GOOGLE_APPLICATION_CREDENTIALS",), ("GOOGLE_SERVICE_ACCOUNT",), ("GOOGLE_SERVICE_ACCOUNT_KEY",)),
    "az": (
        ("AZURE_STORAGE_ACCOUNT_KEY",),
        ("AZURE_STORAGE_SAS_TOKEN",),
        ("AZURE_CLIENT_ID", "AZURE_TENANT_ID", "AZURE_CLIENT_SECRET"),
        ("AZURE_CLIENT_ID", "AZURE_TENANT_ID", "AZURE_FEDERATED_TOKEN_FILE"),
    ),
}
"""Sets of variables with which the client can sign in; the usual one is first."""


def find_credentials(scheme: str, env: Mapping[str, str]) -> dict[str, str]:
    """The secrets for obstore. It reads all other variables itself.

    Raises:
        ConfigError: There are none, or a file cannot be read. The message has no secret.
    """
    names = _SECRETS[scheme]
    found = {name: value.strip() for name, value in env.items() if value.strip()}
    for name in names:
        if f"{name}_FILE" in found:
            found[name] = read_file(f"{name}_FILE", found[f"{name}_FILE"])

    def enough() -> bool:
        return found.get(MACHINE_VARIABLE) == "machine" or any(all(map(found.get, each)) for each in _ENOUGH[scheme])

    if scheme == "s3" and not enough() and not found.keys() & names:
        found.update(_aws_profile(found))
    if not enough():
        raise ConfigError(
            "store",
            f"no credentials for {scheme}://; set {' and '.join(_ENOUGH[scheme][0])}, or {MACHINE_VARIABLE}=machine "
            "for the role of this cloud machine (other ways: docs/reference/storage.md)",
        )
    for name in names:
        # These go into headers. Google's key is a JSON document.
        if scheme != "gs" and not (found.get(name, "").isascii() and found.get(name, "").isprintable()):
            raise ConfigError(name, "must be one line of ASCII")
    return {key: found[name] for name, key in names.items() if found.get(name)}


def read_file(variable: str, path: str) -> str:
    """The text of the file that a variable names.

    Raises:
        ConfigError: It cannot be read.
    """
    try:
        return read_small(Path(path)).decode("utf-8-sig", "replace").replace("\r\n", "\n").replace("\r", "\n").strip()
    except OSError as error:
        raise ConfigError(variable, f"its file cannot be read: {error.strerror}") from None


def _aws_profile(env: Mapping[str, str]) -> dict[str, str]:
    variable = "AWS_SHARED_CREDENTIALS_FILE"
    path = env.get(variable)
    if path is None:
        if "HOME" not in env or not (usual := Path(env["HOME"], ".aws", "credentials")).is_file():
            return {}
        path = str(usual)
    profiles = configparser.ConfigParser(interpolation=None)
    try:
        profiles.read_string(read_file(variable, path))
    except configparser.Error:
        raise ConfigError(variable, f"{path} is not a file of AWS profiles") from None
    profile = env.get("AWS_PROFILE", "default")
    if profile not in profiles:
        raise ConfigError("AWS_PROFILE", f"{path} has no profile {profile!a}")
    return {name: profiles[profile].get(name, "") for name in _SECRETS["s3"]}
