"""Checks providers, and what groups ask of them, by their kind.  Connects nowhere."""

# ruff: noqa: PLC0415  # a file pays only for the imports of its own kinds

import os
from collections.abc import Iterator, Mapping
from typing import Any

from cluster_reconciler.actors.shapes import kinds
from cluster_reconciler.actors.shapes.document import Document
from cluster_reconciler.actors.shapes.faults import Path, format_path, nearest, quoted
from cluster_reconciler.actors.shapes.keys import Checked, Group, full_path
from cluster_reconciler.actors.shapes.kinds import ProviderEntry
from cluster_reconciler.actors.shapes.machine_keys import as_text, full_mount

_UNREAD = {
    "process": "a process provider reads only options.join_after: its nodes are this machine as it is",  # noqa: E501
    "ssh": "an ssh provider does not read this: its nodes are its hosts as they are",
    "docker": "a docker provider does not read this; remove it",
}
_OWN_KIND = 'a kind of your own is written "module:Class"'

Groups = Mapping[Path, Group]


def judge_kinds(document: Document, checked: Checked) -> None:
    """Add the faults and warnings to the document."""
    _judge_known(document, checked)
    users: dict[str, dict[Path, Group]] = {name: {} for name in checked.providers}
    for path, group in checked.groups.items():
        users[group.provider][path] = group
    for name, entry in checked.providers.items():
        groups, kind = users[name], entry.kind or ""
        has_table = name in checked.file.providers
        place: Path = ("providers", name) if has_table else (*next(iter(groups)), "provider")
        for key, value in entry.given().items():
            _judge_value(document, (*place, key), value)
        for path, group in groups.items():
            _judge_group(document, path, group, kind)
            if kind in _UNREAD:
                _judge_unread(document, path, group, kind)
        if kind == "ssh":
            _judge_hosts(document, place, entry, groups)
        elif kind == "docker":
            _judge_containers(document, place, entry, groups)
        elif kinds.IMPORT_PATH.fullmatch(kind):
            _judge_module(document, (*place, "kind"), kind)
        if kind in {"ssh", "docker"}:
            _judge_extra(document, place, kind)


def _judge_known(document: Document, checked: Checked) -> None:
    file, texts = checked.file, checked.texts
    used = texts["provider"] | {("limits", name): name for name in file.limits}
    unknown = {path: name for path, name in used.items() if name not in file.providers}
    unknown |= {
        p: kind for p, kind in texts["kind"].items() if not kinds.IMPORT_PATH.fullmatch(kind)
    }
    offered = {*kinds.KEYS}
    if not offered.issuperset(unknown.values()):
        offered.update(kinds.installed())
    for path, name in unknown.items():
        if name in offered:
            continue
        is_kind = path[0] == "providers"
        known = offered if is_kind else {*offered, *file.providers}
        wanted, near = f"a known provider ({', '.join(sorted(known))})", nearest(name, known)
        hint = _OWN_KIND if is_kind and not near else None
        if hint and path not in document.places:
            hint = 'this table has no kind; add one, such as kind = "ssh"'
        if ":" in name and not is_kind:
            hint = "write it as the kind of a table [providers.NAME], and NAME here"
        than = [] if is_kind else ["providers"]
        document.fault(path, wanted, quoted(name), than=than, nearest=near, hint=hint)


def _judge_value(document: Document, place: Path, value: Any) -> None:  # noqa: ANN401
    """Check a value that means the same in a provider and in a group."""
    key = str(place[-1])
    if isinstance(value, str) and "\0" in value:
        document.fault(place, "a text without NUL", "the character U+0000")
    elif key == "copy" and not os.path.isdir(full_path(document.file, value)):
        hint = "a relative path begins at the folder of this file"
        document.fault(place, "a folder that exists", quoted(value), hint=hint)
    elif key == "ssh_config" and (os.path.isdir(value) or not os.path.exists(value)):
        document.fault(place, "a file that exists", quoted(value))
    elif key == "address":
        from cluster_reconciler.messages.addresses import is_host

        if not is_host(value):
            document.fault(place, "a host name or an IP address without a port", quoted(value))
    elif key in kinds.KEYS["docker"] and key != "lost_after":
        _judge_docker_value(document, place, value)


def _judge_docker_value(document: Document, place: Path, value: Any) -> None:  # noqa: ANN401
    from cluster_reconciler.executors.providers.docker.settings import expected

    if place[-1] == "ports" and isinstance(value, str):  # The long form.
        value = tuple(value.split())
    key, is_list = str(place[-1]), isinstance(value, tuple)
    inside: dict[str, Path] = {}
    for path, text in _entries(document, place, value) if is_list else [(place, as_text(value))]:
        full = full_mount(document.file, text) if key == "mounts" else text
        if wanted := expected(key, full):
            hint = 'a path beside this file begins with "./"' if key == "mounts" else None
            document.fault(path, wanted, quoted(text), hint=hint)
        elif key == "mounts" and inside.setdefault(full.split(":")[1].rstrip("/"), path) != path:
            document.fault(path, "one mount for each path inside", quoted(text))


def _entries(document: Document, place: Path, texts: tuple[str, ...]) -> Iterator[tuple[Path, str]]:
    """The entries of a list that have no fault yet."""
    for number, text in enumerate(texts):
        if text or not document.has_fault((*place, number)):
            yield (*place, number), text


def _judge_group(document: Document, path: Path, group: Group, kind: str) -> None:
    """Check the short and the long form of each key of the machine."""
    longer: dict[str, tuple[Path, object]] = {
        "image": (("shape", "image"), group.shape.image),
        "mounts": (
            ("boot", "mounts"),
            tuple(f"{each.host_path}:{each.container_path}" for each in group.boot.mounts),
        ),
        **{key: (("shape", "options", key), group.shape.options.get(key)) for key in kinds.OPTIONS},
    }
    for key, (below, long) in longer.items():
        short, is_ours = getattr(group, key), key in kinds.keys_of(kind)
        if short is None:
            if long and is_ours and not document.has_fault((*path, *below)):
                _judge_value(document, (*path, *below), long)
        elif kind in kinds.KEYS and not is_ours:
            hint = f"{kinds.for_kind(key)}: give the group such a provider, or remove the key"
            wanted = f"a key for kind {kind}"
            document.fault((*path, key), wanted, quoted(key), than=["provider"], hint=hint)
        elif long:
            document.fault((*path, key), f"it here or as {'.'.join(map(str, below))}", "both")
        elif is_ours or key == "mounts":  # A plug-in has its own names of images and sizes.
            _judge_value(document, (*path, key), short)


def _judge_unread(document: Document, path: Path, group: Group, kind: str) -> None:
    shape, boot, read = group.shape, group.boot, kinds.KEYS[kind]
    given: list[Path] = [("boot", key) for key in ("ssh_user", "mounts") if getattr(boot, key)]
    given += [("shape", key) for key in shape.__struct_fields__[:-1] if getattr(shape, key)]
    unread = [place for place in given if place[-1] not in read]
    options = ["join_after", *(key for key in kinds.OPTIONS if key in read)]
    unread += [("shape", "options", key) for key in shape.options if key not in options]
    for place in unread:
        meant = nearest(str(place[-1]), options)
        text = f'did you mean "{meant}"?' if meant else _UNREAD[kind]
        if (kind, place[-1]) == ("ssh", "ssh_user"):
            text = 'an ssh provider does not read this; write "user@host" in its hosts'
        document.caution((*path, *place), text)


def _was_tried(document: Document, key: str, *tables: Path) -> bool:
    """Whether one of the tables has this key with a fault, or misspelt."""
    inside = tuple(f"{format_path(table)}." for table in tables)
    faults = (each for each in document.faults if each.path.startswith(inside))
    return any(each.nearest == key or each.path.endswith(f".{key}") for each in faults)


def _judge_hosts(document: Document, place: Path, entry: ProviderEntry, groups: Groups) -> None:
    from cluster_reconciler.executors.providers.remote.host_names import parse_host

    if not entry.hosts:
        table = place[1] if place[0] == "providers" else "ssh"
        hint = f'write hosts = ["gpu1", "me@10.0.0.7:2222"] below [providers.{table}]'
        if not _was_tried(document, "hosts", place):
            document.fault(place, "at least one host", "none", hint=hint)
        return
    first: dict[object, Path] = {}
    for path, text in _entries(document, (*place, "hosts"), entry.hosts):
        try:
            address = parse_host(text)
        except ValueError as error:
            document.fault(path, str(error), quoted(text))
            continue
        if first.setdefault((address.host.lower(), address.port, address.user), path) != path:
            hint = "for several nodes on a host, set slots"
            document.fault(path, "each host only once", f"{quoted(text)} again", hint=hint)
    nodes, room = sum(each.count for each in groups.values()), len(entry.hosts) * (entry.slots or 1)
    if nodes > room and not document.has_fault(place):
        text = f"these hosts have room for {room} of {nodes} nodes; add hosts, or raise slots"
        document.caution((*place, "hosts"), text)


def _judge_containers(
    document: Document, place: Path, entry: ProviderEntry, groups: Groups
) -> None:
    from cluster_reconciler.executors.providers.docker.settings import expected, port

    for path, group in groups.items():
        has_image = group.image or group.shape.image or entry.image
        if not (has_image or _was_tried(document, "image", path, place)):
            hint = 'write one here or in its provider, such as image = "python:3.12"'
            document.fault(path, "an image", "none", hint=hint)
    wishes = [(path, group.ports, group.count) for path, group in groups.items()]
    wishes.append((place, entry.ports, sum(count for _, own, count in wishes if own is None)))
    for path, texts, nodes in wishes:
        for number, text in enumerate(texts or ()):
            if nodes > 1 and not expected("ports", text) and (outer := int(port(text)[1] or 0)):
                cause = f"{nodes} nodes cannot all have port {outer} of the host"
                advice = "name only the port inside, or set ports in a group of one node"
                document.caution((*path, "ports", number), f"{cause}; {advice}")


def _judge_module(document: Document, place: Path, kind: str) -> None:
    import sys
    from importlib.machinery import PathFinder
    from importlib.util import find_spec

    # Looking for a module inside a package would run the package.
    top, folder = kind.partition(":")[0].partition(".")[0], full_path(document.file, "")
    if not (top in sys.modules or find_spec(top) or PathFinder.find_spec(top, [folder])):
        text = (
            f"there is no module {top} here and now; install it, or put {top}.py beside this file"
        )
        document.caution(place, text)


def _judge_extra(document: Document, place: Path, extra: str) -> None:
    from cluster_reconciler.executors.provider import ProviderError
    from cluster_reconciler.executors.providers.extras import require

    try:
        require(extra)
    except ProviderError as error:
        document.caution(place, str(error))
