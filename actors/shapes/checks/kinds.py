"""Checks the settings of providers and groups against the rules of each provider kind, without
using the network.
"""

# ruff: noqa: PLC0415  # a file pays only for the imports of its own kinds

import os
from collections.abc import Sequence
from typing import get_origin

from cluster_reconciler.actors.shapes.checks.stages import stages_of
from cluster_reconciler.actors.shapes.checks.values import Checked, ListEntry
from cluster_reconciler.actors.shapes.schema.group_keys import GROUP_KEYS, SHORT_FORMS
from cluster_reconciler.actors.shapes.schema.group_spec import MOUNTS, OPTIONS, long_form
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors import kinds
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Key, Path
from cluster_reconciler.executors.kinds.kind import GroupTable, Kind, Usage
from cluster_reconciler.executors.providers.common.options import ENABLE
from cluster_reconciler.executors.text import nearest, printable, quoted, some

_FLAG = ("--provider",)
_OWN_KIND = 'a kind of your own is written "module:Class"'


def judge_providers(document: Document, checked: Checked) -> None:
    """Check the settings of each provider, and whether it suits the groups that use it."""
    _judge_known(document, checked)
    users: dict[str, dict[Path, GroupTable]] = {name: {} for name in checked.providers}
    for path, group in checked.groups.items():
        users[group.provider][path] = group
    stages = stages_of(checked.groups)
    first: dict[tuple[str, str], Path] = {}
    for name, entry in (checked.file.providers | checked.providers).items():  # In the file's order.
        groups, kind = users[name], kinds.kind_of(entry.kind)
        has_table = name in checked.file.providers
        key_path: Path = ("providers", name) if has_table else (*next(iter(groups)), "provider")
        for key in kind.provider_keys().values():
            value, path = entry.settings.get(key.name), (*key_path, key.name)
            if value not in (None, ()):
                _judge_value(document, path, key, value)
            elif key.required and not document.was_tried(key.name, key_path):
                expected, example = key.required
                hint = f"write {key.name} = {example} below [providers.{name}]"
                document.fault(key_path, expected, "none", hint=hint)
            if value and key.unique:
                same = first.setdefault((key.name, os.path.normpath(value)), path)  # `./x` is `x`.
                if same != path:
                    found = f"{quoted(value)}, as on line {document.line_of(same)}"
                    document.fault(path, f"a {key.name} of its own", found)
        usage = Usage(entry.kind, key_path, entry.settings, groups, stages, checked.groups)
        kind.check(document, usage)
        for extra, library in kind.extras.items():
            _judge_extra(document, key_path, extra, library)


def _judge_known(document: Document, checked: Checked) -> None:
    """Report each unknown provider name or kind in the shape file.

    Known providers are those that the file defines, the built-in ones, and installed plug-ins.
    """
    file, texts = checked.file, checked.texts
    used = texts["provider"] | {("limits", name): name for name in file.limits}
    if document.default_provider and checked.movable:
        used[_FLAG] = document.default_provider
    elif document.default_provider:
        document.notice(_FLAG, "every group names its provider, so none moves")
    names = {path: name for path, name in used.items() if name not in file.providers}
    offered = {*kinds.BUILT_IN}
    if offered.issuperset((names | texts["kind"]).values()):
        return
    from cluster_reconciler.executors.kinds.plug_in import IMPORT_PATH, installed

    names |= {path: kind for path, kind in texts["kind"].items() if not IMPORT_PATH.fullmatch(kind)}
    if not offered.issuperset(names.values()):
        offered.update(installed())
    for path, name in names.items():
        if name in offered:
            continue
        is_kind = path in texts["kind"]
        known = offered if is_kind else {*offered, *file.providers}
        wanted, near = f"a known provider ({', '.join(sorted(known))})", nearest(name, known)
        hint = _OWN_KIND if is_kind and not near else None
        if hint and path not in document.positions:
            hint = f'this table has no kind; add one, such as kind = "{kinds.EXAMPLE}"'
        if ":" in name and not is_kind:
            hint = "write it as the kind of a table [providers.NAME], and NAME here"
        than = [] if is_kind else ["providers"]
        document.fault(path, wanted, quoted(name), than=than, nearest=near, hint=hint)


def _judge_value(document: Document, key_path: Path, key: Key, value: object) -> None:
    if isinstance(value, str) and "\0" in value:
        document.fault(key_path, "a text without NUL", "the character U+0000")
    elif key.check:
        key.check(document, key_path, value)


def judge_kind_keys(document: Document, checked: Checked, path: Path) -> None:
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
        if entries and name != "workdir":  # No entry may have that.
            hint = _where_it_belongs(name, entries, checked)
            document.fault((*path, name), "a key that the provider knows", quoted(name), hint=hint)
        else:
            _report_foreign_key(document, path, name, provider)
    has_hosts = provider.kind == "ssh" or any(entry.kind == "ssh" for entry in entries)
    if group.replace_after is not None and not has_hosts:
        document.caution((*path, "replace_after"), "only groups on SSH hosts read this; remove it")
    for name, key in kind.group_keys.items():
        long, key_path = long_form(group, key), (*path, *key.destination)
        if name in group.short and long:
            document.fault((*path, name), f"it here or as {key.to}", "both")
        elif name in group.short:
            _judge_value(document, (*path, name), key, group.short[name])
        elif long and name in kind.provider_keys() and not document.has_fault(key_path):
            if key.to == MOUNTS:
                long = tuple(f"{mount.host_path}:{mount.container_path}" for mount in long)
            elif key.to.startswith(OPTIONS) and get_origin(key.types[0]) is tuple:
                long = tuple(long.split())
            _judge_value(document, key_path, key, long)
    kind.check_group(document, path, group, provider.settings)
    _judge_unread(document, path, group, kind)


def _report_foreign_key(document: Document, path: Path, name: str, provider: ProviderEntry) -> None:
    hint = f"{kinds.for_kind(name)}: give the group such a provider, or remove the key"
    if name == "workdir":
        hint = "only kinds process, ssh and slurm can run in your folder; write copy instead"
    known = kinds.kind_of(provider.kind).group_keys
    near = next((key for key in known if key.rstrip("s") == name.rstrip("s")), None)
    wanted = f"a key for kind {provider.kind}"
    remedy = None if near else kinds.instead_of(name, provider.kind) or hint
    document.fault((*path, name), wanted, quoted(name), nearest=near, hint=remedy)


def _where_it_belongs(key: str, entries: Sequence[ListEntry], checked: Checked) -> str:
    """Return advice on a key of a job that some of its providers do not know."""
    places = []
    for entry in entries:
        kind = kinds.kind_of(entry.kind)
        if key not in kind.group_keys:
            continue
        # In a table, `hosts` defines the hosts, and most keys are arguments of a plug-in.
        has_default = key in kind.provider_keys() and key not in kind.settings
        if has_default and entry.name in checked.file.providers:
            places.append(f"[providers.{entry.name}]")
        else:
            places.append(f'the entry {{ name = "{entry.name}", {key} = ... }}')
    if not places:
        return f"{kinds.for_kind(key)}: remove it"
    return printable(f"move it to where it applies: {some(places)}")


def _judge_unread(document: Document, path: Path, group: GroupTable, kind: Kind) -> None:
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
        warning = f"this kind of provider ignores this; to use it, write {name} in the group itself"
        document.caution((*path, "shape", "options", name), warning)
    for part in given:
        if part not in read and (text := kind.unread_parts.get(part, kind.unread)):
            options = [
                destination.removeprefix(OPTIONS)
                for destination in read
                if destination.startswith(OPTIONS)
            ]
            key_path = part.split(".", 2)
            meant = nearest(key_path[-1], options)
            document.caution((*path, *key_path), f'did you mean "{meant}"?' if meant else text)


def _judge_extra(document: Document, key_path: Path, extra: str, library: str) -> None:
    from cluster_reconciler.executors.provider import ProviderError
    from cluster_reconciler.executors.providers.extras import require

    try:
        require(extra, library)
    except ProviderError as error:
        document.caution(key_path, str(error))
