"""Recognizes files that hold secrets: `.env` files, private keys and the credentials of tools.

A wrong guess refuses a correct run, so a file needs both a likely name and telling content.
"""

import os
import stat
from contextlib import suppress
from itertools import starmap
from pathlib import Path

from cluster_reconciler.executors.node.secret_values import (
    ENV_FILE_NAME,
    assignments_in,
    unlisted_secrets,
)
from cluster_reconciler.executors.redaction.handed_over import HELD
from cluster_reconciler.executors.redaction.secret_references import FILE_BYTES_MAX
from cluster_reconciler.executors.redaction.secret_words import HARMLESS_NAME
from cluster_reconciler.executors.support.patterns import lazy_pattern

_ENV_FILE = lazy_pattern(ENV_FILE_NAME)
_TEMPLATE = lazy_pattern(r"(?i)example|sample|template|\.dist|\.tm?pl")
_CREDENTIALS_FILE = lazy_pattern(
    r"/([._]netrc|\.(git-credentials|pgpass|pypirc|npmrc|s3cfg|vast_api_key)|\.aws/credentials"
    r"|\.kube/config|\.docker/config\.json|kaggle\.json|huggingface/token|vastai/vast_api_key)$"
)
_KEY_FILE = lazy_pattern(r"(/id_(rsa|dsa|ecdsa|ed25519)|\.ppk)$")
_POSSIBLE_KEY_FILE = lazy_pattern(
    r"(?i)(/\.?[^/.]+|\.(pem|key|ppk|p8|asc)|/id_(rsa|dsa|ec|ed)[^/]*|-[0-9a-f]{12}\.json"
    r"|(key|secret|credential|account)[^/]*\.(json|txt))$"
)
"""Matches the paths that are searched for a private key.  Reading every file would be slow."""
_PRIVATE_KEY = lazy_pattern(
    r"-----BEGIN [A-Z ]*PRIVATE KEY[A-Z ]*-----(?s:.){0,200}?[A-Za-z0-9+/]{40}|^PuTTY-User-Key-File"
)
_CREDENTIAL = lazy_pattern(
    r"""(?imx)(password|secret\w*|token|\bauth|\bkey|key-data)["']?[ \t]*[=:\s][ \t]*["']?[^\s"'$<]
    |://[^/\s:@]*:[^/\s@$]+@
    |^[^\s:\#]+(:[^\s:]+){4}\r?$   # a line of .pgpass
    |\A\s*[\w-]{20,}\s*\Z            # a key alone
    """
)
_PLACEHOLDER = lazy_pattern(
    r"(?i)^[$<{\[`]|:\$|^(your|my|insert|todo|dummy|empty|test|no|off)([-_]|$)|[-_]your[-_]|[-_]here$"
    r"|change[-_]?(me|this)|replace[-_]?me|placeholder|x{4}|\*{3}|\.{3}"
)
"""Matches a value that only stands for a secret: a reminder, or another variable."""


def describe_secret(path: str, *, is_env_file: bool = False, target: str = "") -> str:
    """Say what secret the file at this absolute path holds, without its value.  Return "" if none.

    `is_env_file` reads the file as a list of variables, whatever its name.  If the file is a link,
    `target` is the file to read in its place.
    """
    source = target or path
    if is_env_file or has_name_of_env_file(path):
        variables = assignments_in(read_small_file(source))
        name = next((name for name, value in variables if _is_secret_variable(name, value)), "")
        return name and f"sets {name}"
    if _CREDENTIALS_FILE.search(path):
        return "has credentials" if _CREDENTIAL.search(_read_text(source)) else ""
    if _POSSIBLE_KEY_FILE.search(path) and _PRIVATE_KEY.search(_read_text(source)):
        return "has a private key"
    return ""


def has_only_secrets(path: str, *, is_env_file: bool = False) -> bool:
    """Return whether the file holds a secret, and no ordinary variable such as `EPOCHS=50`."""
    if is_env_file or has_name_of_env_file(path):
        return {*starmap(_is_secret_variable, assignments_in(read_small_file(path)))} == {True}
    return bool(describe_secret(path))


def has_name_of_env_file(path: str) -> bool:
    """Return whether this is the path of a `.env` file, other than a template for one."""
    name = os.path.basename(path)
    return bool(_ENV_FILE.fullmatch(name)) and not _TEMPLATE.search(name)


def has_name_of_credentials(path: str) -> bool:
    """Return whether the absolute path can only be that of a private key or of credentials."""
    return bool(_CREDENTIALS_FILE.search(path) or _KEY_FILE.search(path))


def _is_secret_variable(name: str, value: str) -> bool:
    is_secret = unlisted_secrets([(HARMLESS_NAME.sub("", name), value)])
    return bool(is_secret) and not _PLACEHOLDER.search(value)


def _read_text(path: str) -> str:
    return read_small_file(path).decode("utf-8-sig", "replace")


def read_small_file(path: str) -> bytes:
    """Return a file's content, or nothing if it is too large for a secret, unreadable, or a link.

    A controller holds the content of an `env_file` in memory.
    """
    with suppress(OSError):
        info = os.lstat(path)
        if stat.S_ISREG(info.st_mode) and info.st_size <= FILE_BYTES_MAX:
            return Path(path).read_bytes()
    return HELD.files.get(path, b"")
