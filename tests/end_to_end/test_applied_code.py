"""A service runs the code that was applied, whatever is in its `copy` folder when a node starts."""

import pytest

from tests.kits.docker.fixtures import engine
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until

__all__ = ["engine"]

# A replica notes each start on the board, and crashes once it finds a file there that says so.
SERVER = """
mine=$BOARD/$CLUSTER_RECONCILER_NODE
echo VERSION$LIBRARY >> $mine.starts
[ VERSION != broken ] && [ ! -e $BOARD/outage ] || exit 1
trap exit TERM
echo up
until rm $mine.crash 2>/dev/null; do sleep 0.05; done
exit 1
"""
SHAPE = """
name = "serve"
retry = {{ initial_delay = "50ms", max_delay = "200ms", stable_after = "1s" }}

[groups.api]
provider = "site"
count = 2
copy = "code"
command = "sh serve.sh"
ready.output = "up"
env.BOARD = "{board}"
"""
PLAIN, IN_PLACE = "", 'restart_on = "same-machine"\n'
both_kinds = pytest.mark.parametrize("keys", [PLAIN, IN_PLACE], ids=["plain", "same machine"])


class Project:
    def __init__(self, user, site):
        self.user, self.board, self._site = user, user.folder / "board", site
        self.board.mkdir()
        (user.folder / "code").mkdir()

    def write(self, keys="", more=""):
        shape = SHAPE.format(board=self.board) + keys + self._site + more
        (self.user.folder / "cluster.toml").write_text(shape)

    def up(self, keys=""):
        self.write(keys)
        self.edit("one")
        self.user("up -d")

    def edit(self, version):
        (self.user.folder / "code/serve.sh").write_text(SERVER.replace("VERSION", version))

    def starts(self, index):
        file = self.board / f"api-{index}.starts"
        return file.read_text().split() if file.exists() else []

    def crash(self, index):
        """Crash a replica, and return the version with which it starts again."""
        before = len(self.starts(index))
        (self.board / f"api-{index}.crash").touch()
        until(lambda: len(self.starts(index)) > before, "the replica's next start")
        return self.starts(index)[before]

    def differences(self):
        return " ".join(self.user.json("status")["differences"])


@pytest.fixture
def local(user):
    return Project(user, '[providers.site]\nkind = "process"\n')


@pytest.fixture
def ssh(user, monkeypatch):
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    site = '[providers.site]\nkind = "ssh"\nhosts = ["h0"]\nslots = 3\nssh_config = "lab/config"\n'
    with Lab(user.folder / "lab", QUICK) as lab:
        lab.host()
        yield Project(user, site)


@pytest.fixture
def docker(user, engine):
    engine.derive_image("localhost/served:latest", Env=["LIBRARY="])
    site = (
        f'mounts = ["./board:{user.folder}/board"]\n'
        '[providers.site]\nkind = "docker"\nimage = "localhost/served:latest"\nnetwork = "host"\n'
    )
    return Project(user, site)


@pytest.mark.parametrize(
    "site",
    [
        pytest.param("local", marks=pytest.mark.process),
        pytest.param("ssh", marks=pytest.mark.server),
        pytest.param("docker", marks=pytest.mark.server),
    ],
)
def test_only_apply_gives_an_edit_to_a_service_with_default_settings(user, site, request):
    # given a service, and an edit that nobody has applied
    project = request.getfixturevalue(site)
    project.up()
    assert user.json("status")["groups"][0]["restart_on"] != "same-machine"
    project.edit("two")

    # when a replica crashes, and another is added, then both get the applied code
    assert project.crash(0) == "one"
    user("scale api=3")
    assert project.starts(2) == ["one"]
    assert "the files that api copies were edited (serve.sh); `" in project.differences()
    assert "apply" in project.differences()

    # when the edit is applied, then each replica restarts once, and a crash keeps the edit
    user("apply --yes")
    assert [project.starts(0), project.starts(1)] == [["one", "one", "two"], ["one", "two"]]
    assert not project.differences()
    assert project.crash(1) == "two"
    user("down")


@pytest.mark.server
def test_only_apply_gives_a_rebuilt_image_to_a_service_with_default_settings(user, docker, engine):
    docker.up()
    engine.derive_image("localhost/served:latest", Env=["LIBRARY=+rebuilt"])

    assert docker.crash(0) == "one"
    user("wait")
    assert "the image localhost/served:latest was rebuilt; `" in docker.differences()

    user("apply --yes")
    assert [docker.starts(0)[2:], docker.starts(1)[1:]] == [["one+rebuilt"]] * 2
    user("down")


@pytest.mark.process
@both_kinds
def test_apply_without_restarts_gives_no_replica_the_edit(user, local, keys):
    local.up(keys)
    local.edit("two")

    shown = user("apply --yes --no-restart")
    user("scale api=3")

    assert "api keeps its old code; `apply` without --no-restart updates it" in shown
    assert (local.crash(0), local.starts(2)) == ("one", ["one"])
    assert "were edited" in local.differences()
    user("down")


@pytest.mark.process
@both_kinds
@pytest.mark.parametrize(
    "more", ["", '[groups.other]\ncommand = "sleep 300"\n'], ids=["unedited", "a group is added"]
)
def test_a_takeover_gives_no_replica_the_edit(user, local, keys, more):
    local.up(keys)
    user.kill()
    local.edit("two")
    local.write(keys, more)

    user("up -d")
    user("scale api=3")

    assert (local.crash(0), local.starts(1), local.starts(2)) == ("one", ["one"], ["one"])
    assert "were edited" in local.differences()
    user("down")


@pytest.mark.process
@both_kinds
def test_status_shows_an_edit_while_all_replicas_are_down_and_apply_repairs_them(user, local, keys):
    local.up(keys)
    local.edit("broken")
    (local.board / "outage").touch()
    assert [local.crash(0), local.crash(1)] == ["one", "one"]

    assert "were edited (serve.sh); `" in local.differences()

    local.edit("two")
    user("apply --yes --no-wait")
    (local.board / "outage").unlink()
    user("wait")
    assert [local.starts(0)[-1], local.starts(1)[-1]] == ["two", "two"]
    user("down")


@pytest.mark.process
@both_kinds
def test_reverting_a_stalled_update_leaves_the_replicas_with_the_old_code_alone(user, local, keys):
    # given an update that has stalled at its first replica
    local.up(keys + "max_unavailable = 1\n")
    local.edit("broken")
    user("apply --yes --no-wait")
    until(lambda: local.starts(0).count("broken") > 1)
    assert not local.differences()

    # a further edit is not taken for the update that is under way
    local.edit("two")
    assert "were edited" in local.differences()

    # when the code is reverted, then only the broken replica restarts
    local.edit("one")
    user("apply --yes")
    user("wait")
    assert (local.starts(0)[-1], local.starts(1)) == ("one", ["one"])
    user("down")


@pytest.mark.process
@both_kinds
def test_only_a_restart_of_all_replicas_takes_an_edit(user, local, keys):
    local.up(keys)
    local.edit("two")

    shown = user("restart api-1")

    assert "api keeps its applied code and image" in shown
    assert (local.starts(1), local.crash(0)) == (["one", "one"], "one")

    shown = user("restart api-0 api-1")

    assert "keeps its applied" not in shown
    assert (local.starts(0)[-1], local.starts(1)[-1]) == ("two", "two")
    user("down")


@pytest.mark.server
def test_a_restart_of_one_replica_keeps_the_applied_image(user, docker, engine):
    docker.up()
    engine.derive_image("localhost/served:latest", Env=["LIBRARY=+rebuilt"])

    assert "api keeps its applied code and image" in user("restart api-1")

    assert docker.starts(1) == ["one", "one"]
    user("down")


@pytest.mark.process
@both_kinds
def test_one_crash_does_not_fail_the_restart_of_another_replica(user, local, keys):
    local.write(keys)
    shape = user.folder / "cluster.toml"
    shape.write_text(shape.read_text().replace(', stable_after = "1s"', ""))
    local.edit("one")
    user("up -d")
    local.crash(0)

    assert "stalled" not in user("restart api-1")

    assert local.starts(1) == ["one", "one"]
    user("down")
