"""Checks the settings of providers and groups against the rules of each provider kind, without
using the network.
"""

import os
from collections.abc import Sequence
from typing import get_origin

from cluster_reconciler.actors.runs.shape_files.checks.stages import dependency_depths
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile, ProviderListEntry
from cluster_reconciler.actors.runs.shape_files.schema.group_keys import GROUP_KEYS, SHORT_FORMS
from cluster_reconciler.actors.runs.shape_files.schema.group_spec import (
    MOUNTS,
    OPTIONS,
    nested_value_of,
)
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors import kinds
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Key, Path
from cluster_reconciler.executors.kinds.kind import GroupTable, Kind, ProviderUsage
from cluster_reconciler.executors.providers.common.options import ENABLE
from cluster_reconciler.executors.support.text import (
    closest_match,
    join_first_few,
    printable,
    quoted,
)
lazy from cluster_reconciler.executors.kinds.plug_in import IMPORT_PATH, installed_plug_ins
lazy from cluster_reconciler.executors.provider import ProviderError
lazy from cluster_reconciler.executors.providers.extras import require_extra, require_openssh

_FLAG = ("--provider",)
_OWN_KIND = 'a kind of your own is written "module:Class"'


def check_providers(document: Document, checked: CheckedFile) -> None:
    """Check the settings of each provider, and whether it suits the groups that use it."""
    _check_provider_names(document, checked)
    users: dict[str, dict[Path, GroupTable]] = {name: {} for name in checked.providers}
    for path, group in checked.groups.items():
        users[group.provider][path] = group
    stages = dependency_depths(checked.groups)
    first: dict[tuple[str, str], Path] = {}
    # Go through `checked.providers`.  Putting `checked.file.providers` first in the union makes the
    # loop follow the order of the shape file.
    for name, entry in (checked.file.providers | checked.providers).items():
        groups, kind = users[name], kinds.kind_of(entry.kind)
        has_table = name in checked.file.providers
        key_path: Path = ("providers", name) if has_table else (*next(iter(groups)), "provider")
        for key in kind.provider_keys().values():
            value, path = entry.settings.get(key.name), (*key_path, key.name)
            if value not in (None, ()):
                _check_provider_setting(document, path, key, value)
            elif key.required and not document.has_fault_about_key(key.name, key_path):
                expected, example = key.required
                hint = f"write {key.name} = {example} below [providers.{name}]"
                document.add_fault(key_path, expected, "none", hint=hint)
            if value and key.unique:
                # Normalize the path, so that `./x` and `x` count as duplicates.
                same = first.setdefault((key.name, os.path.normpath(value)), path)
                if same != path:
                    found = f"{quoted(value)}, as on line {document.line_of(same)}"
                    document.add_fault(path, f"a unique {key.name}", found)
        usage = ProviderUsage(entry.kind, key_path, entry.settings, groups, stages, checked.groups)
        kind.check(document, usage)
        if kind.extras or kind.openssh_programs:
            _check_software_installed(document, key_path, kind)


def _check_provider_names(document: Document, checked: CheckedFile) -> None:
    """Report each unknown provider name or kind in the shape file.

    Known providers are those that the file defines, the built-in ones, and installed plug-ins.
    """
    file, texts = checked.file, checked.texts
    used = texts["provider"] | {("limits", name): name for name in file.limits}
    if document.default_provider and checked.movable:
        used[_FLAG] = document.default_provider
    elif document.default_provider:
        document.add_notice(
            _FLAG, "every group sets its own provider, so this option has no effect"
        )
    names = {path: name for path, name in used.items() if name not in file.providers}
    offered = {*kinds.BUILT_IN}
    if offered.issuperset((names | texts["kind"]).values()):
        return
    names |= {path: kind for path, kind in texts["kind"].items() if not IMPORT_PATH.fullmatch(kind)}
    if not offered.issuperset(names.values()):
        offered.update(installed_plug_ins())
    for path, name in names.items():
        if name in offered:
            continue
        is_kind = path in texts["kind"]
        known = offered if is_kind else {*offered, *file.providers}
        wanted, near = f"a known provider ({', '.join(sorted(known))})", closest_match(name, known)
        hint = _OWN_KIND if is_kind and not near else None
        if hint and path not in document.positions:
            hint = f'this table has no kind; add one, such as kind = "{kinds.EXAMPLE}"'
        if ":" in name and not is_kind:
            hint = "set it as `kind` in a table [providers.NAME], and write NAME here"
        than = [] if is_kind else ["providers"]
        document.add_fault(path, wanted, quoted(name), than=than, nearest=near, hint=hint)


def _check_provider_setting(document: Document, key_path: Path, key: Key, value: object) -> None:
    """Reject NUL characters in a provider-specific setting, and run the key's own validator."""
    if isinstance(value, str) and "\0" in value:
        document.add_fault(key_path, "text without a NUL character", "the character U+0000")
    elif key.check:
        key.check(document, key_path, value)


def check_provider_specific_keys(document: Document, checked: CheckedFile, path: Path) -> None:
    """Check the group's provider-specific keys, whether they are written directly, such as `gpu`,
    or nested, such as `shape.options.gpu`.
    """
    group = checked.groups[path]
    provider = checked.providers[group.provider]
    kind = kinds.kind_of(provider.kind)
    entries = checked.lists[path].entries if path in checked.lists else ()
    for name in group.short:
        if name in GROUP_KEYS or name in kind.group_keys:
            continue
        # Do not suggest moving `workdir`, which no entry of a provider list may have.
        if entries and name != "workdir":
            hint = _where_to_move_key_hint(name, entries, checked)
            document.add_fault(
                (*path, name), "a key that the provider knows", quoted(name), hint=hint
            )
        else:
            _report_key_of_other_kind(document, path, name, provider)
    has_hosts = kind.has_hosts or any(kinds.kind_of(entry.kind).has_hosts for entry in entries)
    if group.replace_after is not None and not has_hosts:
        document.add_caution(
            (*path, "replace_after"), "this key applies only to groups on SSH hosts; remove it"
        )
    for name, key in kind.group_keys.items():
        long, key_path = nested_value_of(group, key), (*path, *key.path_in_spec)
        if name in group.short and long:
            document.add_fault((*path, name), f"this setting either here or as {key.to}", "both")
        elif name in group.short:
            _check_provider_setting(document, (*path, name), key, group.short[name])
        elif long and name in kind.provider_keys() and not document.has_fault(key_path):
            if key.to == MOUNTS:
                long = tuple(f"{mount.host_path}:{mount.container_path}" for mount in long)
            elif key.to.startswith(OPTIONS) and get_origin(key.types[0]) is tuple:
                long = tuple(long.split())
            _check_provider_setting(document, key_path, key, long)
    kind.check_group(document, path, group, provider.settings)
    _check_ignored_settings(document, path, group, kind)


def _report_key_of_other_kind(
    document: Document, path: Path, name: str, provider: ProviderEntry
) -> None:
    """Report an error for the group's key `name`, which only other kinds of provider support."""
    hint = f"{kinds.wrong_kind_hint(name)}: give the group such a provider, or remove the key"
    if name == "workdir":
        hint = "only kinds process, ssh and slurm can run in your folder; write copy instead"
    known = kinds.kind_of(provider.kind).group_keys
    near = next((key for key in known if key.rstrip("s") == name.rstrip("s")), None)
    wanted = f"a key for kind {provider.kind}"
    remedy = None if near else kinds.alternative_setting_hint(name, provider.kind) or hint
    document.add_fault((*path, name), wanted, quoted(name), nearest=near, hint=remedy)


def _where_to_move_key_hint(
    key: str, entries: Sequence[ProviderListEntry], checked: CheckedFile
) -> str:
    """Suggest where to move a group's key that only some of the group's providers support."""
    places = []
    for entry in entries:
        kind = kinds.kind_of(entry.kind)
        if key not in kind.group_keys:
            continue
        # Suggest `[providers.NAME]` only if the key means the same there as in a group.  For
        # example, `hosts` selects hosts in a group, but defines them in a provider's table.
        has_default = key in kind.provider_keys() and key not in kind.settings
        if has_default and entry.name in checked.file.providers:
            places.append(f"[providers.{entry.name}]")
        else:
            places.append(f'the entry {{ name = "{entry.name}", {key} = ... }}')
    if not places:
        return f"{kinds.wrong_kind_hint(key)}: remove it"
    return printable(f"move it to where it applies: {join_first_few(places)}")


def _check_ignored_settings(document: Document, path: Path, group: GroupTable, kind: Kind) -> None:
    """Warn about settings of the group that its kind of provider ignores."""
    shape, boot = group.shape, group.boot
    given = [f"boot.{name}" for name in ("ssh_user", "mounts") if getattr(boot, name)]
    given += [f"shape.{n}" for n in shape.__struct_fields__ if n != "options" and getattr(shape, n)]
    given += [OPTIONS + name for name in shape.options]
    keys = (*SHORT_FORMS.values(), *kind.group_keys.values())
    read = [f"{OPTIONS}join_after", *kind.also_reads, *(key.to for key in keys)]
    if kind.opt_in:
        read.append(OPTIONS + ENABLE)
    for name in group.ignored:
        warning = (
            f"this kind of provider ignores this option; to use it, write {name} in the group "
            "itself"
        )
        document.add_caution((*path, "shape", "options", name), warning)
    for part in given:
        if part not in read and (text := kind.unread_parts.get(part, kind.unread)):
            options = [
                destination.removeprefix(OPTIONS)
                for destination in read
                if destination.startswith(OPTIONS)
            ]
            key_path = part.split(".", 2)
            meant = closest_match(key_path[-1], options)
            document.add_caution((*path, *key_path), f'did you mean "{meant}"?' if meant else text)


def _check_software_installed(document: Document, key_path: Path, kind: Kind) -> None:
    """Warn if an optional library or a program that a provider needs is not installed."""
    for extra, library in kind.extras.items():
        try:
            require_extra(extra, library)
        except ProviderError as error:
            document.add_caution(key_path, str(error))
    try:
        # One warning is enough, because one package has all of these programs.
        for program in kind.openssh_programs:
            require_openssh(program)
    except ProviderError as error:
        document.add_caution(key_path, str(error))
