"""A node of each kind, reached through its provider alone."""

import os
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from functools import partial

import pytest

from cluster_reconciler import DesiredNodeShape, DockerProvider, ProcessProvider, SshProvider
from cluster_reconciler.actors.runs.control.client.exec import ClientSessions
from cluster_reconciler.actors.runs.control.errors import ControlError, NodeError, RequestRefused
from cluster_reconciler.executors.conformance import Subject, clean_up
from cluster_reconciler.executors.conformance.trial import SLEEP_COMMAND, Trial
from cluster_reconciler.executors.inside import Run, Sync, Visit, VisitFailed
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import Lifecycle, LifeSpec
from tests.kits.docker.engines import IMAGE, own_engine, root_files
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.variants import proofs

SECRET = "a secret, 'quoted'\nin two lines"
KINDS = ["process", "ssh", "docker", *proofs("subreaper", "docker-without-tar")]


class Node:
    takes_only_tar = False

    def __init__(self, trial, command=SLEEP_COMMAND, **boot):
        """It has an hour to stop, so a stop that waits for a visit fails the test."""
        boot = trial.boot_spec_or_skip(
            f"echo started; {command}", lifecycle=Lifecycle(), stop_time=timedelta(hours=1), **boot
        )
        self.trial, self.lease = trial, trial.create_and_find(boot=boot)
        self.session = trial.start(self.lease, {"TOKEN": SECRET}, life=LifeSpec(1))
        trial.wait_for_line(self.session, "started")

    def take_over(self):
        self.trial.take_over(self.lease)
        self.trial.listed_leases(self.lease.identity)
        self.trial.wait_until_joined(
            self.trial.start(self.lease, {"TOKEN": SECRET}, life=LifeSpec(1))
        )

    def open(self, request):
        return Visit(self.trial.provider.open_node(self.lease.identity, request))

    def start(self, script, terminal=None):
        return self.open(Run((b"/bin/sh", b"-c", os.fsencode(script)), terminal))

    def run(self, *words):
        with self.open(Run(tuple(map(os.fsencode, words)))) as visit:
            visit.end_input()
            return b"".join(data for _, data in visit.output()), visit.code

    def sh(self, script):
        printed, code = self.run("/bin/sh", "-c", script)
        assert code == 0, printed
        return os.fsdecode(printed)

    def ask(self, message, _kind):
        """As the run of a client."""
        provider, request = self.trial.provider, message.request
        if not isinstance(request, Sync):
            return provider.open_node(self.lease.identity, request)
        if self.takes_only_tar or not hasattr(provider, "sync_node"):
            raise RequestRefused("not understood")
        try:
            return provider.sync_node(self.lease.identity, request)
        except ProviderError as error:
            raise ControlError(str(error)) from error

    def put(self, local, path, progress=int):
        return self._copy(ClientSessions(self).upload, local, path, progress)

    def get(self, path, local, progress=int):
        return self._copy(ClientSessions(self).download, path, local, progress)

    def _copy(self, copy, source, target, progress):
        try:
            self.copied = copy("node", os.fspath(source), os.fspath(target), progress)
        except NodeError as error:
            raise VisitFailed(str(error)) from error
        return self.copied.files, self.copied.size


@contextmanager
def trial_of(make):
    trial = Trial(Subject(make, DesiredNodeShape(options={"join_after": "0.02"})))
    try:
        yield trial
    finally:
        assert not clean_up(trial, has_passed=True)


@pytest.fixture(scope="module")
def engine():
    with own_engine(os.environ.get("TEST_ENGINE", "dockerd")) as running:
        yield running


@pytest.fixture(scope="module", params=KINDS)
def kind(request):
    return request.param


@pytest.fixture(scope="module")
def make(kind, request, tmp_path_factory):
    """Makes providers of the kind."""
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch, ExitStack() as held:
        for name in ("HOME", "XDG_STATE_HOME", "DOCKER_CONFIG"):
            patch.setenv(name, str(home))
        if kind == "ssh":
            lab = held.enter_context(Lab(home / "lab", QUICK))
            yield partial(SshProvider, [lab.host().name], slots=3, ssh_config=lab.config)
        elif kind.startswith("docker"):
            running, image = request.getfixturevalue("engine"), IMAGE
            if kind == "docker-without-tar":  # Busybox's shell has tar built in.
                image = running.add_image("localhost/dash:test", root_files("dash"))
            yield partial(DockerProvider, host=running.host, image=image, network="host")
        else:
            yield partial(ProcessProvider, containment=kind if kind == "subreaper" else None)


@pytest.fixture(scope="module")
def start(kind, make):
    """Starts a node, for a `with`."""

    @contextmanager
    def started(settings=None, **boot):
        with trial_of(partial(make, **settings or {})) as trial:
            node = Node(trial, **boot)
            node.is_container = kind.startswith("docker")
            node.has_tar = kind != "docker-without-tar"
            if not node.has_tar:
                node.sh("rm /bin/tar")
            yield node

    return started


@pytest.fixture(scope="module")
def shared(start):
    with start() as node:
        yield node


@pytest.fixture
def node(shared):
    """One that other tests use too.  Its folder is empty, and no visit may end it."""
    yield shared
    shared.sh("rm -rf ./* ./.[!.]*")
    assert not shared.session.end_reports()
