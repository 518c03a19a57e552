"""A broken update of a service under load, on a real SSH host and in a real Docker engine.

Run with `-rP` to see how many requests each version answered, and how many failed.
"""

import os
import threading
from collections import Counter
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException

import pytest

from cluster_reconciler.actors.runs.control.run_dir.folder import runs_dir
from cluster_reconciler.executors.sources.snapshot_store import is_intact
from tests.kits.docker.engines import need
from tests.kits.docker.fixtures import engine
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until
from tests.kits.wheels import UV, write_requirements

__all__ = ["engine"]

pytestmark = pytest.mark.server

# The test's image has only BusyBox, whose server does not print the port that the kernel chose.
# A broken version passes its health check, and then crashes.
SERVER = r"""
version="model=$(cat model) code=CODE env=$WORD setup=$(cat prepared) ${LIBRARY:-$(tiny)}"
published=$BOARD/$CLUSTER_RECONCILER_NODE
echo "$version" >> $published.starts
mkdir -p www; echo "$version" > www/index.html; rm -f checked
trap 'rm -f $published.port' EXIT
trap exit TERM
busybox httpd -f -p 127.0.0.1:0 -h www &
echo $! > pid
until [ "$hex" ]; do
  sleep 0.05
  inode=$(ls -l /proc/$!/fd | sed -n 's/.*socket:.\([0-9]*\).$/\1/p' | tail -1)
  hex=$(busybox awk -v inode="$inode" '$4 == "0A" && $10 == inode { print $2 }' /proc/net/tcp)
done
echo $((0x${hex#*:})) > $published.port
case $version in *broken* | *2.0)
  until [ -e checked ]; do sleep 0.05; done
  sleep 0.5
  while [ -e $BOARD/hold ]; do touch $BOARD/held; sleep 0.05; done
  echo "cannot serve $version"; exit 1
esac
wait $!
"""
SHAPE = """
name = "serve"
retry = {{ initial_delay = "200ms", max_delay = "2s" }}

[groups.api]
provider = "far"
count = 2
max_unavailable = 1
restart_on = "same-machine"
copy = "code"
inputs = {{ model = "model" }}
setup = "echo {word} > prepared"
command = "sh serve.sh"
ready.command = "p=$(cat $BOARD/$CLUSTER_RECONCILER_NODE.port) && busybox wget -O checked 127.0.0.1:$p"
env.WORD = "{word}"
env.BOARD = "{board}"
"""
GOOD = "model=good code=good env=good setup=good tiny 1.0"


class Project:
    """The user's files.  Replicas publish their ports, and each of their starts, in `board`."""

    def __init__(self, folder, site_keys, set_library):
        self.folder, self._site_keys, self._set_library = folder, site_keys, set_library
        self.board = folder / "board"
        self.board.mkdir()
        (folder / "code").mkdir()
        self.write()

    def write(self, broken=""):
        """Write a version with the named parts broken.  The "keys" are `env` and `setup`."""
        model, code, word, library = (
            "broken" if part in broken else "good" for part in ("model", "code", "keys", "library")
        )
        for name, text in {
            "model": model,
            "code/serve.sh": SERVER.replace("CODE", code),
            "cluster.toml": SHAPE.format(word=word, board=self.board) + self._site_keys,
        }.items():
            # After a takeover, an input that was only touched would count as changed.
            if not (file := self.folder / name).exists() or file.read_text() != text:
                file.write_text(text)
        self._set_library("2.0" if library == "broken" else "1.0")

    def starts(self, node):
        return (self.board / f"{node}.starts").read_text().splitlines()

    def ask(self, node):
        """Return the version with which the replica answers, or None."""
        with suppress(OSError, ValueError, HTTPException):
            port = int((self.board / f"{node}.port").read_text())
            with closing(HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as connection:
                connection.request("GET", "/")
                with connection.getresponse() as response:
                    return response.read().decode().strip() if response.status == 200 else None
        return None


@pytest.fixture
def ssh(user, monkeypatch):
    """The library comes from `requirements`."""
    need("busybox")
    assert UV, "install the extra `test`, which has uv"
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    keys = (
        f'env.PATH = "{os.path.dirname(UV)}:/usr/bin:/bin"\n'
        'requirements = "requirements.txt"\n'
        '[providers.far]\nkind = "ssh"\nhosts = ["h0"]\nslots = 2\nssh_config = "lab/config"\n'
    )
    with Lab(user.folder / "lab", QUICK) as lab:
        lab.host()
        yield Project(user.folder, keys, lambda version: write_requirements(user.folder, version))


@pytest.fixture
def docker(user, engine):
    """The library comes from the image behind a tag."""
    for version in ("1.0", "2.0"):
        engine.derive_image(f"localhost/app:{version}", Env=[f"LIBRARY=tiny {version}"])
    keys = (
        f'mounts = ["./board:{user.folder}/board"]\n'
        '[providers.far]\nkind = "docker"\nimage = "localhost/app:latest"\nnetwork = "host"\n'
    )

    def move_tag(version):
        engine.api.tag(f"localhost/app:{version}", "localhost/app", "latest", force=True)

    return Project(user.folder, keys, move_tag)


class Load:
    """A client that tries both replicas.  A request fails unless the good version answers it."""

    def __init__(self, project):
        self._project, self.phase = project, "start"
        self.requests, self.failed, self.answers = Counter(), Counter(), Counter()

    def enter(self, phase):
        """Count later requests under `phase`, and wait for the first of them."""
        self.phase = phase
        until(lambda: self.requests[phase], f"a request during {phase}")

    @contextmanager
    def running(self):
        def send_requests():
            while not stop.wait(0.02):
                began = self.phase
                answers = {node: self._project.ask(node) for node in ("api-0", "api-1")}
                self.answers.update(pair for pair in answers.items() if pair[1])
                self.failed[began] += GOOD not in answers.values()
                self.requests[began] += 1

        stop, thread = threading.Event(), threading.Thread(target=send_requests)
        thread.start()
        try:
            yield self
        finally:
            stop.set()
            thread.join()
            for phase, count in self.requests.items():
                print(f"{phase}: {self.failed[phase]} of {count} requests failed")
            for (node, version), count in sorted(self.answers.items()):
                print(f"{node} answered {count} times with {version}")


def crash_good_replica(user, project, load, phase):
    """Kill the server of api-1, and check that the good version comes back in the same place."""
    before = len(project.starts("api-1"))
    load.enter(phase)
    user("exec api-1 -- sh -c 'kill -9 $(cat pid)'")
    until(lambda: len(project.starts("api-1")) > before, lambda: user("status"))
    assert project.starts("api-1")[before:] == [GOOD]
    until(lambda: project.ask("api-1") and good_replica(user)["state"] == "running")
    load.enter(f"after {phase}")


def good_replica(user):
    return next(node for node in user.json("status")["nodes"] if node["node"] == "api-1")


def wait_for_stall(user):
    def warns():
        return any("stalled by api-0" in text for text in user.json("status")["warnings"])

    until(warns, lambda: user("status"))


def is_settled(user):
    status = user.json("status")
    states = [(node["state"], node["has_old_code"]) for node in status["nodes"]]
    complaints = status["warnings"] or status["stalled"] or status["outdated_inputs"]
    return status["converged"] and states == [("running", False)] * 2 and not complaints


@pytest.mark.parametrize(
    ("site", "broken"),
    [
        ("ssh", "model"),
        ("docker", "model"),
        ("ssh", "code+keys+library"),
        ("docker", "code"),
        ("docker", "library"),
        *proofs(("ssh", "code"), ("docker", "code+keys")),
    ],
)
def test_a_broken_update_never_reaches_the_good_replica_despite_crashes_and_a_takeover(
    request, user, site, broken
):
    project = request.getfixturevalue(site)
    user("up -d")
    first = good_replica(user)

    with Load(project).running() as load:
        load.enter("update")
        project.write(broken)
        user("restart --new-machine api" if broken == "model" else "apply --yes", code=4)
        wait_for_stall(user)
        assert project.starts("api-0")[-1] != GOOD

        crash_good_replica(user, project, load, "crash 1")

        load.enter("takeover")
        user.kill()
        user("up -d", code=4)
        wait_for_stall(user)
        crash_good_replica(user, project, load, "crash 2")

        wait_for_stall(user)
        last = good_replica(user)
        assert (last["attempt"], last["code"]) == (first["attempt"], first["code"])
        (snapshots,) = runs_dir().glob("*/*.code")
        assert is_intact(f"{snapshots}/{first['code']}.tar.gz")

        # Go back while the broken replica is between two crashes, so that it needs a turn.
        (project.board / "hold").touch()
        until((project.board / "held").exists)
        load.enter("way back")
        project.write()
        user("restart --new-machine api-0" if broken == "model" else "apply --yes")
        until(lambda: is_settled(user), lambda: user("status"))
        assert [project.ask("api-0"), project.ask("api-1")] == [GOOD, GOOD]
        load.enter("end")

    assert set(project.starts("api-1")) == {GOOD}
    assert set(+load.failed) <= {"crash 1", "crash 2"}
