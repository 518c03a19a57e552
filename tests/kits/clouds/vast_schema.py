"""Holds requests and answers against the OpenAPI file of Vast.ai, which is no part of this project.

It is `api-reference/openapi.yaml` in the repository vast-ai/docs.  VAST_OPENAPI names a copy.
"""

import os
import re
from functools import cache
from pathlib import Path

FILE = os.environ.get("VAST_OPENAPI")
_UNLISTED = "insufficient_credit", "spend_rate_limit"


@cache
def _document():
    import yaml

    document = yaml.load(Path(FILE).read_text(), getattr(yaml, "CSafeLoader", yaml.SafeLoader))
    create = document["paths"]["/api/v0/asks/{id}"]["put"]["requestBody"]
    # Here the official client, and for `env` the guide too, differ from the schema.
    _json(create)["properties"].update(env={"type": "object"}, client_id={"const": "me"})
    return document


def _json(part):
    return part["content"]["application/json"]["schema"]


def _faults(schema, value):
    from jsonschema import Draft202012Validator

    whole = {**schema, "components": _document()["components"]}
    return [error.message for error in Draft202012Validator(whole).iter_errors(value)]


def faults_of(method, path, query, body, status, answer):
    """What is wrong with this exchange.  Without VAST_OPENAPI, nothing is."""
    if not FILE:
        return []
    operation = _document()["paths"][re.sub(r"/\d+", "/{id}", path.rstrip("/"))][method.lower()]
    known = {one["name"]: one["schema"] for one in operation.get("parameters", ())}
    faults = [f"unknown parameter {name}" for name in query.keys() - known]
    for name in query.keys() & known:
        is_number = known[name]["type"] == "integer"
        faults += _faults(known[name], int(query[name]) if is_number else query[name])
    if "requestBody" in operation:
        faults += _faults({**_json(operation["requestBody"]), "additionalProperties": False}, body)
    if isinstance(answer, dict) and (described := operation["responses"].get(str(status))):
        # Real answers have more error codes than the schema lists.
        shown = {name: value for name, value in answer.items() if value not in _UNLISTED}
        faults += _faults(_json(described), shown)
    return [f"{method} {path}: {fault}" for fault in faults]
