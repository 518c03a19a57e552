"""Which files are foreign, with real owners and a simulated table of mounts."""

import os
import pickle
from pathlib import Path

import pytest

from cluster_reconciler import RequestRefused, UntrustedValue, connect
from cluster_reconciler.actors.functions.outcomes import read_outcome
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.control.run_dir.found import trusted_opener
from cluster_reconciler.actors.runs.shape_files.syntax.reading import read_document
from cluster_reconciler.executors.node import trust
from cluster_reconciler.executors.node.call import OUTCOME
from cluster_reconciler.executors.node.directories import NodeDirectories
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE
from cluster_reconciler.executors.node.shared_directories import SharedDirectories
from cluster_reconciler.executors.providers.state_dir import (
    default_state_dir,
    foreign_state_refusal,
    replaceable_state_dir_warning,
    user_random_id,
)

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")

OTHER, THIRD = 54321, 54322
THEIRS = f"it belongs to user {OTHER}"


@pytest.fixture(autouse=True)
def _own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("SUDO_UID", raising=False)


def made(path, owner=0, mode=0o644):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("name = 'a'")
    os.chown(path, owner, owner)
    path.chmod(mode)
    return str(path)


@pytest.mark.parametrize(
    ("owner", "mode", "why"),
    [(0, 0o644, ""), (0, 0o664, ""), (0, 0o646, "anybody may write it"), (OTHER, 0o600, THEIRS)],
)
def test_a_file_and_a_link_to_it_are_foreign_by_its_owner_and_mode(tmp_path, owner, mode, why):
    file = made(tmp_path / "file", owner, mode)
    (tmp_path / "link").symlink_to(file)

    assert trust.why_file_untrusted(file) == trust.why_file_untrusted(str(tmp_path / "link")) == why


def test_another_users_link_is_foreign_even_if_it_leads_to_a_listed_file(tmp_path, monkeypatch):
    monkeypatch.setenv(trust.VARIABLE, str(tmp_path / "own"))
    (link := tmp_path / "link").symlink_to(made(tmp_path / "own" / "file"))
    os.lchown(link, OTHER, OTHER)

    assert trust.why_file_untrusted(str(link)) == THEIRS


def test_a_file_that_is_swapped_after_it_was_admitted_is_not_read(tmp_path):
    file = made(tmp_path / "cluster.toml")
    opener = trusted_opener(file)
    os.replace(made(tmp_path / "new", OTHER), file)

    document = read_document(file, opener)

    assert document.tree is None
    assert THEIRS in str(document.faults[0])


def test_the_variable_covers_what_is_below_its_absolute_paths(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(trust.VARIABLE, f":.:{tmp_path}/lab/")

    assert trust.why_file_untrusted(made(tmp_path / "lab" / "a" / "file", OTHER, 0o666)) == ""
    assert trust.why_file_untrusted(made(tmp_path / "lab2" / "file", OTHER)) == THEIRS


@pytest.mark.parametrize(("mode", "why"), [(0o755, ""), (0o1777, THEIRS)])
def test_a_home_that_shows_another_owner_is_trusted_unless_anybody_may_write_it(
    tmp_path, monkeypatch, mode, why
):
    home = tmp_path / "home"
    monkeypatch.setenv("HOME", str(home))
    file = made(home / "state" / "file", OTHER)
    for folder in home, home / "state":
        os.chown(folder, OTHER, OTHER)
    home.chmod(mode)
    (home / "link").symlink_to(made(tmp_path / "outside", OTHER))

    assert trust.why_file_untrusted(file) == why
    assert bool(trust.secure_state_folder(str(home / "state"))[0]) == bool(why)
    assert trust.why_file_untrusted(str(home / "link")) == THEIRS
    assert trust.why_file_untrusted(made(home / "of a third", THIRD))


def test_an_own_state_directory_is_used_in_a_groups_folder_and_with_a_file_of_root(
    tmp_path, monkeypatch
):
    state = tmp_path / "lab" / "cluster-reconciler"
    made(state / "left by sudo")
    os.chown(state.parent, OTHER, OTHER)
    os.chown(state, THIRD, THIRD)
    state.chmod(0o775)
    monkeypatch.setattr(os, "geteuid", lambda: THIRD)

    assert trust.secure_state_folder(str(state)) == ("", "")
    assert state.stat().st_mode & 0o777 == 0o700


def test_root_trusts_the_user_who_ran_sudo(tmp_path, monkeypatch):
    monkeypatch.setenv("SUDO_UID", str(THIRD))

    assert trust.why_file_untrusted(made(tmp_path / "a", THIRD)) == ""
    assert trust.why_file_untrusted(made(tmp_path / "b", OTHER)) == THEIRS


@pytest.mark.parametrize(
    ("kind", "is_container", "mode", "why"),
    [
        ("9p", False, 0o777, ""),
        ("cifs", False, 0o755, ""),
        ("vboxsf", False, 0o777, ""),
        ("nfs4", False, 0o644, THEIRS),
        ("ext4", True, 0o644, ""),
        ("ext4", True, 0o666, "anybody may write it"),
    ],
)
def test_the_owner_of_a_mount_is_trusted_in_a_container_or_if_owners_are_not_real(
    tmp_path, monkeypatch, kind, is_container, mode, why
):
    point = tmp_path / "my disk"
    file = made(point / "project" / "file", OTHER, mode)
    os.chown(point, OTHER, OTHER)
    escaped = str(point).replace(" ", r"\040")
    (tmp_path / "mounts").write_text(f"a {escaped} {kind} rw 0 0\nb / ext4 rw 0 0\n")
    monkeypatch.setattr(trust, "MOUNTS", str(tmp_path / "mounts"))
    monkeypatch.setattr(trust, "CONTAINER_MARKS", ("/",) * is_container)

    assert trust.why_file_untrusted(file) == why
    assert trust.why_file_untrusted(made(point / "of a third", THIRD))


def test_a_file_in_a_controllers_mirror_is_admitted_with_any_mode():
    file = made(default_state_dir() / "controller" / "mirror" / "cluster.toml", mode=0o777)

    assert read_document(file, trusted_opener(file)).tree == {"name": "a"}


@pytest.mark.parametrize(
    "create",
    [
        lambda: user_random_id(create=True),
        lambda: NodeDirectories(None).root,
        lambda: SharedDirectories(None).make_root(),
    ],
)
def test_a_state_directory_is_made_with_mode_700_under_any_umask(tmp_path, create):
    umask = os.umask(0)
    try:
        create()
    finally:
        os.umask(umask)

    assert (tmp_path / "state" / "cluster-reconciler").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("theirs", ["..", ".", "runs"])
def test_a_state_directory_is_refused_here_and_on_hosts_if_another_user_has_a_part_in_it(
    tmp_path, theirs
):
    state = tmp_path / "state" / "cluster-reconciler"
    (state / "runs").mkdir(parents=True)
    state.chmod(0o777)
    tmp_path.chmod(0o1777)
    os.chown(state / theirs, OTHER, OTHER)

    with pytest.raises(RequestRefused, match="is not used"):
        connect()
    for directories in NodeDirectories(None), SharedDirectories(None):
        with pytest.raises(PermissionError, match="set the provider's `state_dir`"):
            directories.claim("node", {}, None)
    SharedDirectories(str(state)).make_root()
    assert (state / "machines").is_dir()


@pytest.fixture
def state(tmp_path):
    """The path of a missing state directory, in a folder of mode 777."""
    (above := tmp_path / "state").mkdir()
    above.chmod(0o777)
    return above / "cluster-reconciler"


@pytest.mark.parametrize("owner_above", [0, OTHER])
@pytest.mark.parametrize("mode", [None, 0o700, 0o777])
def test_an_own_state_directory_in_an_open_folder_is_used_with_advice(state, owner_above, mode):
    os.chown(state.parent, owner_above, owner_above)
    if mode:
        (state / "runs").mkdir(0o700, parents=True)
        state.chmod(mode)

    assert foreign_state_refusal() == SharedDirectories(None).ownership_error() == ""
    assert state.stat().st_mode & 0o777 == 0o700
    assert f"`chmod +t {state.parent}`" in replaceable_state_dir_warning()
    state.parent.chmod(0o1777)
    assert replaceable_state_dir_warning() == ""


@pytest.mark.parametrize("put", ["their folder", "link", "broken link", "my open folder"])
def test_what_a_stranger_can_put_in_the_place_of_the_state_directory_is_refused(state, put):
    default_state_dir().rename(state.with_name("aside"))
    if put == "my open folder":
        made(state / "file", mode=0o666)
        state.chmod(0o755)
    elif put == "their folder":
        state.mkdir(0o700)
        os.chown(state, OTHER, OTHER)
    else:
        state.symlink_to("aside" if put == "link" else "missing")
        os.lchown(state, OTHER, OTHER)

    assert "is not used" in foreign_state_refusal()
    assert "is not used" in SharedDirectories(None).ownership_error()


@pytest.fixture
def _without_modes(monkeypatch):
    mkdir = os.mkdir
    monkeypatch.setattr(os, "mkdir", lambda path, _: (mkdir(path), Path(path).chmod(0o777)))


@pytest.mark.usefixtures("_without_modes")
def test_a_state_directory_on_a_disk_without_modes_is_used_only_if_listed(state, monkeypatch):
    refusal = foreign_state_refusal()
    monkeypatch.setenv(trust.VARIABLE, str(state))

    assert trust.NO_MODES in refusal and "chmod" not in refusal
    assert foreign_state_refusal() == replaceable_state_dir_warning() == ""


@pytest.mark.usefixtures("_without_modes")
def test_an_outcome_on_a_disk_without_modes_is_unpickled_only_if_listed(tmp_path, monkeypatch):
    file = Path(made(tmp_path / "call-0" / OUTCOME, mode=0o777))
    file.write_bytes(b'{"key": "k", "kind": "returned"}\n' + pickle.dumps(range(3)))

    with pytest.raises(UntrustedValue, match=trust.NO_MODES) as refused:
        read_outcome(file.parent, "k", {}, trust=True, is_found=True)
    monkeypatch.setenv(trust.VARIABLE, str(tmp_path))

    assert f"{trust.VARIABLE}={tmp_path}," in str(refused.value)
    assert read_outcome(file.parent, "k", {}, trust=True, is_found=True) == range(3)


@pytest.mark.parametrize("kind", [NodeDirectories, SharedDirectories])
@pytest.mark.parametrize(
    ("part", "owner", "mode"), [("", OTHER, 0o755), ("", 0, 0o1777), ("node", OTHER, 0o755)]
)
def test_a_foreign_folder_below_a_named_state_dir_is_used_only_if_it_is_listed(
    tmp_path, monkeypatch, kind, part, owner, mode
):
    directories = kind(str(tmp_path / "lab"))
    os.makedirs(folder := directories.folder(part), exist_ok=True)
    os.chown(folder, owner, owner)
    os.chmod(folder, mode)

    with pytest.raises(PermissionError, match="to a folder that only you use"):
        directories.claim("node", {}, None)
    monkeypatch.setenv(trust.VARIABLE, str(tmp_path / "lab"))
    directories.claim("node", {}, None)
    directories.release("node")

    assert os.stat(folder).st_mode & 0o7777 == mode


def test_another_users_link_below_a_named_state_dir_is_refused(tmp_path):
    (link := tmp_path / "machines").symlink_to(tmp_path / "elsewhere")
    os.lchown(link, OTHER, OTHER)

    with pytest.raises(PermissionError, match=THEIRS):
        SharedDirectories(str(tmp_path)).claim("node", {}, None)


def test_a_node_that_has_started_in_a_colleagues_folder_is_taken_over(tmp_path):
    made(tmp_path / "machines" / "node" / LIFE_FILE)
    os.chown(tmp_path / "machines", OTHER, OTHER)
    directories = SharedDirectories(str(tmp_path))

    assert directories.ownership_error("node") == ""
    assert THEIRS in directories.ownership_error("new")


def test_a_named_state_dir_is_used_on_a_disk_that_shows_own_files_as_anothers(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(os, "geteuid", lambda: THIRD)
    mkdir = os.mkdir
    monkeypatch.setattr(
        os, "mkdir", lambda path, mode: (mkdir(path, mode), os.chown(path, OTHER, -1))
    )

    SharedDirectories(str(tmp_path)).make_root()

    assert os.listdir(tmp_path) == ["machines"]
    assert trust.why_file_untrusted(str(tmp_path / "machines")) == THEIRS


def test_a_pass_refuses_a_foreign_state_directory(tmp_path, monkeypatch, capsys):
    state = tmp_path / "state" / "cluster-reconciler"
    state.mkdir(parents=True)
    os.chown(state, OTHER, OTHER)
    monkeypatch.setenv(trust.VARIABLE, "")
    monkeypatch.setenv("SLURM_JOB_ID", "1")

    words = ["up", "--service", f"--pass-of={state}/runs/1"]
    code = main(words, choose=lambda _: lambda *_: 0)

    assert code == 2
    assert "is not used" in capsys.readouterr().err
