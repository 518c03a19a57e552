"""Checks each value of a document against the declaration of its key."""

import json
import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from types import UnionType
from typing import Any, get_args, get_origin

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.checks.matrix import (
    Sampling,
    expand_matrix,
    lists_crossed_with_ranges,
    refuse_samples_without_range,
)
from cluster_reconciler.actors.runs.shape_files.faults import describe_value
from cluster_reconciler.actors.runs.shape_files.schema.group_keys import (
    ENTRY_KEYS,
    GROUP_KEYS,
    LONG_FORMS,
    PROVIDER_DEFAULTS,
    ProviderEntryKeys,
)
from cluster_reconciler.actors.runs.shape_files.schema.group_spec import (
    with_provider_defaults,
    without_ignored_options,
)
from cluster_reconciler.actors.runs.shape_files.schema.job_default import (
    addressed_groups,
    implied_job,
)
from cluster_reconciler.actors.runs.shape_files.schema.keys import (
    IGNORED_KEY_PATTERN,
    KIND_KEY,
    ShapeFile,
    declared_keys_of_table,
    required_keys,
)
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors import kinds
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Alternatives, Key, Keys, NumbersToo, Path
from cluster_reconciler.executors.kinds.kind import GroupTable, Kind
from cluster_reconciler.executors.kinds.paths import resolve_from_shape_file
from cluster_reconciler.executors.support.durations import parse_duration
from cluster_reconciler.executors.support.text import closest_match, quoted
from cluster_reconciler.messages import ProviderKind, RunNodeGroupSpec
from cluster_reconciler.messages.provider_lists import LISTED_MAX
lazy from cluster_reconciler.actors.runs.shape_files.checks import stored_inputs
lazy from cluster_reconciler.actors.runs.shape_files.checks.stored_inputs import with_stored_hosts
lazy from cluster_reconciler.actors.runs.shape_files.checks.unknown_keys import (
    looks_like_a_key,
    misplaced_key_hint,
    report_unknown_key,
)

_FORMS: dict[type, tuple[set[type], str]] = {
    bool: ({bool}, "true or false"),
    int: ({int}, "an integer"),
    float: ({int, float}, "a number"),
    str: ({str}, "a string"),
    tuple: ({list}, "a list"),
}
"""Maps the declared type of a shape file key to the Python types that its parsed value may have,
and to a description for error messages.  Types that are not listed are written as tables.
"""

_REPAIRS: dict[str, Callable[[Any], object]] = {
    "write it as one text": " ".join,
    "put it in quotes": str,
    "write a key and a value for each": lambda value: dict(str.split(v, "=", 1) for v in value),
    "put it in brackets: [...]": lambda value: [value],
    "a unit is missing": lambda value: f"{float(str(value))}s",
    "write it without quotes": json.loads,
    "write only the number, without quotes": lambda value: float(
        re.sub(r"(?i)^\s*(?:US)?\$|(?:\$|USD)?\s*(?:/\s*h(?:r|our)?)?$", "", value)
    ),
    "write true": {"yes": True, "on": True}.get,
    "write false": {"no": False, "off": False}.get,
}
"""Hints for an invalid value in a shape file, such as "put it in quotes".  Each maps to a function
that tries the fix, so that a hint is shown only if it would work.
"""


class ProviderListEntry(Struct, frozen=True):
    """Holds an entry of a job's list of providers, as the file gives it."""

    path: Path
    name: ProviderKind
    kind: str
    parallel: int | None
    wait: timedelta
    failover: bool
    stay: timedelta | None
    group_keys: dict[str, Any]
    """The unchecked keys that replace the group's own on this provider."""


class ProviderList(Struct, frozen=True):
    """Holds the usable entries of a job's list of providers."""

    entries: tuple[ProviderListEntry, ...]
    parallel: int | None
    """The job's own `parallel`.  Its table in `CheckedFile.groups` has one provider's limit."""


class CheckedFile:
    """The validated content of a shape file.  Invalid values are left out or become defaults."""

    def __init__(self, document: Document) -> None:
        """Check every value, and add the faults to the document."""
        self._document = document
        self._kinds: dict[str | int, str] = {}
        self._addressed = addressed_groups(document.tree)
        self.default_kinds: dict[str, Path] = {}
        """The groups whose results make them jobs, unless they are among `kept_services`."""
        self.lists: dict[Path, ProviderList] = {}
        """The lists of providers, by the path of their group."""
        self.groups: dict[Path, GroupTable] = {}
        """The groups, keyed by their path in the shape file.  A group with an invalid `provider`
        value has an empty string as its provider.
        """
        self.texts: dict[str, dict[Path, str]] = defaultdict(dict)
        """All string values in the shape file, as `texts[key_name][path]`.  Entries of lists and of
        free-form tables such as `env` have the empty string as their key name.
        """
        whole = Key(name="file", types=(ShapeFile,))
        self.file: ShapeFile = self._convert_value(whole, document.tree, ()) or ShapeFile(())
        names = (table.provider for table in self.groups.values())
        used = {name: ProviderEntry(name) for name in names}
        self.providers = used | self.file.providers
        """All providers by name, including those that groups use without a `[providers]` table."""
        named = self.texts["provider"]
        self.movable = [
            path
            for path, group in self.groups.items()
            if group.provider
            and named.keys().isdisjoint([(*path, "provider"), (*path, "provider", 0)])
        ]
        """The paths of the groups that name no provider."""
        self.without_defaults = dict(self.groups)
        """The groups without any provider's defaults."""
        for path, group in self.groups.items():
            provider = self.providers[group.provider]
            self.groups[path] = without_ignored_options(
                with_provider_defaults(group, provider), provider
            )

    def kind_of(self, group: GroupTable) -> Kind:
        """Return the kind of the group's provider."""
        return kinds.kind_of(self.providers[group.provider].kind)

    def _convert_value(self, key: Key, value: object, path: Path) -> Any:  # noqa: ANN401
        """Convert a parsed value to the type that `key` declares.

        Return None if the value is null, or if it is invalid, which is also reported.
        """
        if value is None and type(None) in key.types:
            return None
        if key.word and value == key.word:
            return value
        if key is GROUP_KEYS["matrix"]:
            # `_convert_group` expands the matrix later, because its rows depend on other keys.
            return value
        form, inner = _expected_type(key, value)
        if form is tuple and str in key.types and isinstance(value, str):
            value = [value]
        try:
            plain = _convert_shallow(form, value, key)
        except ValueError as error:
            word = f"{quoted(key.word)}, or " if key.word else ""
            self._report_wrong_value(key, value, path, f"{word}{error}")
            return None
        if form is tuple:
            # Replace an invalid item with "" instead of dropping it, so that later error messages
            # refer to the right position in the list.
            items = (self._convert_value(inner, item, (*path, n)) for n, item in enumerate(plain))
            return tuple("" if item is None else item for item in items)
        if form is dict:
            # Rejoin names with dots, because TOML reads `base.pt = "..."` as a nested table.
            if key.name in {"inputs", "task_inputs", "scalars"}:
                plain = dict(_flatten_keys(plain))
            if key.name == "env":
                plain = {name: self._integer_as_text(v, (*path, name)) for name, v in plain.items()}
            values = {
                name: self._convert_value(inner, v, (*path, name)) for name, v in plain.items()
            }
            return {name: converted for name, converted in values.items() if converted is not None}
        if form is ProviderEntry:
            return self._convert_provider(plain, path)
        if form is RunNodeGroupSpec:
            return self._convert_any_group(plain, path)
        if form is str:
            self.texts[key.name][path] = plain
        return self._convert_table(form, plain, path) if issubclass(form, Struct) else plain

    def _integer_as_text(self, value: object, path: Path) -> object:
        """Accept a plain integer where the shape file expects a string: `8080` becomes "8080".

        Other values are returned unchanged.  Converting numbers such as `0x10` or `3.10` would not
        give back what the user typed.
        """
        is_plain = type(value) is int and self._document.is_plain_decimal(path, value)
        return str(value) if is_plain else value

    def _report_wrong_value(self, key: Key, value: object, path: Path, expected: str) -> None:
        """Report that a setting's value is not as `expected`, with a hint on how to fix it."""
        form, _ = _expected_type(key, value)
        hint = _repair_hint(form, value, key) or (
            None if key.name else misplaced_key_hint(str(path[-1]))
        )
        if issubclass(form, Struct) or key.name in {"inputs", "install", "scalars"}:
            hint = key.hint or hint
        elif isinstance(value, str):
            hint = hint or key.hint
        elif key is GROUP_KEYS["provider"] and isinstance(value, dict) and "name" in value:
            hint = "put it in brackets: [...]"
        words = (key.word,) if key.word else key.choices
        near = closest_match(value, words) if isinstance(value, str) else None
        # If a string was expected, report just "a number", because parsing can change how a number
        # is written (3.10 becomes 3.1).  A secret in `env` that changed in this way would escape
        # masking.
        is_number = type(value) is float or (type(value) is int and path[-2:-1] == ("env",))
        wants_text = form is str and int not in key.types
        found = "a number" if wants_text and is_number else describe_value(value)
        self._document.add_fault(path, expected, found, nearest=near, hint=hint)

    def _convert_provider(self, table: dict[str, Any], path: Path) -> ProviderEntry:
        """Validate a `[providers.NAME]` table, and return its settings.

        Unknown keys are errors for a built-in provider, and become arguments for a plug-in.
        """
        written = path[-1] if table.get("kind") is None else table["kind"]
        kind = self._convert_value(KIND_KEY, written, (*path, "kind")) or ""
        self._kinds[path[-1]] = kind
        keys = kinds.kind_of(kind).provider_keys()
        settings, arguments = {}, {}
        for name, value in table.items():
            key_path = (*path, name)
            if key := keys.get(name):
                # Convert the value under the generic key name "argument" or "setting".  Later
                # checks select values by key name, and would otherwise mistake a provider's
                # `command` for a group's.
                filed = replace(key, name="argument" if key.secret else "setting")
                converted = settings[name] = self._convert_value(filed, value, key_path)
                if converted and key.is_path and not key.to:
                    settings[name] = resolve_from_shape_file(self._document.file, converted)
            elif name == "kind":
                continue
            elif kind not in kinds.BUILT_IN:
                arguments[name] = value
                self._record_argument_strings(value, key_path)
            elif name in PROVIDER_DEFAULTS:
                is_dotted = isinstance(value, dict) and kinds.kind_of(kind).sets_any_variable
                given = dict(_flatten_keys(value)) if is_dotted else value
                settings[name] = self._convert_value(PROVIDER_DEFAULTS[name], given, key_path)
            elif hint := kinds.alternative_setting_hint(name, kind) or kinds.wrong_kind_hint(name):
                near = next(
                    (known for known in keys if known.rstrip("s") == name.rstrip("s")), None
                )
                wanted = f"a key of kind {kind}"
                self._document.add_fault(key_path, wanted, quoted(name), nearest=near, hint=hint)
            else:
                allowed = {"kind": KIND_KEY, **keys, **PROVIDER_DEFAULTS}
                self._report_unknown_key(ProviderEntry, allowed, table, key_path)
        completed = kinds.kind_of(kind).complete_settings(self._document, path, settings)
        if settings.get("hosts_file") and self._document.has_fault((*path, "hosts_file")):
            completed = with_stored_hosts(self._document, path, completed)
        return ProviderEntry(kind, completed, arguments)

    def _record_argument_strings(self, value: object, path: Path) -> None:
        """Collect all strings nested in a plug-in's argument, to check them for secrets later."""
        if isinstance(value, str):
            self.texts["argument"][path] = value
        elif isinstance(value, dict | list):
            for part, item in value.items() if isinstance(value, dict) else enumerate(value):
                self._record_argument_strings(item, (*path, part))

    def _kind_of(self, provider: str) -> str:
        """Return the named provider's kind, such as `ssh`.  By default, that is its name."""
        return self._kinds.get(provider, provider)

    def _convert_any_group(self, table: dict[str, Any], path: Path) -> GroupTable:
        """Validate a group's table, which names one provider or lists several."""
        name = str(table.get("group_id", path[-1]))
        reason = implied_job({**table, "group_id": name}, self._addressed)
        is_job = reason is not None
        if reason == "results":
            self.default_kinds[name] = path
            is_job = name not in self._document.kept_services
        if isinstance(table.get("provider"), list):
            return self._convert_group_with_providers(table, path, is_job=is_job)
        return self._convert_group(table, path, is_job=is_job)

    def _convert_group_with_providers(
        self, table: dict[str, Any], path: Path, *, is_job: bool
    ) -> GroupTable:
        """Validate a group that lists several providers, as if it used only one of them.

        That provider is the document's `listed_provider`, or else the first in the list.
        """
        key_path = (*path, "provider")
        entries = self._convert_provider_list(table["provider"], key_path)
        alone = table | {"provider": ""}
        chosen = entries.get(self._document.listed_provider) or next(iter(entries.values()), None)
        if chosen is not None:
            alone |= {"provider": chosen.name, **chosen.group_keys}
            for name in chosen.group_keys:
                self._document.redirect_errors_to_key((*path, name), (*chosen.path, name))
        group = self._convert_group(alone, path, is_job=is_job)
        # Remove the provider name that `_convert_group` has just recorded for later checks.  It is
        # a duplicate, because `_convert_provider_list` has already recorded every name in the list.
        del self.texts["provider"][key_path]
        if chosen is not None and chosen.failover and len(table["provider"]) == 1:
            text = "failover does nothing, since no other provider is listed; add one, or remove it"
            self._document.add_caution((*chosen.path, "failover"), text)
        if chosen is None or not (
            len(entries) > 1 or chosen.parallel or chosen.wait or chosen.stay
        ):
            return group
        self.lists[path] = ProviderList(tuple(entries.values()), group.parallel)
        parallel = group.parallel
        if chosen.parallel is not None:
            parallel = min(chosen.parallel, parallel or chosen.parallel)
            self._document.redirect_errors_to_key((*path, "parallel"), (*chosen.path, "parallel"))
        elif kinds.kind_of(chosen.kind).has_hosts:
            # The group's `parallel` counts tasks on all listed providers, so it may exceed the
            # capacity of these SSH hosts.  Clear it here, so that the capacity check ignores it.
            parallel = None
        self.groups[path] = replace(group, parallel=parallel, is_listed=True)
        return self.groups[path]

    def _convert_provider_list(
        self, written: list[object], path: Path
    ) -> dict[str, ProviderListEntry]:
        """Validate a list of providers, and return its usable entries by name."""
        if not 1 <= len(written) <= LISTED_MAX:
            self._document.add_fault(path, f"1 to {LISTED_MAX} providers", str(len(written)))
            return {}
        entries: dict[str, ProviderListEntry] = {}
        for number, value in enumerate(written):
            if (entry := self._convert_list_entry(value, (*path, number))) is None:
                continue
            if entry.name in entries:
                found = f"{quoted(entry.name)} again"
                hint = "for other settings, define a second provider of that kind"
                self._document.add_fault(entry.path, "each provider only once", found, hint=hint)
            else:
                entries[entry.name] = entry
                self.texts["provider"][entry.path] = entry.name
        return entries

    def _convert_list_entry(self, written: object, path: Path) -> ProviderListEntry | None:
        """Validate one item in a group's list of providers, and return it, or None if unusable."""
        table = {"name": written} if isinstance(written, str) else written
        if not isinstance(table, dict) or table.get("name") == "":
            expected = 'a name, or a table such as { name = "lab", parallel = 4 }'
            found = "an empty name" if isinstance(table, dict) else describe_value(written)
            self._document.add_fault(path, expected, found)
            return None
        group_keys = {
            name: value
            for name, value in table.items()
            if name not in ENTRY_KEYS and (name in LONG_FORMS or name in kinds.all_group_keys())
        }
        own = {name: value for name, value in table.items() if name not in group_keys}
        keys = ENTRY_KEYS
        # If a key is unknown, add the provider-specific keys as candidates for a spelling
        # suggestion.
        if own.keys() - keys:
            keys = keys | kinds.all_group_keys()
        values = self._convert_values(ProviderEntryKeys, keys, own, path)
        if "name" not in values:
            self._document.add_fault((*path, "name"), "this key", "nothing")
        if (name := values.get("name")) is None:
            return None
        return ProviderListEntry(
            path=path,
            name=name,
            kind=self._kind_of(name),
            parallel=values.get("parallel"),
            wait=values.get("wait") or timedelta(0),
            failover=bool(values.get("failover")),
            stay=values.get("stay"),
            group_keys=group_keys,
        )

    def _convert_group(self, table: dict[str, Any], path: Path, *, is_job: bool) -> GroupTable:
        """Validate the table of a group on one provider, and store and return its typed settings.

        `is_job` says that the group is a job, although it sets no `restart`.
        """
        provider = table.get("provider", self._document.default_provider or kinds.DEFAULT)
        kind = ""
        if isinstance(provider, str):
            kind = self._kind_of(provider)
        keys = {**GROUP_KEYS, **kinds.kind_of(kind).group_keys}
        if table.keys() - keys:
            # Accept keys that belong to other kinds of providers for now.
            # `check_provider_specific_keys` reports them later, with a more helpful message than
            # "unknown key".
            keys = kinds.all_group_keys() | keys
        if isinstance(path[-1], int):
            # Find groups that are nested in this one by accident.  TOML nests a `[groups.NAME]`
            # table inside the preceding `[[groups]]` table.
            below = [
                name
                for name in table
                if name not in keys and _looks_like_nested_group(name, keys, table)
            ]
        else:
            table, below = {"group_id": path[-1], **table}, []
        group_keys = {name: value for name, value in table.items() if name not in below}
        if kinds.kind_of(kind).sets_any_variable and isinstance(group_keys.get("env"), dict):
            group_keys["env"] = dict(_flatten_keys(group_keys["env"]))
        if group_keys.get("matrix") == [] and "count" in group_keys:
            # Treat `matrix = []` as unset, because a group without a matrix is serialized that way.
            del group_keys["matrix"]
        # Likewise, a group without a list of providers is serialized with `providers = []`.
        if group_keys.get("providers") == []:
            del group_keys["providers"]
        values = self._convert_values(RunNodeGroupSpec, keys, group_keys, path)
        if "group_id" not in values:
            hint = "or leave out the list, in YAML the dash" if below else None
            self._document.add_fault((*path, "group_id"), "this key", "nothing", hint=hint)
        self._expand_and_check_matrix(values, group_keys, path)
        size = self._document.grid_sizes.get(path) if values.get("matrix") else None
        count = size or len(values.get("matrix") or ()) or int(not values.get("open_matrix"))
        fields: dict[str, Any] = {
            "count": count,
            "provider": "" if "provider" in values else provider,
        }
        fields |= {name: value for name, value in values.items() if value is not None}
        short = {name: fields.pop(name) for name in [*fields] if keys[name].to}
        if is_job:
            short["restart"] = "on-failure"
        restart_on = kinds.kind_of(kind).restart_on
        group = self.groups[path] = GroupTable(
            **fields,
            short=short,
            kind_restarts_on=restart_on,
            is_sampled=bool(size),
            matrix_files=self._document.matrix_files.get(path),
            matrix_table=self._document.matrix_tables.get(path, ""),
        )
        for name in below:
            self._convert_any_group(table[name], (*path, name))
        return group

    def _expand_and_check_matrix(
        self, values: dict[str, Any], written: dict[str, Any], path: Path
    ) -> None:
        """Replace a group's `matrix`, `samples` and `sample_seed` in `values` with its rows."""
        sampling = Sampling(values.pop("samples", None), values.pop("sample_seed", None))
        matrix = written.get("matrix")
        if "matrix" in written:
            values["matrix"] = expand_matrix(self._document, (*path, "matrix"), matrix, sampling)
        refuse_samples_without_range(self._document, path, matrix, sampling)
        prune, within = values.get("prune"), lists_crossed_with_ranges(matrix)
        if prune and within and "within" not in written["prune"]:
            if stored_inputs.compares_all_trials(values.get("group_id"), values["matrix"], prune):
                self._document.add_notice((*path, "prune"), stored_inputs.KEPT_WITHIN)
            else:
                values["prune"] = replace(prune, within=within)

    def _convert_table(self, wanted: type[Struct], table: dict[str, Any], path: Path) -> Struct:
        """Validate a table of the shape file, and return it as an instance of `wanted`."""
        # Check the providers first, because their kinds determine which keys a group may have.
        if wanted is ShapeFile:
            names = sorted(table, key=lambda name: name != "providers")
            table = {name: table[name] for name in names if not IGNORED_KEY_PATTERN.match(name)}
        values, needed = (
            self._convert_values(wanted, declared_keys_of_table(wanted), table, path),
            required_keys(wanted),
        )
        for name in needed:
            if name not in values:
                hint = declared_keys_of_table(wanted)[name].hint or None
                self._document.add_fault((*path, name), "this key", "nothing", hint=hint)
        fields = {name: value for name, value in values.items() if value is not None}
        return wanted(**dict.fromkeys(needed, "") | fields)

    def _convert_values(
        self, wanted: type, keys: Keys, table: dict[str, Any], path: Path
    ) -> dict[str, Any]:
        """Validate a table of the shape file, and return its converted values by key.

        For a misspelt key, the result maps the probably intended key to None, so that later checks
        neither report it as missing nor rely on its value.
        """
        values = {}
        for name, value in table.items():
            if name in keys:
                values[name] = self._convert_value(keys[name], value, (*path, name))
            elif meant := self._report_unknown_key(wanted, keys, table, (*path, name)):
                values[meant] = None
                # Also check the content of a misspelt table, whose keys may be wrong too.
                if _is_settings_table(keys[meant], value):
                    self._convert_value(keys[meant], value, (*path, name))
        return values

    def _report_unknown_key(
        self, wanted: type, keys: Keys, table: dict[str, Any], path: Path
    ) -> str | None:
        """Report an unknown key in the shape file, and return the key probably meant, if any."""
        return report_unknown_key(self._document, path, wanted, keys, table)


def _flatten_keys(table: dict[str, Any], above: str = "") -> Iterator[tuple[str, object]]:
    """Flatten nested tables into dotted names, since TOML reads `a.b = "x"` as a table `a`."""
    for name, value in table.items():
        if isinstance(value, dict) and value:
            yield from _flatten_keys(value, f"{above}{name}.")
        else:
            yield f"{above}{name}", value


def _looks_like_nested_group(name: str, keys: Keys, table: dict[str, Any]) -> bool:
    """Guess whether `table[name]`, an unknown key inside one group, was meant to define another
    group.

    This happens when a TOML file has `[groups.NAME]` after `[[groups]]`.  `keys` are the valid keys
    of a group.
    """
    value = table[name]
    if not isinstance(value, dict):
        return False
    return bool({*value} & {"command", "count", "boot"}) or not looks_like_a_key(name, keys)


def _is_settings_table(key: Key, value: object) -> bool:
    """Return whether `key` expects a table of named settings, such as `[budget]`, and `value` is a
    table.

    A list or dict of such tables counts too.  A table with free-form keys, such as `env`, does not.
    """
    form, inner = _expected_type(key, value)
    if form is tuple:
        return isinstance(value, list) and all(_is_settings_table(inner, item) for item in value)
    if form is dict:
        return isinstance(value, dict) and all(
            _is_settings_table(inner, item) for item in value.values()
        )
    return isinstance(value, dict) and issubclass(form, Struct | ProviderEntry)


def _expected_type(key: Key, value: object) -> tuple[type, Key]:
    """Return the type that a setting's `value` must convert to, and the rules for its contents.

    `key` holds the rules for the whole setting.  A list (stored as `tuple`) or a dict gets new
    rules that apply to each entry.
    """
    is_group_list = key.name == "groups" and type(value) is list
    wanted = key.types[1 if is_group_list else 0]
    # Besides a list, `notify` accepts a single string (`types[1]`) or a single table (`types[2]`).
    if key.name == "notify" and isinstance(value, str | dict):
        wanted = key.types[2 if isinstance(value, dict) else 1]
    # For a list item that may be a string or a table, choose the type by the value.
    if get_origin(wanted) is UnionType:
        wanted = get_args(wanted)[1 if isinstance(value, dict) else 0]
        key = replace(key, types=(wanted,))
    form: Any = get_origin(wanted) or getattr(wanted, "__supertype__", wanted)
    if form is tuple and NumbersToo in key.types:
        return form, Key(types=(str, int))
    if form not in {tuple, dict}:
        return form, key
    entry_type = get_args(wanted)[1 if form is dict else 0]
    return form, Key(types=(entry_type,), bounds=key.bounds, choices=key.choices)


def _convert_shallow(form: type, value: Any, key: Key) -> Any:  # noqa: ANN401
    """Validate and convert a parsed value as type `form`, without descending into lists or tables.

    Raises ValueError, whose message describes the expected value.
    """
    if form is timedelta:
        value = parse_duration(value)
    elif Alternatives in key.types and form is str and type(value) is list:
        if not all(type(item) in {str, int} for item in value):
            raise ValueError("a string or a list of strings, with no other values in it")
        value = key.separator.join(
            item if type(item) is str else describe_value(item) for item in value
        )
    elif form is str and int in key.types and type(value) in {int, float}:
        value = describe_value(value).removesuffix(".0")
    else:
        accepted, expected = _FORMS.get(form, ({dict}, "a table"))
        # By default, a number must fit into a signed 64-bit integer, so that it can be serialized.
        least, greatest = key.bounds or (0, 2**63 - 1)
        if is_number := form in {int, float}:
            expected += f" from {least} to {greatest if key.bounds else '2^63 - 1'}"
        # `key.expected` describes the valid values whenever it is given an invalid one.  Pass it
        # NaN to get that description, which is more precise than the generic text above.
        if form is float and key.expected and not key.bounds:
            expected = key.expected(math.nan) or expected
        if type(value) not in accepted or (is_number and not least <= value <= greatest):
            raise ValueError(expected)
    if key.choices and form is str and value not in key.choices:
        raise ValueError(" or ".join(map(quoted, key.choices)))
    if key.expected and (allowed := key.expected(value)):
        raise ValueError(allowed)
    return float(value) if form is float else value


def _repair_hint(form: type, value: object, key: Key) -> str | None:
    """Return a hint that would make an invalid value valid, such as "put it in quotes", or None."""
    # This key accepts a list of alternative names, such as GPU models.  Do not suggest joining them
    # into one string, because that string would be read as a single name.
    if Alternatives in key.types and type(value) is list:
        return None
    for repair, repaired in _REPAIRS.items() if value is not None else ():
        with suppress(ValueError, TypeError, RecursionError):
            _convert_shallow(form, repaired(value), key)
            return repair
    return None
