"""The kind `vast`: nodes are containers that are rented at Vast.ai."""

import re
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Annotated

from cluster_reconciler.executors.kinds import login
from cluster_reconciler.executors.kinds.key import (
    Findings,
    Key,
    NumbersToo,
    Path,
    Texts,
    above_zero,
    as_text,
    check_text,
    declared,
    entries,
)
from cluster_reconciler.executors.kinds.kind import GroupTable, Request, Usage, Values
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.gpus.key import parse_gpus
from cluster_reconciler.executors.providers.vast import label, requirements
from cluster_reconciler.executors.redaction.secret_references import is_reference
from cluster_reconciler.executors.text import quoted
from cluster_reconciler.messages.addresses import group_of, named_node, named_port


def _check_image(findings: Findings, key_path: Path, image: str) -> None:
    if image and (image.split() != [image] or len(image) > requirements.IMAGE_MAX):
        expected = f'the name of an image, such as "{requirements.EXAMPLE_IMAGE}"'
        findings.fault(key_path, expected, quoted(image))
    elif prefixed := re.fullmatch(r"docker:(?!\d+/)(.*[:/].*)", image):  # "docker:24" is an image.
        hint = f"write {quoted(prefixed[1])}"
        findings.fault(key_path, "the name of an image without `docker:`", quoted(image), hint=hint)


def _check_ports(findings: Findings, key_path: Path, ports: tuple[str, ...]) -> None:
    for path, text in entries(findings, key_path, ports):
        if not requirements.is_port(text):
            hint = "name only the port inside; Vast.ai chooses the one outside"
            findings.fault(path, "a TCP port from 1 to 65535", quoted(text), hint=hint)
    if len(ports) > requirements.PORTS_MAX:
        findings.fault(key_path, f"at most {requirements.PORTS_MAX} ports", str(len(ports)))


def _check_login(findings: Findings, key_path: Path, text: str) -> None:
    if text and not is_reference(text):  # The file's text is stored with the run.
        findings.fault(key_path, '"env:NAME" or "file:PATH"', "a login in plain text")


def _expected_number(text: str) -> str | None:
    return None if requirements.positive(text) else "a number above 0"


class GroupKeys(login.ChoiceKeys, total=False):
    """Declares the group settings for Vast.ai that it does not share with all clouds or Docker."""

    disk: Annotated[
        int | None,
        Key(
            "The size of each machine's disk, in GB.  Default: 20.",
            bounds=(1, 100_000),
            to="shape.disk_gb",
        ),
    ]
    min_gpu_ram_mb: Annotated[
        int | None, Key("The minimum memory of each GPU, in MB.", to="shape.min_gpu_ram_mb")
    ]
    min_down_mbps: Annotated[
        float | None,
        Key("The minimum download speed, in Mb/s.  Default: 100.", to="shape.min_down_mbps"),
    ]
    min_up_mbps: Annotated[
        float | None,
        Key("The minimum upload speed, in Mb/s.  Default: 50.", to="shape.min_up_mbps"),
    ]
    min_reliability: Annotated[
        float | None,
        Key(
            "The minimum reliability score of the host, from 0 to 1.  Default: 0.95.",
            bounds=(0, 1),
            to="shape.min_reliability",
        ),
    ]
    require_verified: Annotated[
        bool | None,
        Key("Rent only from hosts that the cloud has verified.", to="shape.require_verified"),
    ]
    max_traffic_price: Annotated[
        float | None,
        Key(
            "The highest price of traffic, in US dollars per GB in each direction.  Default: 0.02.",
            to="shape.options.rent_{name}",
            check=partial(check_text, _expected_number),
            replaces=False,
        ),
    ]
    min_cuda: Annotated[
        float | None,
        Key(
            "The CUDA version that the host's driver must support, such as 12.4.  "
            "Default: that of the image's tag or of `requirements`, and at least 12.1.",
            to="shape.options.min_cuda",
            check=partial(check_text, _expected_number),
        ),
    ]
    min_duration: Annotated[
        timedelta | float | str | None,
        Key(
            "How far away the offer's end date must be, at which the machine stops.  Default: 24h, "
            'or 168h with unattended = "finish".',
            to="shape.options.min_duration",
            default=as_text(requirements.DURATION_S),
            expected=above_zero,
            check=partial(check_text, _expected_number),
        ),
    ]


class _ContainerKeys:
    image: Annotated[
        str | None,
        Key(
            f'The image, such as "{requirements.EXAMPLE_IMAGE}".',
            to="shape.image",
            check=_check_image,
        ),
    ]
    ports: Annotated[
        Texts | NumbersToo | None,
        Key("The TCP ports that others may reach.", to="shape.options.ports", check=_check_ports),
    ]


class _Settings:
    api_key: Annotated[
        str | None,
        Key(
            'The account\'s key, as "env:NAME" or "file:PATH".  Default: VAST_API_KEY, or the key '
            "that `vastai` has saved.",
            secret=True,
        ),
    ]
    image_login: Annotated[
        str | None,
        Key(
            'For private images: "env:NAME" or "file:PATH" with `-u USER -p TOKEN REGISTRY`.',
            secret=True,
            only_rents=True,
            check=_check_login,
        ),
    ]
    ssh_key: Annotated[
        str | None,
        Key(
            "The private key to log in with.  Default: `vast-key` in the state directory, made at"
            " the first use.",
            is_path=True,
            check=login.SETTINGS["ssh_config"].check,
        ),
    ]
    load_timeout: Annotated[
        timedelta | None,
        Key(
            "How long a host may load the image without progress.  Default: 20m.",
            expected=above_zero,
        ),
    ]
    url: Annotated[
        str | None,
        Key("The address of the API, for tests.", expected=requirements.expected_url, locates=True),
    ]
    rate_factor: Annotated[
        float | None,
        Key("Multiplies the rate of requests.  Default: 1.", bounds=(0.01, 1000)),
    ]
    settle_time: Annotated[
        timedelta | None, Key("How long a new machine may be missing from listings.  Default: 60s.")
    ]


class _Vast(login.CloudKind):
    settings = declared(_Settings) | login.SETTINGS
    group_keys = (
        login.CloudKind.group_keys | declared(_ContainerKeys) | login.LEAST | declared(GroupKeys)
    )
    also_reads = ("shape.gpu_name", "shape.provider_labels")
    extras = {"vast": "httpx", "ssh": "asyncssh"}
    unread = "a vast provider does not read this; remove it"
    example_image = requirements.EXAMPLE_IMAGE

    def make(self, request: Request) -> Provider:
        from cluster_reconciler.executors.providers.vast import VastProvider

        arguments = {**request.settings, **login.provider_arguments(request)}
        return VastProvider(**arguments, cannot_rent="; ".join(request.unread.values()))

    def check(self, findings: Findings, usage: Usage) -> None:
        super().check(findings, usage)
        for path, group in usage.groups.items():
            if not group.option("min_cuda", usage.settings):
                _check_torch(findings, path, group)
        ports = {
            group.group_id: as_text(group.option("ports", usage.settings) or "").split()
            for group in usage.groups.values()
        }
        for path, group in usage.all_groups.items():
            key_path = (*path, "env") if "env" in group.short else (*path, "boot", "env")
            for name, value in (group.short.get("env") or group.boot.env).items():
                if (node := named_node(value or "")) and group_of(node) in ports:
                    _check_reference(findings, (*key_path, name), value, ports[group_of(node)])

    def check_group(
        self, findings: Findings, key_path: Path, group: GroupTable, settings: Values
    ) -> None:
        if group.of_lifecycle("together") and group.count > 1:
            findings.conflict((*key_path, "together"), *requirements.NO_GANG)
        if over := label.excess(f"{group.group_id}-{group.count}", group.shape.provider_labels):
            cause = f"the label of its machines would be {over} characters too long for Vast.ai"
            findings.conflict(key_path, cause, "shorten the group's name or its provider_labels")
        gpus = parse_gpus(as_text(group.option("gpu", settings) or ""))
        for model, _ in gpus:
            if model and group.shape.gpu_name not in {None, "", model}:
                cause = f"gpu names another model, {quoted(model)}"
                findings.conflict((*key_path, "shape", "gpu_name"), cause, "remove one of them")
                break
        if len(requirements.searches_for(gpus)) > requirements.SEARCHES_MAX:
            findings.fault((*key_path, "gpu"), requirements.FEW_SEARCHES, "more")
        hosts = group.short.get("exclude_hosts", settings.get("exclude_hosts"))
        for host in as_text(hosts or "").split():
            if expected := requirements.expected_host(host):
                findings.fault((*key_path, "exclude_hosts"), expected, quoted(host))
        min_duration = requirements.positive(as_text(group.option("min_duration", settings)))
        limit = group.of_lifecycle("time_limit")
        if limit and limit.total_seconds() > (min_duration or requirements.DURATION_S):
            text = "the host may end the rental before this time has passed; raise min_duration"
            findings.caution((*key_path, "time_limit"), text)


def _check_torch(findings: Findings, key_path: Path, group: GroupTable) -> None:
    written = group.of_lifecycle("requirements")
    install = group.of_lifecycle("install") or ()
    if not (written or install) or findings.has_fault(key_path):
        return
    from cluster_reconciler.executors.providers.vast.pins import own_needs, pins_in
    from cluster_reconciler.executors.requirements import UnusableRequirements, read

    file = full_path(findings.file, written) if written else ""
    own = own_needs(install, file, full_path(findings.file, group.option("copy", {}) or "."))
    key = "requirements" if file else "install"
    with suppress(UnusableRequirements):  # The check of that key reports it.
        if pins_in(read(file) if file else None, "", {}, own).has_unpinned_torch:
            cause = "torch is not pinned, so it may need a newer CUDA than the host's driver has"
            findings.notice((*key_path, key), f"{cause}; pin it, or set min_cuda")


def _check_reference(findings: Findings, key_path: Path, value: str, mapped: list[str]) -> None:
    node, port = str(named_node(value)), named_port(value)
    if port is None:
        advice = f'write "{value}:PORT", and add PORT to the ports of group {group_of(node)}'
        findings.caution(key_path, f"at Vast.ai the ports of {node} have other numbers; {advice}")
    elif str(port) not in mapped:
        advice = f"add {port} to the ports of group {group_of(node)}"
        findings.caution(key_path, f"port {port} of {node} cannot be reached at Vast.ai; {advice}")


KIND = _Vast()
