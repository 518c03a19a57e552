"""Recognizes secrets by their values, and finds those that a node has without the user listing
them: in inherited variables, and in the `.env` files of its working folder.

Only the node can see these, and sending it candidates would be a leak.  The patterns are strings,
so that they are compiled only when they are first used.
"""

from __future__ import annotations

import json
import math
import os
import re
from contextlib import suppress
from functools import lru_cache
from itertools import islice

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterable, Iterator

MASKED_LENGTH_MIN = 4
"""The length of the shortest secret that is masked.  Masking shorter ones would garble texts."""
UNLISTED_LENGTH_MIN = 8
"""The same for a value that the user has not listed, and which is more often no secret."""
ENTRIES_MAX, ENV_FILE_BYTES_MAX = 500, 64 * 1024
"""How much of a working folder is searched for `.env` files, and how much of each is read."""

_KNOWN_FORMAT = r"""(?x)-----BEGIN[ ][A-Z ]*PRIVATE[ ]KEY
    |\b[a-z][a-z0-9+.-]{0,30}://[^/\s:@]*:[^/\s@]+@      # a password in an address
    |^(sk|pk|rk)[-_](live|test|proj|ant|or)?[-_]?[A-Za-z0-9_-]{16,}
    |^gh[pousr]_[A-Za-z0-9]{20,}|^github_pat_[A-Za-z0-9_]{20,}|^glpat-[A-Za-z0-9_-]{16,}
    |^(AKIA|ASIA)[A-Z0-9]{16}$|^AIza[A-Za-z0-9_-]{30,}|^xox[abeoprs]-[A-Za-z0-9-]{10,}
    |^(hf|npm|dop_v1|pypi|nvapi|tskey)[-_][A-Za-z0-9_-]{16,}|^SG\.[A-Za-z0-9_-]{16,}\.
    |^eyJ[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_-]{8,}\.     # a JSON web token
    """
_HARMLESS_VALUE = r"""(?xi)^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$   # a UUID
    |^(sha256:)?[0-9a-f]{40}$|^sha(256|512):          # a commit, a digest
    |^(?-i:[A-Z])[a-z0-9/_-]+-v\d{1,2}$               # a versioned name, as in Gymnasium
    """
_ONE_WORD = r"^[A-Za-z0-9+/=_\-]{20,}$"
_ENTROPY_MIN = 3.5
"""The entropy, in bits per character, from which a string looks like a random key.

Words and paths have less; 32 random hexadecimal digits have almost 4, and base64 has more.
"""

URL_PASSWORD = r"://[^/\s:@]*:([^/\s@]+)@"  # noqa: S105
"""Matches the password in a URL, which a program may print without the rest of the URL."""
_CREDENTIAL_NAME = (
    r"(?i)(pass(word|wd|phrase)|(^|_)(pass|pw)|_pwd|secret|token|webhook(_url)?"
    r"|(api|access|secret|private)_?key)[_\d]*$"
)
_DOUBTFUL_NAME = r"(?i)key|auth|credential|secret|token|cookie"
_PUBLIC_NAME = r"(?i)(id|name|file|path|dir|hash|md5|sha\d*)$"
ENV_FILE_NAME = r"(?i)\.env(rc|[._-].*)?|.+\.env"
"""Matches the whole name of a file of variables, such as `.env`, `.env-prod` or `prod.env`."""
_ASSIGNMENT = r"""(?mx)^[ \t]*(?:export[ \t]+)?(\w+)[ \t]*=[ \t]*
    (?:"((?:\\.|[^"\\])*)" | '([^']*)' | (.*?)(?:[ \t]\#|$))"""


def parts_to_hide(secrets: Iterable[str]) -> frozenset[str]:
    """Return the strings to redact from output in order to hide these secrets.

    Output is redacted line by line, so each line of a multi-line secret is also included by itself.
    So are the escaped forms that JSON and Python print.  Very short strings are left out.
    """
    parts = {part for secret in secrets for part in (secret, *secret.splitlines())}
    parts = {part for part in parts if len(part) >= MASKED_LENGTH_MIN}
    escaped = {
        quoted[1:-1]
        for part in parts
        for quoted in (json.dumps(part), json.dumps(part, ensure_ascii=False), repr(part))
    }
    return frozenset(parts | escaped)


def unlisted_secrets(variables: Iterable[tuple[str, str]]) -> frozenset[str]:
    """Return the strings to mask for these (name, value) pairs, which the user has not listed."""
    values = [value for name, value in variables if _is_unlisted_secret(name, value)]
    values += re.findall(URL_PASSWORD, " ".join(values))
    return frozenset(part for part in parts_to_hide(values) if not _is_ordinary(part))


def env_file_secrets(folder: str) -> frozenset[str]:
    """Return the strings to mask for the `.env` files that a command in `folder` may load."""
    variables: list[tuple[str, str]] = []
    for path in _env_files(folder):
        with suppress(OSError), open(path, "rb") as file:
            variables += assignments_in(file.read(ENV_FILE_BYTES_MAX))
    return unlisted_secrets(variables) if variables else frozenset()


def assignments_in(content: bytes) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each variable in a `.env` file, and skip any invalid line."""
    # Drop byte order marks, and the zero bytes that UTF-16 puts between ASCII characters.
    text = os.fsdecode(re.sub(rb"\xef\xbb\xbf|\xff\xfe|\x00", b"", content))
    for name, double, single, bare in re.findall(_ASSIGNMENT, text.replace("\r", "")):
        yield name, double.replace("\\n", "\n") or single or bare.strip()


def _env_files(folder: str) -> Iterator[str]:
    """Yield the folder's files such as `.env.local`, and the `.env` of its direct subfolders."""
    paths = {os.path.join(folder, ".env")}
    with suppress(OSError), os.scandir(folder) as entries:
        for entry in islice(entries, ENTRIES_MAX):
            if entry.is_dir(follow_symlinks=False):
                paths.add(os.path.join(entry.path, ".env"))
            elif ".env" in entry.name.lower() and re.fullmatch(ENV_FILE_NAME, entry.name):
                paths.add(entry.path)
    # Skip pipes, which some password managers use.  Opening one could block.
    return filter(os.path.isfile, paths)


# Cache the answers, because every task of a run has the same variables.
@lru_cache(maxsize=1024)
def _is_unlisted_secret(name: str, value: str) -> bool:
    """Guess whether a variable is a secret.  Paths, ids and settings must stay readable."""
    if _is_ordinary(value):
        return False
    if has_format_of_secret(value) and not re.fullmatch(r"[a-z_-]+", value):
        return True
    if re.search(_CREDENTIAL_NAME, name):
        return looks_random(value) or not value.startswith(("/", "~/", "./", "../", "<", "["))
    if "/" in value or re.search(_PUBLIC_NAME, name):
        return False
    is_long_code = re.fullmatch(r"(?=.*\d)[\w+=-]{20,}", value)
    return looks_random(value) or bool(is_long_code and re.search(_DOUBTFUL_NAME, name))


def _is_ordinary(text: str) -> bool:
    """Return whether the text is short or a number, so that masking it could garble metrics."""
    return len(text) < UNLISTED_LENGTH_MIN or bool(re.fullmatch(r"[-+\d.]+(e[-+]?\d+)?", text))


def has_format_of_secret(text: str) -> bool:
    """Return whether the text is a well-known kind of key, or an address with a password."""
    return bool(re.search(_KNOWN_FORMAT, text))


def looks_random(text: str) -> bool:
    """Guess whether the text is a random key, and no commit, digest, name or path."""
    if not re.search(_ONE_WORD, text) or re.search(_HARMLESS_VALUE, text):
        return False
    mixed = any(c.isdigit() for c in text) and any(c.isalpha() for c in text)
    return mixed and not _looks_like_name_or_path(text) and _entropy(text) >= _ENTROPY_MIN


def _looks_like_name_or_path(literal: str) -> bool:
    """Guess whether a long string is a path or a name rather than a random secret.

    That is so if splitting it at `/`, `-`, `_` and `=` leaves only short pieces and joined words.
    """
    return all(len(part) < 16 or _is_camel_case(part) for part in re.split(r"[/\-_=]", literal))


def _is_camel_case(text: str) -> bool:
    """Return whether the text consists of capitalised words, as `Wav2Vec2ForMaskedLM` does."""
    words = re.findall(r"[A-Z][a-z]{2,}", text)
    letters = "".join(
        word for word in words if not re.search(r"(?i)^[^aeiouy]+$|[^aeiouy]{5}", word)
    )
    vowels = re.findall(r"(?i)[aeiou]", letters)
    # A class name begins with a capital, has no "+", and rarely ends in a digit.  Text that breaks
    # such rules is more likely a password.
    if re.search(r"^[^A-Z]|\+|\d[a-z]{2}|\d$", text):
        return False
    return len(letters) >= 0.75 * len(text) and len(vowels) >= 0.3 * len(letters)


def _entropy(text: str) -> float:
    """Return the Shannon entropy of the text in bits per character, which is high for random
    keys.
    """
    shares = [text.count(character) / len(text) for character in set(text)]
    return -sum(share * math.log2(share) for share in shares)
