"""Reads the last release's manual from the Git history."""

import re
import subprocess
import tarfile
from functools import cache
from io import BytesIO

from tests.compat.breaks import EXCUSED
from tests.kits.documents import HERE
from tests.kits.releases import LAST_RELEASE, require_commit

FOR_USERS = (
    "README.md",
    "docs/installation.md",
    "docs/guides",
    "docs/reference",
    "docs/extending",
    "examples",
)
NOT_ALWAYS_PRINTED = {"Pruned.cancelled", "origin.cost"}


@cache
def released_files(*paths):
    """Return the text of each page and Python file below these paths, by its path."""
    command = "git", "-C", HERE, "archive", require_commit(LAST_RELEASE), *paths
    with tarfile.open(fileobj=BytesIO(subprocess.check_output(command))) as archive:
        return {
            file.name: archive.extractfile(file).read().decode()
            for file in archive
            if file.isfile() and file.name.endswith((".md", ".py"))
        }


def pages():
    return released_files(*FOR_USERS)


def reference(name):
    return pages()[f"docs/reference/{name}.md"]


def code_in(text):
    """Return each piece of inline code."""
    return re.findall(r"`([^`\n]+)`", text)


def rows(text, *headers):
    """Return the cells of each row of the tables whose first column has one of these headers."""
    tables = re.findall(rf"(?m)^\| (?:{'|'.join(headers)}) \|.*\n\|[-|]+\n((?:\|.*\n?)+)", text)
    return [re.split(r"(?<!\\)\|", row)[1:-1] for table in tables for row in table.splitlines()]


def listed(text, *headers):
    """Return the code in the first column of those tables."""
    return {code for row in rows(text, *headers) for code in code_in(row[0])}


def generated_parts(text):
    """Return the parts of a page that stand between two HTML comments, by their names."""
    return dict(re.findall(r"(?s)<!-- ([\w ]+) -->\n(.*?)<!-- /\1 -->", text))


def fields_in(part):
    """Read the list of JSON objects: {"RunStatus": {"run": "RunInfo", "at": "", ...}, ...}."""
    return {
        name: dict(re.findall(r"(\w+)(?: \[?(\w+))?", fields))
        for names, fields in re.findall(r"(?m)^(\w.*): (.*)$", part.replace("\n  ", " "))
        for name in names.split(" and ")
    }


@cache
def json_objects():
    """Return the fields of each JSON object, by the object's name."""
    found = fields_in(generated_parts(reference("json"))["json fields"])
    for kind, page in ("notification", "notifications"), ("origin", "files"):
        found[kind] = dict.fromkeys(listed(reference(page), "field"), "")
    return found


def lost_fields(value, name):
    """Yield the fields that the manual shows for the object `name`, and that `value` lacks."""
    if isinstance(value, list):
        for item in value:
            yield from lost_fields(item, name)
    elif value is not None:
        for field, inner in json_objects().get(name, {}).items():
            if field in value:
                yield from lost_fields(value[field], inner)
            else:
                yield f"{name}.{field}"


def with_promised_fields(documents):
    """Return these printed JSON documents, which must have the fields that the manual shows."""
    typed = re.findall(r"`(\w+)`(?:]\S+)? \(`(\w+)`\)", reference("json"))
    names = {kind: name for name, kind in typed}
    for document in documents:
        lost = set(lost_fields(document, names.get(document["type"], document["type"])))
        lost -= NOT_ALWAYS_PRINTED | EXCUSED
        assert not lost, f"the JSON lacks {sorted(lost)}"
    return documents
