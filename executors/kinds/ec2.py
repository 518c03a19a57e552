"""The kind `ec2`: nodes run on instances that are rented at Amazon EC2."""

import re
from contextlib import suppress
from functools import partial
from typing import Annotated

from cluster_reconciler.executors.kinds import VARIABLES, login
from cluster_reconciler.executors.kinds.key import (
    OPTION,
    Findings,
    Key,
    Path,
    Texts,
    as_text,
    declared,
    texts_in,
)
from cluster_reconciler.executors.kinds.kind import Request, Usage, require_key
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.ec2.regions import outside
from cluster_reconciler.executors.text import quoted

_FORMS = {
    "region": (r"[a-z]{2,}(-[a-z]+)+-\d+", 'a region, such as "us-east-1"'),
    "instance_type": (r"[a-z][a-z0-9-]*\.[a-z0-9-]+", 'an instance type, such as "g5.xlarge"'),
    "image": (r"ami-[0-9a-f]+|/[\w./-]+", 'the id of an AMI ("ami-...") or an SSM parameter'),
    "user": (r"[A-Za-z_][\w.-]*", 'the name of a user, such as "ubuntu"'),
    "subnet": (r"subnet-[0-9a-f]+", 'the id of a subnet ("subnet-...")'),
    "security_groups": (r"sg-[0-9a-f]+", 'the id of a security group ("sg-...")'),
    "instance_profile": (r"[\w+=,.@:/-]+", "the name or the ARN of an instance profile"),
    "public_ip": ("true|false", '"true" or "false"'),
}


def _check(findings: Findings, key_path: Path, value: object) -> None:
    form, expected = _FORMS[str(key_path[-1])]
    for path, text in texts_in(findings, key_path, value):
        if value != "" and not re.fullmatch(form, text):  # "" undoes the provider's default.
            findings.fault(path, expected, quoted(text))


_option = partial(Key, to=OPTION, check=_check)


class GroupKeys(login.CloudKeys, total=False):
    """Declares the settings that a group can have when it runs on EC2."""

    instance_type: Annotated[
        Texts | str | None,
        _option(
            'A type such as "g5.xlarge", or several in the order of preference.  Default: the '
            "cheapest that fits."
        ),
    ]
    image: Annotated[
        str | None,
        Key(
            "An AMI, or an SSM parameter that names one.  Default: Ubuntu 24.04.",
            to="shape.image",
            check=_check,
        ),
    ]
    disk: Annotated[
        int | None,
        Key(
            "The size of the root disk in GB.  Default: the image's size plus 20, and at least 30.",
            bounds=(1, 65_536),
            to="shape.disk_gb",
        ),
    ]
    user: Annotated[str | None, _option("Who logs in.  Default: the image's own user.")]
    subnet: Annotated[
        Texts | str | None,
        _option("One subnet, or several of one VPC.  Default: those of the default VPC."),
    ]
    security_groups: Annotated[
        Texts | str | None,
        _option("Your own security groups.  Default: one that the reconciler makes."),
    ]
    instance_profile: Annotated[
        str | None,
        _option(
            "The name or ARN of a profile, whose IAM role has the only rights that the machines "
            "get.",
        ),
    ]
    public_ip: Annotated[
        bool | None,
        _option(
            "Without a public address, the reconciler must reach the private one.  Default: true.",
            default="true",
        ),
    ]


class _Settings:
    region: Annotated[
        str | None,
        Key(
            "The region of the machines.",
            required=("a region", '"us-east-1"'),
            check=_check,
            locates=True,
        ),
    ]
    profile: Annotated[
        str | None,
        Key("A profile of ~/.aws/config.  Default: the usual credentials.", locates=True),
    ]


class _Ec2(login.CloudKind):
    settings = declared(_Settings) | login.SETTINGS
    group_keys = (
        declared(GroupKeys)
        | login.CloudKind.group_keys
        | login.LEAST
        | {"location": declared(login.ChoiceKeys)["location"]}  # EC2 names no hosts to exclude.
    )
    also_reads = ("shape.gpu_name", "shape.min_gpu_ram_mb", "shape.provider_labels")
    extras = {"ec2": "boto3", "ssh": "asyncssh"}
    variables = VARIABLES["ec2"]
    unread = "an ec2 provider does not read this: the instance type decides it"
    unread_parts = {"boot.ssh_user": "an ec2 provider does not read this; write user instead"}

    def make(self, request: Request) -> Provider:
        from cluster_reconciler.executors.providers.ec2.machines import Ec2Machines

        machines = Ec2Machines(request.settings["region"], profile=request.settings.get("profile"))
        return login.provider_of(machines, request)

    def check(self, findings: Findings, usage: Usage) -> None:
        super().check(findings, usage)
        for path, group in usage.groups.items():
            keys = "instance_type", "gpu", "cpus", "memory"
            has_gpu = group.shape.gpu_name or group.shape.min_gpu_ram_mb
            if not (has_gpu or any(group.option(key, usage.settings) for key in keys)):
                require_key(findings, usage, path, "instance_type", "m7i.large")
            written = group.short.get("location", usage.settings.get("location"))
            location = as_text(written or "").split()
            with suppress(ValueError):  # The key's own check tells of that.
                if location and (why := outside(usage.settings.get("region", ""), location)):
                    findings.conflict(path, *why)


KIND = _Ec2()
