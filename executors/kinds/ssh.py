"""The kind `ssh`: nodes run on a fixed list of hosts."""

from typing import Annotated

from cluster_reconciler.executors.kinds import login
from cluster_reconciler.executors.kinds.key import FROM_ONE, Findings, Key, Path, declared, entries
from cluster_reconciler.executors.kinds.kind import GroupTable, Kind, Request, Usage, Values
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.text import quoted

_MORE_ROOM = "add hosts, or raise slots"


def _check_hosts(findings: Findings, place: Path, hosts: tuple[str, ...]) -> None:
    from cluster_reconciler.executors.providers.remote.host_names import parse_host

    first: dict[object, Path] = {}
    for path, text in entries(findings, place, hosts):
        try:
            address = parse_host(text)
        except ValueError as error:
            findings.fault(path, str(error), quoted(text))
            continue
        if first.setdefault((address.host.lower(), address.port, address.user), path) != path:
            hint = "for several nodes on a host, set slots"
            findings.fault(path, "each host only once", f"{quoted(text)} again", hint=hint)


class _Settings:
    hosts: Annotated[
        tuple[str, ...] | None,
        Key(
            'Hosts as for ssh, such as "gpu1" or "me@10.0.0.7:2222".',
            required=("at least one host", '["gpu1", "me@10.0.0.7:2222"]'),
            check=_check_hosts,
        ),
    ]
    slots: Annotated[int | None, Key("How many nodes a host runs.  Default: 1.", bounds=FROM_ONE)]


class _Ssh(Kind):
    settings = declared(_Settings) | login.SETTINGS
    group_keys = login.GROUP_KEYS
    extras = {"ssh": "asyncssh"}

    def make(self, request: Request) -> Provider:
        from cluster_reconciler.executors.providers.remote import SshProvider

        return SshProvider(owner=request.owner, **request.common(), **request.settings)

    def check(self, findings: Findings, usage: Usage) -> None:
        room = len(usage.settings.get("hosts", ())) * usage.settings.get("slots", 1)
        if not room or findings.has_fault(usage.place):
            return
        too_large = {path: group for path, group in usage.groups.items() if group.at_once > room}
        has_room = f"but these hosts have room for {room}"
        for path, group in too_large.items():
            if group.of_lifecycle("together"):
                cause = f"a gang needs all its {group.count} nodes at once, {has_room}"
                findings.conflict((*path, "count"), cause, f"lower count, {_MORE_ROOM}")
            elif group.parallel:
                cause = f"{group.at_once} nodes are to run at once, {has_room}"
                findings.conflict((*path, "parallel"), cause, f"lower parallel, {_MORE_ROOM}")
        if any(group.parallel or group.of_lifecycle("together") for group in too_large.values()):
            return
        if (nodes := usage.most_at_once()) > room:
            has_jobs = any(g.of_lifecycle("restart") != "always" for g in usage.groups.values())
            remedy = f"give the jobs parallel or after, {_MORE_ROOM}" if has_jobs else _MORE_ROOM
            text = f"these hosts have room for {room} of {nodes} nodes; {remedy}"
            findings.caution((*usage.place, "hosts"), text)

    def unread(self, part: str) -> str:
        if part == "boot.ssh_user":
            return 'an ssh provider does not read this; write "user@host" in its hosts'
        return "an ssh provider does not read this: its nodes are its hosts as they are"

    def shares_ports(self, settings: Values, group: GroupTable) -> bool:
        return settings.get("slots", 1) > 1 and group.at_once > len(settings.get("hosts", ()))


KIND = _Ssh()
