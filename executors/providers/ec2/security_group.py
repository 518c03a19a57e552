"""Manages the security group that the rented instances in a VPC share.  It allows SSH from
anywhere, and all traffic between the instances.
"""

import threading

from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.providers.ec2.api import AwsApi, AwsRefused, Json, build_filters

NAME = "cluster-reconciler"
NEW = {"GroupName": NAME, "Description": "SSH from anywhere, and all traffic between its members"}
SSH = {"IpProtocol": "tcp", "FromPort": 22, "ToPort": 22, "IpRanges": [{"CidrIp": "0.0.0.0/0"}]}


def find_security_group(api: AwsApi, vpc: str, name: str = NAME) -> Json | None:
    """Return EC2's description of the named security group in this VPC, or None."""
    wanted = build_filters(vpc_id=vpc, group_name=name)
    groups = api.call_all_pages("ec2:DescribeSecurityGroups", "SecurityGroups", Filters=wanted)
    return groups[0] if groups else None


def group_not_visible_error() -> Throttled:
    """Build a retryable error which says that EC2 does not list a newly created security group
    yet.
    """
    return Throttled(f"EC2 does not show the security group {NAME} yet", retry_after=2)


class SecurityGroups:
    """Finds or creates our security group in each VPC.  Safe across threads and processes."""

    def __init__(self, api: AwsApi) -> None:
        self._api = api
        self._lock = threading.Lock()
        self._complete: dict[str, str] = {}

    def ensure_group(self, vpc: str) -> str:
        """Return the id of the reconciler's security group in this VPC.  Create the group if it
        does not exist, and add any rules that it lacks.
        """
        with self._lock:
            if vpc not in self._complete:
                try:
                    group = find_security_group(self._api, vpc)
                    group = group or self._api.call("ec2:CreateSecurityGroup", **NEW, VpcId=vpc)
                    self._complete[vpc] = self._add_missing_rules(group)
                except AwsRefused as error:
                    if error.code in {"InvalidGroup.Duplicate", "InvalidGroup.NotFound"}:
                        raise group_not_visible_error() from None
                    raise
            return self._complete[vpc]

    def forget(self) -> None:
        """Clear the cached group ids, because someone may have deleted a group."""
        self._complete.clear()

    def _add_missing_rules(self, group: Json) -> str:
        """Make the security group allow SSH and traffic among its members, and return its id."""
        name: str = group["GroupId"]
        rules = group.get("IpPermissions", ())
        missing = []
        # Keep any existing rule for port 22, because the user may have restricted it.
        if not any(rule.get("FromPort") == 22 for rule in rules):
            missing.append(SSH)
        peers = (rule.get("UserIdGroupPairs", ()) for rule in rules if rule["IpProtocol"] == "-1")
        if not any(pair["GroupId"] == name for pairs in peers for pair in pairs):
            missing.append({"IpProtocol": "-1", "UserIdGroupPairs": [{"GroupId": name}]})
        # Add the rules one at a time, because one duplicate fails the whole call.
        for rule in missing:
            try:
                action = "ec2:AuthorizeSecurityGroupIngress"
                self._api.call(action, GroupId=name, IpPermissions=[rule])
            except AwsRefused as error:
                if error.code != "InvalidPermission.Duplicate":
                    raise
        return name
