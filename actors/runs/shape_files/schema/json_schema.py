"""The JSON schema of shape files, which editors use to complete and check them."""

from datetime import timedelta
from inspect import cleandoc
from types import UnionType
from typing import Any, get_args, get_origin

from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.schema.group_keys import (
    ENTRY_KEYS,
    LONG_FORMS,
    PROVIDER_DEFAULTS,
)
from cluster_reconciler.actors.runs.shape_files.schema.keys import (
    IGNORED_KEY_PATTERN,
    KIND_KEY,
    ShapeFile,
    declared_keys_of_table,
    required_keys,
)
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import EVENTS
from cluster_reconciler.executors import kinds
from cluster_reconciler.executors.kinds import plug_in
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Alternatives, Key, Keys, NumbersToo
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.matrix import SHARDS_MAX
from cluster_reconciler.messages.provider_lists import LISTED_MAX
from cluster_reconciler.messages.settings import SETTINGS

Schema = dict[str, Any]

_DURATION = {"type": ["string", "number"], "examples": ["500ms", "10s", "1h30m", 2.5]}
_SCALARS = {bool: "boolean", int: "integer", float: "number", str: "string"}
_REPLACES = "A change replaces the nodes."
_RESTARTS = 'A change restarts the nodes, on new machines unless restart_on is "same-machine".'


def json_schema() -> Schema:
    """Return the JSON schema of shape files."""
    tables: Schema = {}
    top = _type_schema(ShapeFile, tables)
    _add_group_schema(tables)
    _add_provider_list_schema(tables)
    _add_provider_schemas(tables)
    file = tables["ShapeFile"]
    # Let `groups` be a table or a list.  Use a list of types and not `anyOf`, because with `anyOf`
    # editors do not show which key is invalid.
    file["properties"]["groups"].update(type=["object", "array"], items=_schema_ref("Group"))
    notify = file["properties"]["notify"]
    notify.update(type=["array", "string", "object"])
    notify |= {"if": {"type": "object"}, "then": _schema_ref("NotifyTarget")}
    tables["NotifyTarget"]["properties"]["on"]["items"]["enum"] = [*EVENTS]
    file["patternProperties"] = {IGNORED_KEY_PATTERN.pattern: {}}
    tables["Lifecycle"]["description"] = "The long form of a group's restart, setup and so on."
    # Allow null for these tables.  In YAML, null removes a value that `<<` has merged in.
    tables["ReadyCheck"]["type"] = ["object", "null"]
    tables["Prune"]["type"] = ["object", "null"]
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **top, "$defs": tables}


def _add_group_schema(tables: Schema) -> None:
    """Add the JSON schema of a `[groups.NAME]` table to the definitions in `tables`."""
    keys = {**declared_keys_of_table(RunNodeGroupSpec), **kinds.all_group_keys()}
    group = _add_table_schema(
        "Group", "`[groups.NAME]`, or an entry of `[[groups]]`.", keys, tables
    )
    properties = group["properties"]
    for name, key in keys.items():
        schema = properties[name] = _key_schema_across_kinds(name, tables) or properties[name]
        if key.replaces:
            effect = _REPLACES if _needs_new_machine(key) else _RESTARTS
            schema["description"] = f"{schema['description']}  {effect}"


def _needs_new_machine(key: Key) -> bool:
    """Return whether an edit of this group key replaces a node's machine, whatever `restart_on`."""
    if key.to.startswith("boot."):
        return SETTINGS[key.path_in_spec[-1]].is_of_machine
    return key.name != "copy"


def _add_provider_list_schema(tables: Schema) -> None:
    """Extend the JSON schema in `tables`, so that a group's `provider` may be a list."""
    of_group = tables["Group"]["properties"]
    entry = _add_table_schema("ListedProvider", "One of a job's providers.", ENTRY_KEYS, tables)
    entry.update(type=["string", "object"], required=["name"])
    entry["properties"] |= {name: of_group[name] for name in (*LONG_FORMS, *kinds.all_group_keys())}
    of_group["provider"].update(
        type=["string", "array"],
        items=_schema_ref("ListedProvider"),
        minItems=1,
        maxItems=LISTED_MAX,
    )


def _key_schema_across_kinds(name: str, tables: Schema) -> Schema | None:
    """Return a combined JSON schema for a group key that several providers define differently.

    Return None if the key has fewer than two different definitions.
    """
    owners: dict[Key, list[str]] = {}
    for owner, kind in kinds.built_in_kinds().items():
        if name in kind.group_keys:
            owners.setdefault(kind.group_keys[name], []).append(owner)
    if len(owners) < 2:
        return None
    first, *others = forms = [_key_schema(replace(key, help=""), tables) for key in owners]
    about = "  ".join(f"{', '.join(names)}: {key.help}" for key, names in owners.items())
    schema = first if others.count(first) == len(others) else {"anyOf": forms}
    return schema | {"description": about}


def _add_provider_schemas(tables: Schema) -> None:
    """Add JSON schemas for `[providers.NAME]` to `tables`, one for each built-in provider kind.

    A plug-in provider may have any keys.
    """
    keys = {"kind": KIND_KEY, **plug_in.KIND.provider_keys()}
    entry = _add_table_schema("ProviderEntry", "`[providers.NAME]`: a provider.", keys, tables)
    entry["properties"]["kind"]["examples"] = [*kinds.BUILT_IN]
    entry.update(additionalProperties=True, allOf=[])
    by_name = tables["ShapeFile"]["properties"]["providers"]["properties"] = {}
    for name, kind in kinds.built_in_kinds().items():
        title, keys = f"{name.title()}Provider", {"kind": KIND_KEY, **kind.provider_keys()}
        _add_table_schema(
            title, f"A provider of kind {name}.", {**keys, **PROVIDER_DEFAULTS}, tables
        )
        table, has_kind = _schema_ref(title), {"required": ["kind"]}
        is_kind = {"properties": {"kind": {"const": name}}, **has_kind}
        entry["allOf"].append({"if": is_kind, "then": table})
        by_name[name] = {"if": has_kind, "then": _schema_ref("ProviderEntry"), "else": table}


def _add_table_schema(title: str, description: str, keys: Keys, tables: Schema) -> Schema:
    """Build the JSON schema of a table with these `keys`, store it in `tables`, and return it."""
    table = tables[title] = {
        "title": title,
        "description": description,
        "type": "object",
        "properties": {name: _key_schema(key, tables) for name, key in keys.items()},
        "required": [name for name, key in keys.items() if key.required and not key.or_else],
        "additionalProperties": False,
    }
    for name, key in keys.items():
        if key.or_else:
            table |= {"if": {"required": [key.or_else]}, "else": {"required": [name]}}
    return table


def _key_schema(key: Key, tables: Schema) -> Schema:
    """Return the JSON schema for the value of one shape file key, with its help text."""
    schema = _type_schema(key.types[0], tables)
    others = [
        name for form, name in ((type(None), "null"), (int, "integer")) if form in key.types[1:]
    ]
    if get_origin(key.types[0]) is tuple and str in key.types:
        others.append("string")
    if Alternatives in key.types:
        others.append("array")
        schema["items"] = {"type": "string"}
    if NumbersToo in key.types:
        schema["items"]["type"] = ["string", "integer"]
    if key.name == "env":
        schema["additionalProperties"]["type"] = ["string", "integer"]
    if key.name == "matrix":
        value = {"type": ["string", "number", "boolean"]}
        in_row = {"type": [*value["type"], "array"], "items": value, "minItems": 1}
        schema["items"]["additionalProperties"] = in_row
        schema.update(
            type=["object", "array", "string"], additionalProperties=_matrix_variable_schema(value)
        )
    elif others and key.types[0] is not timedelta:
        schema["type"] = [schema.get("type", "object"), *others]
    if key.word:
        schema = {"anyOf": [schema, {"const": key.word}]}
    if key.help:
        schema["description"] = key.help
    if key.bounds:
        schema["minimum"], schema["maximum"] = key.bounds
    if key.choices and "items" in schema:
        schema["items"]["enum"] = [*key.choices]
    elif key.choices:
        schema["enum"] = [*key.choices, None] if "null" in others else [*key.choices]
    return schema


def _matrix_variable_schema(value: Schema) -> Schema:
    """Return the schema of a variable in a `matrix`: a value, a list, files or a range."""
    ends = {"type": "array", "minItems": 2, "maxItems": 2}
    number = {"type": ["number", "string"]}  # Some YAML parsers read 1e-5 as a string.
    ranges = {
        "uniform": ends | {"items": number},
        "log_uniform": ends | {"items": number | {"exclusiveMinimum": 0}},
        "int": ends | {"items": {"type": "integer"}},
        "choice": {"type": "array", "minItems": 1, "items": value},
    }
    shards = {"type": "integer", "minimum": 1, "maximum": SHARDS_MAX}
    return {
        "type": [*value["type"], "array", "object"],
        "items": value,
        "properties": {"files": {"type": "string"}, "shards": shards, **ranges},
        "additionalProperties": False,
        "minProperties": 1,
        "if": {"required": ["shards"]},
        "then": {"required": ["files"], "maxProperties": 2},
        "else": {"maxProperties": 1},
    }


def _type_schema(wanted: Any, tables: Schema) -> Schema:  # noqa: ANN401
    """Return the JSON schema for a Python type, adding any definitions it needs to `tables`."""
    form: Any = get_origin(wanted) or getattr(wanted, "__supertype__", wanted)
    if form in _SCALARS:
        return {"type": _SCALARS[form]}
    if form is timedelta:
        return dict(_DURATION)
    if form is UnionType:
        return {"anyOf": [_type_schema(member, tables) for member in get_args(wanted)]}
    if form is tuple:
        return {"type": "array", "items": _type_schema(get_args(wanted)[0], tables)}
    if form is dict:
        return {"type": "object", "additionalProperties": _type_schema(get_args(wanted)[1], tables)}
    if form is RunNodeGroupSpec:
        return _schema_ref("Group")
    if form is not ProviderEntry:
        table = _add_table_schema(
            form.__name__, cleandoc(form.__doc__ or ""), declared_keys_of_table(form), tables
        )
        table["required"] = [*required_keys(form)]
    return _schema_ref(form.__name__)


def _schema_ref(title: str) -> Schema:
    """Return a JSON schema `$ref` to the definition called `title`."""
    return {"$ref": f"#/$defs/{title}"}
