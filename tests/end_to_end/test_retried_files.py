"""Each try finds its files as they were sent, and none that an image has from the past."""

import gzip
import io
import os
import tarfile
from contextlib import ExitStack

import pytest

from tests.kits.docker.engines import IMAGE, root_files
from tests.kits.docker.fixtures import engine
from tests.kits.schedulers.alice import alice_on
from tests.kits.schedulers.box import UID
from tests.kits.schedulers.fixtures import no_settings_of_the_user
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.variants import proofs

__all__ = ["engine", "no_settings_of_the_user"]

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]

TEXTS = {"a n": b"3\n", "b.gz": gzip.compress(b"b\n"), "once": b"once\n", "set": b"set\n"}
JOB = """
retry = {{ initial_delay = "10ms" }}
[groups.w]
provider = "cluster"
matrix.t = {{ files = "texts/*", shards = 1 }}
restart = "on-failure"
outputs = ["out"]
command = '''set -e
n=$(cat "texts/a n"); echo $((2 * n)) >"texts/a n"
gunzip texts/b.gz
echo $(cat texts/*) >>out
test -e texts/.saved || rm texts/once
echo >>texts/.saved
test $(wc -l <texts/.saved) = 3'''
{more}
"""
SETUP = "setup = 'echo up >>texts/set; test -e tried || ! touch tried'"
REUSE = "reuse = true\nparallel = 1\nsetup = 'true'"


def write_texts(folder):
    (folder / "texts").mkdir()
    for name, data in TEXTS.items():
        (folder / "texts" / name).write_bytes(data)


def assert_three_equal_tries(folder, more):
    line = "6 b once set up" if more == SETUP else "6 b once set"
    assert (folder / "outputs/w-0/out").read_text().splitlines() == [line] * 3
    assert {file.name: file.read_bytes() for file in (folder / "texts").iterdir()} == TEXTS


@pytest.mark.parametrize(
    "case",
    ["process-setup", "ssh-reuse", "docker-setup", *proofs("process-", "ssh-setup", "docker-")],
)
def test_a_retry_gets_its_spoiled_files_again_and_keeps_its_other_work(user, request, case):
    kind, variant = case.split("-")
    more = {"setup": SETUP, "reuse": REUSE, "": ""}[variant]
    write_texts(user.folder)
    with ExitStack() as stack:
        table = f"[providers.cluster]\nkind = '{kind}'\n"
        if kind == "ssh":
            lab = stack.enter_context(Lab(user.folder / "lab", QUICK))
            table += f"hosts = ['{lab.host().name}']\nssh_config = '{lab.config}'"
        elif kind == "docker":
            request.getfixturevalue("engine")
            table += f"image = '{IMAGE}'\nnetwork = 'host'\nuser = '1234'"
        (user.folder / "cluster.toml").write_text(JOB.format(more=more) + table)

        said = " ".join(user("up").split())

    assert_three_equal_tries(user.folder, more)
    assert 'w-0: restoring the original of "texts/a n"' in said


def test_a_retry_gets_the_spoiled_files_in_the_folder_of_its_row_again(user):
    write_texts(user.folder)
    text = JOB.format(more="row_files = ['t']\n[providers.cluster]\nkind = 'process'")
    text = text.replace('{ files = "texts/*", shards = 1 }', '["texts"]')
    (user.folder / "cluster.toml").write_text(text)

    user("up")

    assert_three_equal_tries(user.folder, "")


def test_a_checkpoint_in_the_folder_of_a_row_moves_to_the_next_machine(user):
    write_texts(user.folder)
    (user.folder / "cluster.toml").write_text("""
        retry.initial_delay = "10ms"
        [groups.w]
        matrix.t = ["texts"]
        row_files = ["t"]
        restart = "on-failure"
        restart_on = "new-machine"
        checkpoints = ["$t/run/*.log"]
        command = "mkdir -p $t/run && cat $t/once >>$t/run/a.log && test $(wc -l <$t/run/a.log) = 2"
    """)

    user("up")

    assert (user.folder / "outputs/w-0/texts/run/a.log").read_text() == "once\n" * 2
    assert not (user.folder / "texts/run").exists()


@pytest.mark.proof
@pytest.mark.parametrize("kind", ["kubernetes", "slurm"])
def test_a_retry_at_a_scheduler_gets_its_spoiled_files_again(tmp_path, kind):
    more = "setup = 'true'"
    with alice_on(kind, tmp_path) as alice:
        write_texts(alice.folder)
        for path in alice.folder.rglob("*"):
            os.lchown(path, UID, UID)
        # Without a time, Slurm would run each short try by itself, in a job of its own.
        alice.write('unattended = "1h"' + JOB.format(more=more))

        alice("up")

        assert_three_equal_tries(alice.folder, more)


def image_with(paths):
    data = io.BytesIO(root_files())
    with tarfile.open(fileobj=data, mode="a") as tar:
        for path in paths:
            member = tarfile.TarInfo(f"app/{path}")
            if path.endswith("/"):
                member.type = tarfile.DIRTYPE
                member.mode = 0o755
            tar.addfile(member)
    return data.getvalue()


@pytest.mark.parametrize("shards", [", shards = 1", *proofs("")], ids=["shard", "file"])
def test_a_container_finds_no_old_data_of_its_image_and_its_old_output_gets_a_warning(
    user, engine, shards
):
    # given an image that was built from an earlier state of the project, and a mount in its data
    old = "./ texts/ texts/gone.txt texts/a.md outputs/ outputs/w-7/ outputs/w-7/seen model.pt"
    image = engine.add_image("localhost/app:1", image_with(old.split()), "WORKDIR /app")
    for path in "texts/a.txt", "host/mine.txt":
        (user.folder / path).parent.mkdir()
        (user.folder / path).write_text("text")
    (user.folder / "cluster.toml").write_text(f"""
        [providers.docker]
        image = "{image}"
        network = "host"
        user = "1234"
        [groups.w]
        provider = "docker"
        matrix.t = {{ files = "texts/**/*.txt"{shards} }}
        mounts = ["./host:/app/texts/host"]
        command = "echo texts/* >seen; touch -t 200001010000 seen"
        outputs = ["seen", "*.pt"]
        [groups.merge]
        provider = "docker"
        after = ["w"]
        command = "echo outputs/* $(cat outputs/*/seen) >all"
        outputs = ["all"]
        restart = "never"
    """)

    # when both steps run in it
    said = " ".join(user("up").split())

    # then they see only present data
    seen = (user.folder / "outputs/merge-0/all").read_text().split()
    assert seen == ["outputs/w-0", "texts/a.md", "texts/a.txt", "texts/host"]
    assert (user.folder / "host/mine.txt").exists()
    assert (user.folder / "outputs/w-0/model.pt").exists()
    assert 'came with the image, and were not written by the job: "model.pt";' in said


@pytest.mark.parametrize("mount", ["./host/texts:/alias/texts", *proofs("./host:/alias")])
def test_nothing_is_removed_from_a_mount_that_a_link_of_the_image_leads_to(user, engine, mount):
    data = io.BytesIO(image_with(["./"]))
    with tarfile.open(fileobj=data, mode="a") as tar:
        link = tarfile.TarInfo("alias")
        link.type = tarfile.SYMTYPE
        link.linkname = "app"
        tar.addfile(link)
    image = engine.add_image("localhost/app:1", data.getvalue(), "WORKDIR /app")
    for path in "texts/a.txt", "host/texts/mine.txt":
        (user.folder / path).parent.mkdir(parents=True)
        (user.folder / path).write_text("text")
    (user.folder / "cluster.toml").write_text(f"""
        providers.docker = {{ image = "{image}", network = "host" }}
        [groups.w]
        provider = "docker"
        matrix.t = {{ files = "texts/*.txt" }}
        mounts = ["{mount}"]
        command = "true"
    """)

    user("up")

    assert (user.folder / "host/texts/mine.txt").exists()
