"""The kind `ssh`: nodes run on a list of hosts."""

from collections.abc import Collection, Mapping
from typing import Annotated

from msgspec.structs import replace

from cluster_reconciler.executors.fleet import SshHost
from cluster_reconciler.executors.kinds import common_keys, login
from cluster_reconciler.executors.kinds.key import (
    FROM_ONE,
    Findings,
    Key,
    Path,
    Texts,
    declared,
    entries,
)
from cluster_reconciler.executors.kinds.kind import GroupTable, Kind, Request, Usage, Values
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.common.options import OF_SSH
from cluster_reconciler.executors.text import nearest, quoted

_ADD_CAPACITY = "add hosts, or raise slots"


class _Settings:
    hosts: Annotated[
        tuple[str | SshHost, ...] | None,
        Key(
            'Hosts as for ssh, such as "gpu1" or "me@10.0.0.7:2222", or ranges such as '
            '"gpu[01-16]".  A table gives a host its own slots, address and labels.',
            required=("at least one host", '["gpu1", "me@10.0.0.7:2222"]'),
            or_else="hosts_file",
            is_live=True,
        ),
    ]
    hosts_file: Annotated[
        str | None,
        Key(
            'A file with further hosts, one a line, as for MPI: "gpu1 slots=8".',
            is_path=True,
            is_live=True,
            is_watched=True,
        ),
    ]
    slots: Annotated[
        int | None, Key("How many nodes a host runs.  Default: 1.", bounds=FROM_ONE, is_live=True)
    ]


def _check_choice(findings: Findings, key_path: Path, words: tuple[str, ...]) -> None:
    from cluster_reconciler.executors.providers.ssh.host_list import HostsError, names_in

    for path, word in entries(findings, key_path, words):
        try:
            if word.split() != [word]:
                raise HostsError("one name, range, pattern or label", quoted(word))
            names_in(word)
        except HostsError as error:
            findings.fault(path, error.expected, error.found, hint=error.hint)


class GroupKeys(common_keys.DeviceKeys, common_keys.WorkdirKeys, total=False):
    """Declares the settings that a group can have when it runs on SSH hosts."""

    hosts: Annotated[
        Texts | str | None,
        Key(
            'The hosts that its nodes may use: names, ranges, patterns such as "gpu*", or labels.  '
            "Default: all of its provider.",
            to="shape.options.hosts",
            check=_check_choice,
        ),
    ]


class _Ssh(Kind):
    settings = declared(_Settings) | login.SETTINGS
    group_keys = declared(GroupKeys)
    opt_in = OF_SSH
    extras = {"ssh": "asyncssh"}
    unread = "an ssh provider does not read this: its nodes are its hosts as they are"
    unread_parts = {
        "boot.ssh_user": 'an ssh provider does not read this; write "user@host" in its hosts'
    }

    def make(self, request: Request) -> Provider:
        from cluster_reconciler.executors.providers.ssh.provider import SshProvider

        # `hosts` already includes the hosts of `hosts_file`, which a later `down` must not need.
        settings = {name: value for name, value in request.settings.items() if name != "hosts_file"}
        return SshProvider(owner=request.owner, **request.common(), **settings)

    def completed(self, findings: Findings, key_path: Path, settings: Values) -> Values:
        """Return the provider's settings with every host listed singly under `hosts`.

        Numbered ranges of hosts are expanded, and the hosts in `hosts_file` are added.  Errors go
        to `findings`.  A host that has only a name is listed as a plain string, so that older
        releases can read it.
        """
        from cluster_reconciler.executors.providers.ssh import host_list

        given = dict(entries(findings, (*key_path, "hosts"), settings.get("hosts") or ()))
        if file := settings.get("hosts_file"):
            given[*key_path, "hosts_file"] = file
        hosts: dict[object, SshHost] = {}
        for path, entry in given.items():
            if findings.has_fault(path):
                continue
            read = host_list.read_host_file if path[-1] == "hosts_file" else host_list.hosts_in
            try:
                for host in read(entry):
                    if hosts.setdefault(host_list.login_of(host), host) is not host:
                        hint = "for several nodes on a host, set slots"
                        found = f"{quoted(host.host)} again"
                        raise host_list.HostsError("each host only once", found, hint)
                host_list.check_count(len(hosts))
            except host_list.HostsError as error:
                findings.fault(path, error.expected, error.found, hint=error.hint)
                if len(hosts) > host_list.HOSTS_MAX:
                    break
        plain = tuple(host.host if host == SshHost(host.host) else host for host in hosts.values())
        has_fault = any(findings.has_fault((*key_path, key)) for key in ("hosts", "hosts_file"))
        return {**settings, "hosts": ("",) if has_fault else plain}

    def compared(self, settings: Values) -> Values:
        from cluster_reconciler.executors.providers.ssh.host_list import line_of

        lines = {name: line_of(replace(host, host=name)) for name, host in _hosts(settings).items()}
        return {**settings, "hosts": lines}

    def check(self, findings: Findings, usage: Usage) -> None:
        if findings.has_fault(usage.key_path) or not (hosts := _hosts(usage.settings)):
            return
        for path, group in usage.groups.items():
            _check_words(findings, path, group, hosts)
        if any(findings.has_fault(_choice_at(*item)) for item in usage.groups.items()):
            return
        groups, settings = usage.groups, usage.settings
        chosen = {
            path: _chosen(group, hosts)
            for path, group in groups.items()
            if not _has_no_limit(group, hosts, settings)
        }
        capacities = {names: _capacity(names, hosts, settings) for names in chosen.values()}
        fit = [_fits(findings, path, groups[path], capacities[chosen[path]]) for path in chosen]
        if not all(fit):
            return
        has_jobs = any(g.of_lifecycle("restart") != "always" for g in usage.groups.values())
        remedy = f"give the jobs parallel or after, {_ADD_CAPACITY}" if has_jobs else _ADD_CAPACITY
        capacities.setdefault(frozenset(hosts), _capacity(hosts, hosts, settings))
        for names, capacity in capacities.items():
            inside = _must_fit(
                [groups[path] for path, allowed in chosen.items() if allowed <= names]
            )
            if (nodes := usage.most_at_once(lambda g: g.group_id in inside)) > capacity:  # noqa: B023
                choosy = (
                    _choice_at(path, groups[path]) for path in chosen if chosen[path] == names
                )
                key = "hosts_file" if "hosts_file" in settings else "hosts"
                at = next(choosy) if len(names) < len(hosts) else (*usage.key_path, key)
                text = f"these hosts have room for {capacity} of {nodes} nodes; {remedy}"
                findings.caution(at, text)

    def check_group(
        self, findings: Findings, key_path: Path, group: GroupTable, settings: Values
    ) -> None:
        common_keys.check_workdir(findings, key_path, group, settings)

    def shares_ports(self, settings: Values, group: GroupTable) -> bool:
        hosts = _hosts(settings)
        names = _chosen(group, hosts)
        has_further_slots = len(names) < _capacity(names, hosts, settings)
        may_share = has_further_slots or _has_no_limit(group, hosts, settings)
        return may_share and len(names) < group.at_once


def _must_fit(groups: Collection[GroupTable]) -> set[str]:
    """Return the names of the groups for which the hosts need room to run all nodes at once.

    Normally those are just the groups with `together = true`, since other jobs can take turns.  But
    if any group is a long-running service, every group is returned, because jobs could otherwise
    occupy the room that the service needs.  A service that lists providers may go elsewhere.
    """
    groups = [group for group in groups if not (group.is_listed and _is_service(group))]
    has_service = any(group.count and _is_service(group) for group in groups)
    return {group.group_id for group in groups if has_service or group.of_lifecycle("together")}


def _is_service(group: GroupTable) -> bool:
    return bool(group.of_lifecycle("restart") == "always")


def _hosts(settings: Values) -> dict[str, SshHost]:
    """Return the entries of an ssh provider's `hosts` setting, by host name.

    The caller must already have expanded each numbered range of hosts into single hosts.
    """
    from cluster_reconciler.executors.providers.ssh.host_list import name_of

    given = filter(None, settings.get("hosts") or ())
    hosts = (SshHost(entry) if isinstance(entry, str) else entry for entry in given)
    return {name_of(host): host for host in hosts}


def _capacity(names: Collection[str], hosts: Mapping[str, SshHost], settings: Values) -> int:
    return sum(hosts[name].slots or settings.get("slots", 1) for name in names)


def _has_no_limit(group: GroupTable, hosts: Mapping[str, SshHost], settings: Values) -> bool:
    """Return whether the group asks for GPUs, and may use an SSH host that has no `slots` setting.

    `slots` limits the number of nodes on a host, and is set on the host or in the provider's
    `settings`.  Without it, such a group can start nodes there until the GPUs run out.
    """
    is_unwritten = any(hosts[name].slots is None for name in _chosen(group, hosts))
    return bool(group.option("gpu", settings)) and is_unwritten and "slots" not in settings


def _words(group: GroupTable) -> list[str]:
    words = group.short.get("hosts") or group.shape.options.get("hosts", "").split()
    return [word for word in words if word]


def _choice_at(path: Path, group: GroupTable) -> Path:
    return (*path, "hosts") if "hosts" in group.short else (*path, "shape", "options", "hosts")


def _chosen(group: GroupTable, hosts: Mapping[str, SshHost]) -> frozenset[str]:
    from cluster_reconciler.executors.providers.ssh.host_list import HostsError, chosen_by

    try:
        words = _words(group)
        return frozenset(chosen_by(words, hosts) if words else hosts)
    except HostsError:  # `_check_choice` reports it.
        return frozenset()


def _check_words(
    findings: Findings, path: Path, group: GroupTable, hosts: Mapping[str, SshHost]
) -> None:
    from cluster_reconciler.executors.providers.ssh.host_list import choices, chosen_by

    at = _choice_at(path, group)
    for word in () if findings.has_fault(at) else _words(group):
        if not chosen_by([word], hosts):
            known = choices(hosts)
            near = nearest(word, known)
            listed = ", ".join([*known[:8], "..."] if known[8:] else known)
            hint = f"did you mean {quoted(near)}?" if near else f"it has {listed}"
            if word.startswith(("!", "^", "~", "-")):
                hint = "no host can be excluded; name the others, or give them a label"
            findings.fault(at, f"a host or label of {group.provider}", quoted(word), hint=hint)


def _fits(findings: Findings, path: Path, group: GroupTable, capacity: int) -> bool:
    """Return whether the hosts have room for the group, and add an error to `findings` if not.

    `capacity` is how many of the group's nodes the hosts can run at once.  Only a group that sets
    `together` or `parallel` can fail this check.
    """
    limit = f"but these hosts have room for {capacity}"
    if group.at_once > capacity and group.of_lifecycle("together"):
        cause = f"a gang needs all its {group.count} nodes at once, {limit}"
        findings.conflict((*path, "count"), cause, f"lower count, {_ADD_CAPACITY}")
    elif group.at_once > capacity and group.parallel:
        cause = f"{group.at_once} nodes are to run at once, {limit}"
        findings.conflict((*path, "parallel"), cause, f"lower parallel, {_ADD_CAPACITY}")
    else:
        return True
    return False


KIND = _Ssh()
