"""What a shape file may say about the kind `ec2`."""

import pytest

from cluster_reconciler.executors.providers.ec2.keys import parse_host_key
from tests.kits.cli.shape_file_kit import read, told

FILE = """budget.total = 5
[providers.ec2]
region = "us-east-1"
instance_type = ["g6.xlarge", "g5.xlarge"]
[groups.w]
provider = "ec2"
command = "true"
subnet = "subnet-0a"
disk = 100
public_ip = true
encrypted = false
"""
KEY = f"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI{'b' * 43}"


def test_an_ec2_groups_instance_type_subnet_and_disk_size_are_read_from_the_shape_file():
    [group] = read(FILE).loaded.shape.groups

    assert group.shape.options == {"instance_type": "g6.xlarge g5.xlarge", "subnet": "subnet-0a"}
    assert group.shape.disk_gb == 100


def test_encrypted_in_the_providers_table_reaches_its_groups():
    text = FILE.replace("encrypted = false", "").replace(
        "[groups.w]", "encrypted = true\n[groups.w]"
    )

    [group] = read(text).loaded.shape.groups

    assert group.shape.options["encrypted"] == "true"


@pytest.mark.parametrize(
    ("right", "wrong", "text"),
    [
        ('region = "us-east-1"', "", 'write region = "us-east-1" below [providers.ec2]'),
        ("us-east-1", "us-east-1a", 'a region, such as "us-east-1"'),
        ("g5.xlarge", "g5", 'an instance type, such as "g5.xlarge"'),
        ('instance_type = ["g6.xlarge", "g5.xlarge"]', "", "an instance_type"),
        ("disk = 100", 'image = "pytorch/pytorch"', "the id of an AMI"),
        ("subnet-0a", "vpc-0a", "the id of a subnet"),
    ],
)
def test_invalid_ec2_settings_are_reported_without_calling_aws(right, wrong, text):
    [fault] = told(FILE.replace(right, wrong))

    assert text in fault


def test_ec2_host_key_is_read_only_from_a_complete_line_in_the_cloud_init_block():
    def block(lines):
        return f"-----BEGIN SSH HOST KEY KEYS-----\r\n{lines}\r\n-----END SSH HOST KEY KEYS-----"

    assert parse_host_key(block(f"[  7.1] cloud-init[9]: {KEY} root@host")) == KEY
    assert parse_host_key(block(f"{KEY[:-5]}[  7.2] nvidia: loading")) == ""
    assert parse_host_key(f"{KEY} is a login key\n{block('')}") == ""
