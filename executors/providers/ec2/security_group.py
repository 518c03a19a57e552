"""Manages the security group that the rented instances in a VPC share.  It allows SSH from
anywhere, and all traffic between the instances.
"""

import threading

from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.providers.ec2.api import Api, AwsRefused, Json, filters

NAME = "cluster-reconciler"
NEW = {"GroupName": NAME, "Description": "SSH from anywhere, and all traffic between its members"}
SSH = {"IpProtocol": "tcp", "FromPort": 22, "ToPort": 22, "IpRanges": [{"CidrIp": "0.0.0.0/0"}]}


def find(api: Api, vpc: str, name: str = NAME) -> Json | None:
    """Return EC2's description of the named security group in this VPC, or None."""
    wanted = filters(vpc_id=vpc, group_name=name)
    groups = api.pages("ec2:DescribeSecurityGroups", "SecurityGroups", Filters=wanted)
    return groups[0] if groups else None


def not_shown_yet() -> Throttled:
    """Build a retryable error which says that EC2 does not list a newly created security group
    yet.
    """
    return Throttled(f"EC2 does not show the security group {NAME} yet", retry_after=2)


class SecurityGroups:
    """Finds or creates our security group in each VPC.  Safe across threads and processes."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._lock = threading.Lock()
        self._complete: dict[str, str] = {}

    def of(self, vpc: str) -> str:
        """Return the id of the reconciler's security group in this VPC.  Create the group if it
        does not exist, and add any rules that it lacks.
        """
        with self._lock:
            if vpc not in self._complete:
                try:
                    group = find(self._api, vpc)
                    group = group or self._api.call("ec2:CreateSecurityGroup", **NEW, VpcId=vpc)
                    self._complete[vpc] = self._completed(group)
                except AwsRefused as error:
                    if error.code in {"InvalidGroup.Duplicate", "InvalidGroup.NotFound"}:
                        raise not_shown_yet() from None
                    raise
            return self._complete[vpc]

    def forget(self) -> None:
        """Clear the cached group ids, because someone may have deleted a group."""
        self._complete.clear()

    def _completed(self, group: Json) -> str:
        name: str = group["GroupId"]
        rules = group.get("IpPermissions", ())
        missing = []
        # A rule for port 22 that its owner has narrowed stays as it is.
        if not any(rule.get("FromPort") == 22 for rule in rules):
            missing.append(SSH)
        peers = (rule.get("UserIdGroupPairs", ()) for rule in rules if rule["IpProtocol"] == "-1")
        if not any(pair["GroupId"] == name for pairs in peers for pair in pairs):
            missing.append({"IpProtocol": "-1", "UserIdGroupPairs": [{"GroupId": name}]})
        for rule in missing:  # One at a time, because one duplicate fails the whole call.
            try:
                action = "ec2:AuthorizeSecurityGroupIngress"
                self._api.call(action, GroupId=name, IpPermissions=[rule])
            except AwsRefused as error:
                if error.code != "InvalidPermission.Duplicate":
                    raise
        return name
