"""What the tests of the kind `ec2` share."""

import functools
import os
import subprocess
from contextlib import contextmanager
from unittest import mock

from cluster_reconciler import DesiredNodeShape
from tests.kits.clouds.fake_ec2 import REGION, FakeEc2
from tests.kits.clouds.rack import Rack
from tests.kits.waiting import DEADLINE_S
from tests.proofs.real_jobs import PROGRAM, Project


@functools.cache
def _one_loader(*arguments):
    """Each session would spend half a second on reading the description of EC2."""
    from botocore.loaders import create_loader

    return create_loader(*arguments)


@contextmanager
def cloud_in(folder, rack=None):
    """A fake, which is all that this process and its children know of AWS, and a new user."""
    with FakeEc2(rack) as cloud, mock.patch("botocore.session.create_loader", _one_loader):
        kept = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
        user = {"XDG_STATE_HOME": str(folder / "state"), "HOME": str(folder)}
        with mock.patch.dict(os.environ, kept | cloud.variables | user, clear=True):
            yield cloud


def shape_of(instance_type="m5.large", *, image="", disk=0, **options):
    options = {"instance_type": instance_type, **options}
    return DesiredNodeShape(image, disk, options={k: str(v).lower() for k, v in options.items()})


class Ec2Project(Project):
    """A folder with a shape file, whose provider `ec2` is the fake `cloud`."""

    def __init__(self, folder, cloud):
        super().__init__(folder, None)
        self.cloud = cloud

    def write(self, text):
        """The text ends in its group, which gets the provider and a mark for its processes."""
        super().write(f"{text}\nprovider = 'ec2'")
        with (self.folder / "cluster.toml").open("a") as file:
            file.write(f"[providers.ec2]\nregion = '{REGION}'\n{self.settings}\n")

    settings = "instance_type = 'm5.large'"

    def run(self, *words):
        """The exit code, and all that the command has printed."""
        done = subprocess.run(
            [*PROGRAM, *words], cwd=self.folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True, timeout=DEADLINE_S, check=False,
        )  # fmt: skip
        return done.returncode, done.stdout

    def said(self):
        return self.log.read_text()


@contextmanager
def project_at_ec2(folder):
    """At the end it prints the log and the ledger, which pytest shows after a failure."""
    (folder / "project").mkdir(parents=True)
    with Rack(folder / "rack") as rack, cloud_in(folder, rack) as cloud:
        project = Ec2Project(folder / "project", cloud)
        project.log.touch()
        try:
            yield project
        finally:
            print(*project.said().splitlines()[-40:], cloud.obey("ledger"), sep="\n")
            if project.process is not None:
                project.process.kill()
                project.process.wait()
