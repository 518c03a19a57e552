"""The kit keeps what the releases have stored, and leaves out no release and no sample."""

import ast
import re
from hashlib import sha256

from tests.compat.runs import DATA, HERE
from tests.kits.documents import read
from tests.kits.releases import released_commits


def differences(kit):
    """Return what has happened to each recorded file that does not match `SHA256SUMS`."""
    listed = [line.split("  ") for line in (kit / "SHA256SUMS").read_text().splitlines()]
    present = {
        str(file.relative_to(kit)): sha256(file.read_bytes()).hexdigest()
        for file in kit.glob("data/**/*")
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
    names = "data/edited", "data/kept", "data/lost"
    (tmp_path / "SHA256SUMS").write_text("".join(f"{checksum}  {name}\n" for name in names))
    (tmp_path / "data/deep").mkdir(parents=True)
    (tmp_path / "data/kept").write_bytes(b"old\n")
    (tmp_path / "data/edited").write_bytes(b"old\r\n")
    (tmp_path / "data/deep/.new").touch()

    found = differences(tmp_path)

    assert found == {"data/edited": "edited", "data/deep/.new": "added", "data/lost": "removed"}


def test_the_kit_has_the_data_of_each_release_of_the_changelog():
    released = released_commits()
    del released["0.1.0"]  # Its samples are directly in `data/`.

    assert {folder.name[:7] for folder in DATA.glob("*/")} == {one[:7] for one in released.values()}


def test_each_sample_is_named_by_a_test_that_gets_the_files_of_its_release():
    """One test each reads all traces, and all digests."""
    tree = ast.parse(read("tests/compat/test_stored_data.py"))
    functions = {node.name: node for node in tree.body if isinstance(node, ast.FunctionDef)}
    named = set()
    for name, test in functions.items():
        if name.startswith("test_"):
            fixtures = [functions[one.arg] for one in test.args.args if one.arg in functions]
            texts = re.findall(r"'([\w.-]+)'", "".join(map(ast.unparse, [test, *fixtures])))
            named.update(DATA / folder / file for folder in ("", *texts) for file in texts)

    samples = {*DATA.glob("*.json"), *DATA.glob("*/*.json")} - {*DATA.glob("*/digests.json")}

    assert len(samples) > 30
    assert samples - named == set()
