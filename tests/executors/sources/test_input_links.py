"""What a node on another machine gets for the links in an input folder."""

import io
import os
import tarfile
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.trees.delivery import INPUTS, deliver
from cluster_reconciler.executors.node.trees.listing import Changed, pack_entries, unpack_entries
from cluster_reconciler.executors.providers.common.restoring import list_files_to_restore
from cluster_reconciler.executors.providers.remote.agent.withheld_keys import ApiKeyMasker
from cluster_reconciler.executors.sources import code
from cluster_reconciler.executors.sources.input_links import InputLinks, KeptLink
from cluster_reconciler.messages import LifeSpec


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    (home := tmp_path / "home").mkdir()
    monkeypatch.chdir(home)
    monkeypatch.setenv("HOME", str(home))
    return home


def make(*lines):
    """Make a link for each line `path -> target`, and else a file that contains its own path."""
    for line in lines:
        path, _, target = line.partition(" -> ")
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        if target:
            Path(path).symlink_to(os.path.expanduser(target))
        else:
            Path(path).write_text(path)


def life_of(inputs=None, **fields):
    named = {name: os.path.abspath(path) for name, path in (inputs or {"d": "set"}).items()}
    return LifeSpec(1, named_inputs=named, **fields)


def send(tree):
    """Deliver the tree to a node, and return each file's content and each link's target."""
    assert unpack_entries(pack_entries(tree.entries)) == tree.entries
    node = Path.home().parent / "node"
    deliver(tree, str(node), f"{node}/work", "all", INPUTS)
    return {
        str(path.relative_to(node / "work")): (
            f"-> {os.readlink(path)}" if path.is_symlink() else path.read_text()
        )
        for path in (node / "work").rglob("*")
        if path.is_symlink() or path.is_file()
    }


def judge(link, secrets=()):
    links = InputLinks({"d": os.path.abspath(os.path.dirname(link))}, secrets)
    return links.judge(f"d/{os.path.basename(link)}", os.path.abspath(link))


def test_a_model_snapshot_arrives_whole_and_each_blob_is_sent_once():
    repo = ".cache/huggingface/hub/models--a--b"
    make(f"{repo}/blobs/1", f"{repo}/blobs/2", f"{repo}/snapshots/r/a -> ../../blobs/1")
    make(f"{repo}/snapshots/r/b -> ../../blobs/2", f"{repo}/snapshots/r/c/a -> ../../../blobs/1")
    make(f"latest -> {repo}/snapshots/r")
    one, two = f"{repo}/blobs/1", f"{repo}/blobs/2"

    tree = code.inputs_tree(life_of({"m": "latest"}))

    assert send(tree) == {"m/a": one, "m/b": two, "m/c/a": one}
    assert tree.size == len(one + two)
    with tarfile.open(fileobj=(packed := io.BytesIO()), mode="w") as tar:
        code.add_to_tar(tar, tree, {entry.path for entry in tree.entries})
    assert packed.getvalue().count(one.encode()) == 1


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (["set/a -> ../hop", "hop -> ~/out/f"], {"d/a": "out/f"}),
        (["set/a -> b", "set/b -> ../out/f"], {"d/a": "-> b", "d/b": "out/f"}),
        (["set/a -> s/f", "set/s -> ../out"], {"d/a": "out/f", "d/s": "-> ../out"}),
        (["set/a -> ../deep/../f", "deep -> out/in", "out/in/g", "f"], {"d/a": "out/f"}),
        (["set/a -> ../set/f", "set/f"], {"d/a": "set/f", "d/f": "set/f"}),
        (
            ["set/a -> s/f", "set/s -> t", "set/t/f"],
            {"d/a": "-> s/f", "d/s": "-> t", "d/t/f": "set/t/f"},
        ),
        (["set/a -> ../gone", "set/b -> b"], {"d/a": "-> ../gone", "d/b": "-> b"}),
        (["set/a -> b/f", "set/b -> b"], {"d/a": "-> b/f", "d/b": "-> b"}),
    ],
)
def test_a_link_stays_only_if_it_works_on_the_node_or_leads_to_no_file(lines, expected):
    make("out/f", *lines)

    assert send(code.inputs_tree(life_of())) == expected


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        ({"out": "out"}, "-> ../out/f"),
        ({"out/f": "out/f"}, "-> ../out/f"),
        ({"elsewhere": "out"}, "out/f"),
        ({"out": "decoy"}, "out/f"),
    ],
)
def test_a_link_stays_if_another_input_has_the_same_file_at_that_path(other, expected):
    make("out/f", "decoy/f", "set/a -> ../out/f")

    assert send(code.inputs_tree(life_of({"d": "set", **other})))["d/a"] == expected


def test_a_link_stays_if_the_copy_really_has_its_target(home, tmp_path):
    make("p/sent", "p/ignored", "blob", "p/broken-there -> ../blob")
    make(*(f"p/set/{name} -> ../{name}" for name in ("sent", "ignored", "broken-there")))
    Path("p/.gitignore").write_text("ignored\nset\n")
    saved = code.snapshot(home / "p", tmp_path / "snapshots")

    tree = code.inputs_tree(life_of({"d": "p/set"}, copy=f"{home}/p", code=saved))

    assert send(tree) == {
        "d/sent": "-> ../sent",
        "d/ignored": "p/ignored",
        "d/broken-there": "blob",
    }


@pytest.mark.parametrize(
    ("lines", "why"),
    [
        (["set/a -> ../keys"], KeptLink.SECRET),
        (["set/a -> ../hop", "hop -> keys"], KeptLink.SECRET),
        (["set/a -> ../.cache/huggingface/token", ".cache/huggingface/token"], KeptLink.SECRET),
        (["set/a -> ../.ssh/id", ".ssh/id"], KeptLink.HIDDEN),
        (["set/a -> ../.cache/hop", ".cache/hop -> ../.ssh/id", ".ssh/id"], KeptLink.HIDDEN),
        (["set/a -> ../.netrc", ".netrc -> dotfiles/netrc", "dotfiles/netrc"], KeptLink.HIDDEN),
        (["set/a -> ../.aws/id", ".aws -> ../vault", "../vault/id"], KeptLink.HIDDEN),
        (["set/a -> ../project/.env", "project/.env"], KeptLink.HIDDEN),
        (["set/a -> ~/keys"], KeptLink.SECRET),
        (["set/a -> ../.ssh", ".ssh/id"], KeptLink.HIDDEN),
        (["set/a -> ~/f", "f"], KeptLink.ABSOLUTE),
        (["set/a -> ../out", "out/f"], KeptLink.FOLDER),
        (["set/a -> ../absent"], KeptLink.BROKEN),
    ],
)
def test_a_link_that_must_not_be_followed_stays_a_link(home, lines, why):
    make("keys", *lines)

    tree = code.inputs_tree(life_of(secret_files=(f"{home}/keys",)))

    assert send(tree) == {"d/a": f"-> {os.readlink('set/a')}"}
    assert judge("set/a", ["keys"]) is why


def test_an_input_below_a_hidden_folder_keeps_its_inner_links_and_follows_none_beside_it():
    make(".local/set/f", ".local/set/a -> f", ".local/blob", ".local/set/b -> ../blob")

    assert judge(".local/set/a") is KeptLink.INTACT
    assert judge(".local/set/b") is KeptLink.HIDDEN


def test_an_unreadable_target_does_not_fail_the_upload(monkeypatch):
    make("f", "set/a -> ../f")
    # Root may read every file, so permissions would not do.
    monkeypatch.setattr(os, "access", lambda *_: False)

    assert judge("set/a") is KeptLink.UNREADABLE
    assert code.inputs_tree(life_of()).size == 0


def test_a_target_that_changes_is_detected_during_the_upload_and_gets_a_new_cache_key():
    make("f", "set/a -> ../f")
    before = code.inputs_tree(life_of())

    Path("f").write_text("edited")

    with pytest.raises(Changed):
        send(before)
    assert code.inputs_tree(life_of()).sources.keys().isdisjoint(before.sources)


def test_a_cloud_key_is_masked_in_a_target():
    make("set/a -> ../f", "set/b -> ../f")
    Path("f").write_text("k" * 20)
    masker = ApiKeyMasker(lambda: ["k" * 20])

    sent = send(masker.mask_keys_in_inputs(code.inputs_tree(life_of()), ["d"]))

    masker.close()
    assert sent == {"d/a": "*" * 20, "d/b": "*" * 20}


def test_a_retry_restores_a_target_and_still_withholds_secrets(home):
    make("f", "keys", "set/a -> ../f", "set/b -> ../f", "set/c -> ../keys")

    tree = list_files_to_restore(life_of(secret_files=(f"{home}/keys",)), ["d/b", "d/c"])

    assert send(tree) == {"d/b": "f", "d/c": "-> ../keys"}
