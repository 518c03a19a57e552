"""The kit keeps what the releases have recorded, and leaves out no release."""

import ast
import re
from hashlib import sha256

from tests.compat.record import HERE, additions
from tests.compat.runs import APIS, COMMITS
from tests.kits.documents import read
from tests.kits.releases import released_commits


def differences(kit):
    """Return what has happened to each recorded file that does not match `SHA256SUMS`."""
    listed = [line.split("  ") for line in (kit / "SHA256SUMS").read_text().splitlines()]
    present = {
        str(file.relative_to(kit)): sha256(file.read_bytes()).hexdigest()
        for file in (*kit.glob("api*.json"), *kit.glob("data/**/*"))
        if file.is_file() and file.parent.name != "__pycache__"
    }
    found = dict.fromkeys(present.keys() - {name for _, name in listed}, "added")
    for checksum, name in listed:
        if name not in present:
            found[name] = "removed"
        elif present[name] != checksum:
            found[name] = "edited"
    return found


def test_the_recorded_files_are_as_the_releases_left_them():
    assert differences(HERE) == {}, "users have such files; restore them, and fix the product"


def test_an_edit_an_addition_and_a_removal_are_each_noticed(tmp_path):
    checksum = sha256(b"old\n").hexdigest()
    names = "api.json", "data/kept", "data/lost"
    (tmp_path / "SHA256SUMS").write_text("".join(f"{checksum}  {name}\n" for name in names))
    (tmp_path / "data/deep").mkdir(parents=True)
    (tmp_path / "data/kept").write_bytes(b"old\n")
    (tmp_path / "api.json").write_bytes(b"old\r\n")
    (tmp_path / "data/deep/.new").touch()

    found = differences(tmp_path)

    assert found == {"api.json": "edited", "data/deep/.new": "added", "data/lost": "removed"}


def test_the_preview_of_a_release_names_only_what_a_class_has_gained():
    lines = list(additions(APIS["d88da291"], earlier=[APIS["70417f11"]]))

    assert "names: cluster_reconciler.messages.ListedProvider gains failover stay" in lines
    assert "options: gc --disk (new)" in lines


def test_the_kit_has_each_release_of_the_changelog():
    released = released_commits()
    del released["0.1.0"]  # It has `api.json`, and no nodes that outlive their reconciler.

    assert {commit[:10] for commit in COMMITS.values()} == set(released.values())
    assert APIS.keys() == COMMITS.keys()


def test_each_release_has_an_upgrade_test_that_no_marker_takes_out_of_ci():
    tested = set()
    for node in ast.parse(read("tests/compat/test_programs.py")).body:
        named = re.match(r"test_an_upgrade_from_([0-9a-f]+)_", getattr(node, "name", ""))
        if named and not node.decorator_list:
            assert "build_of(" in ast.unparse(node), f"{node.name} starts no old build"
            tested.add(named[1])

    assert tested == set(COMMITS)
