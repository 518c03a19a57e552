"""Builds the request that launches an EC2 instance, and interprets its errors."""

import json

from cluster_reconciler.executors.machines import OfferGone, Order
from cluster_reconciler.executors.node.keeper.wall_time import NOTICE
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.ec2.api import AwsRefused, Json, user_action_error
from cluster_reconciler.executors.providers.ec2.catalog import InstanceChoice, ec2_options_of
from cluster_reconciler.messages import Disposition

USER, PRICE, EXTRAS = (f"cluster-reconciler-{word}" for word in ("user", "price", "extras"))
"""The names of three tags on an EC2 instance.

`USER` holds the SSH user name.  `PRICE` holds the total hourly price.  `EXTRAS` holds the hourly
price of just the disks and the public IP address.
"""
DISKS = "cluster-reconciler-disks"
"""The tag that stores the hourly price of the disks, which is all that a stopped instance costs."""

NO_QUOTA = {"VcpuLimitExceeded", "InstanceLimitExceeded", "MaxSpotInstanceCountExceeded"}
_NO_CAPACITY = {
    "InsufficientInstanceCapacity",
    "InsufficientCapacity",
    "InsufficientHostCapacity",
    "InsufficientVolumeCapacity",
    "InsufficientFreeAddressesInSubnet",
    "UnfulfillableCapacity",
    "SpotMaxPriceTooLow",
    "Unsupported",
}
_USED_TOKEN_ERRORS = {"IdempotentParameterMismatch", "IdempotentInstanceTerminated"}
KMS_ADVICE = (
    "check that the KMS key of the disks (the account's default for EBS, or the image's) is "
    "enabled, and that these credentials may use it"
)
_ADVICE = {
    "PendingVerification": "wait for the mail from AWS that opens this region to the account",
    "OptInRequired": "subscribe to the image, or finish signing up for the account",
    "Blocked": "ask AWS Support to unblock the account",
    "AuthFailure.ServiceLinkedRoleCreationNotPermitted": (
        "allow iam:CreateServiceLinkedRole, as the policy of docs/reference/machines/ec2.md does"
    ),
}

# This script changes two apt settings.  First, apt waits if another program holds its lock.
# Second, automatic upgrades are turned off, because they could replace the GPU driver during a job,
# or make a simultaneous `apt-get update` fail.
_CONFIGURE_APT = """[ ! -d /etc/apt/apt.conf.d ] ||
echo 'APT::Periodic::Enable "0"; DPkg::Lock::Timeout "600";' \\
>/etc/apt/apt.conf.d/99cluster-reconciler"""
# This script polls for a spot preemption notice.  Every image can run it, because cloud-init needs
# Python too.  The script uses `http.client`, so that its requests never go to a configured proxy.
_AWAIT_NOTICE = f"""import contextlib, http.client, time
def ask(method, path, header, value):
    with contextlib.closing(http.client.HTTPConnection("169.254.169.254", timeout=2)) as link:
        link.request(method, "/latest/" + path, headers={{"X-aws-ec2-metadata-" + header: value}})
        answer = link.getresponse()
        return answer.read() if answer.status == 200 else b""
while True:
    with contextlib.suppress(Exception):
        token = ask("PUT", "api/token", "token-ttl-seconds", "60")
        if b'"action"' in ask("GET", "meta-data/spot/instance-action", "token", token):
            open("{NOTICE}", "w").close()
    time.sleep(2)"""


def build_launch_request(
    order: Order, choice: InstanceChoice, *, groups: list[str], login_key: str, extras: float
) -> Json:
    """Build the arguments for EC2's RunInstances call.  The caller must add the idempotency token.

    `groups` has the ids of the security groups, and `login_key` is the public SSH key.  `extras` is
    the part of the hourly price that pays for disks and the public address.
    """
    shape, price = order.shape, order.offer.price
    tags = {"Name": order.name, **shape.provider_labels, **order.tags, USER: choice.user}
    tags |= {} if price is None else {PRICE: repr(price), EXTRAS: repr(extras)}
    if order.keeps_disk and order.offer.price_stopped is not None:
        tags[DISKS] = repr(order.offer.price_stopped)
    listed = [{"Key": key, "Value": value} for key, value in tags.items()]
    interface = {
        "DeviceIndex": 0,
        "SubnetId": choice.subnets[order.offer.place]["SubnetId"],
        "AssociatePublicIpAddress": ec2_options_of(shape).public_ip,
        "DeleteOnTermination": True,
    }
    disk = {"VolumeType": "gp3", "DeleteOnTermination": True}
    if ec2_options_of(shape).encrypted:
        disk["Encrypted"] = True
    request: Json = {
        "ImageId": choice.image["ImageId"],
        "InstanceType": choice.instance_type,
        "MinCount": 1,
        "MaxCount": 1,
        "NetworkInterfaces": [interface | ({"Groups": groups} if groups else {})],
        "BlockDeviceMappings": [
            {"DeviceName": device, "Ebs": {"VolumeSize": size, **disk}}
            for device, size in choice.disks.items()
        ],
        "TagSpecifications": [
            {"ResourceType": of, "Tags": listed} for of in ("instance", "volume")
        ],
        "MetadataOptions": {"HttpTokens": "required", "HttpEndpoint": "enabled"},
        "InstanceInitiatedShutdownBehavior": "stop" if order.keeps_disk else "terminate",
        "UserData": _cloud_init_user_data(order, choice.user, login_key),
    }
    if choice.about.get("BurstablePerformanceSupported"):
        # Avoid the credit mode "unlimited", in which a busy machine costs up to ten times its
        # listed price.
        request["CreditSpecification"] = {"CpuCredits": "standard"}
    if profile := ec2_options_of(shape).instance_profile:
        request["IamInstanceProfile"] = {"Arn" if profile.startswith("arn:") else "Name": profile}
    if ec2_options_of(shape).spot:
        spot = {"SpotInstanceType": "one-time", "InstanceInterruptionBehavior": "terminate"}
        spot |= {} if price is None else {"MaxPrice": f"{max(price - extras, 0.0011):.6f}"}
        request["InstanceMarketOptions"] = {"MarketType": "spot", "SpotOptions": spot}
    return request


def _cloud_init_user_data(order: Order, user: str, login_key: str) -> str:
    """Build the cloud-init configuration.  It has no secrets, since any process can read it."""
    config: Json = {
        "user": {"name": user},
        "disable_root": user != "root",
        "ssh_authorized_keys": [login_key],
        "ssh": {"emit_keys_to_console": True},
    }
    # Use `bootcmd`, which unlike `runcmd` runs at every boot, and before any step that may hang.
    config["bootcmd"] = [
        ["/bin/sh", "-c", script] for script in (order.script, _CONFIGURE_APT) if script
    ]
    if ec2_options_of(order.shape).spot:
        in_background = 'setsid python3 -I -c "$0" </dev/null >/dev/null 2>&1 &'
        config["bootcmd"].append(["/bin/sh", "-c", in_background, _AWAIT_NOTICE])
    if not order.shape.image:
        # The default Ubuntu image needs this package to create virtual environments.  It is ready
        # before our first login, because cloud-init prints the SSH host key only after installing
        # it.
        config["packages"] = ["python3-venv"]
    return f"#cloud-config\n{json.dumps(config, ensure_ascii=False)}\n"


def translate_launch_error(error: AwsRefused, offer: str) -> ProviderError:
    """Translate an error from RunInstances into the ProviderError that the reconciler acts on."""
    if error.code in _NO_CAPACITY:
        return OfferGone(f"EC2 cannot start {offer} now ({error.code}: {error.said})")
    if error.code in _USED_TOKEN_ERRORS:
        return ProviderError(str(error), Disposition.ATTEMPT_ENDING)
    if error.error.needs_user or error.error.disposition is Disposition.AMBIGUOUS:
        return error
    if "kms" in error.code.lower():
        return user_action_error(str(error), KMS_ADVICE)
    return user_action_error(str(error), _ADVICE.get(error.code, "check the group's keys"))
