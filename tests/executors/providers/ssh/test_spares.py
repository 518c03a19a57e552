"""A host reuses the inputs and outputs of earlier nodes, but a task never gets other bytes."""

import os
import random
import struct
import sys
from pathlib import Path

import pytest

from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.ssh.outage_kit import write_project
from tests.kits.ssh.slow_line import SlowLine
from tests.kits.waiting import until

# ruff: noqa: F811  # `user` is a fixture

pytestmark = pytest.mark.server
MB = 10**6
JOB = {"restart": "never", "outputs": ["out"]}
OUTPUT = 8 * MB
"""The size of an output.  Each login sends the host a program of about 1 MB too."""
WRITE = f"mkdir out && head -c {OUTPUT} /dev/urandom >out/weights"
MAPPED_WRITE = (
    f"{sys.executable} -c \"import mmap; f = open('data/x', 'r+b'); m = mmap.mmap(f.fileno(), 0); "
    'm[0] ^= 1"'
)


def flip_a_byte(path):
    """Return a command that changes the file, and keeps its size and date."""
    code = (
        "import os, sys; p = sys.argv[1]; s = os.stat(p); f = open(p, 'r+b', 0); b = f.read(1); "
        "f.seek(0); f.write(bytes([b[0] ^ 1])); os.utime(p, ns=(s.st_atime_ns, s.st_mtime_ns))"
    )
    return f'{sys.executable} -c "{code}" {path}'


def wait_for(condition):
    return f"until {condition}; do sleep 0.05; done"


def reader(user, then="true", **more):
    """Return a job that fails unless it has a clean copy of `data`, and notes which file it got."""
    original = user.folder / "data/x"
    if not original.exists():
        original.parent.mkdir()
        original.write_bytes(random.Random(0).randbytes(MB))
    describe = "stat -c '%a %h %y'"
    check = f'cmp data/x {original} && [ "$({describe} data/x)" = "$({describe} {original})" ]'
    command = f"{check} && stat -c '%i %w' data/x >out && {then}"
    return JOB | {"inputs.data": "data", "command": command} | more


def copies_used(group):
    return len({out.read_text() for out in Path("outputs").glob(f"{group}-*/out")})


def scorer(user, *steps, **more):
    """Return a job that fails unless it gets the local outputs of the first of `steps`."""
    command = (
        f"for one in outputs/{steps[0]}-*; do diff -r $one/out {user.folder}/$one/out || exit 1; "
        "done; touch out"
    )
    return JOB | {"after": steps, "command": command} | more


def cache_pattern(host):
    return f"{host.home}/.local/state/*/host-*/cache/*"


def left_in_caches(host):
    until(lambda: not host.processes(), "the agent has left the host")
    return [*host.home.glob(".local/state/*/host-*/cache/*/*/*")]


@pytest.mark.parametrize("provider", ["", 'keep_cache = "7d"'])
def test_a_sweep_makes_two_copies_of_an_input_for_a_slot_and_leaves_no_spare(user, lab, provider):
    host = lab.host()
    write_project(user.folder, lab, {"job": reader(user, count=6)}, f"slots = 1\n{provider}")

    user("up")

    assert 1 <= copies_used("job") <= 2
    assert len(left_in_caches(host)) == bool(provider)


@pytest.mark.parametrize(
    "damage",
    [
        flip_a_byte("data/x"),
        MAPPED_WRITE,
        "chmod 600 data/x",
        "ln data/x ~/linked.$$",
        "mv data ~/moved.$$ && ln -s ~/moved.$$ data",
    ],
    ids=["same size and date", "memory map", "chmod", "hard link", "linked parent"],
)
def test_the_next_task_gets_a_clean_input_after_a_task_has_changed_its_own(user, lab, damage):
    host = lab.host()
    write_project(user.folder, lab, {"job": reader(user, damage, count=4)}, "slots = 1")

    user("up")

    assert copies_used("job") == 4
    assert all((moved / "x").exists() for moved in host.home.glob("moved.*"))


def test_inputs_are_passed_on_below_a_folder_with_a_default_acl(user, lab):
    # The owner, the user 1234, the group, the mask and the others, as `setfacl -d` stores them.
    rules = (1, 7, -1), (2, 5, 1234), (4, 5, -1), (16, 7, -1), (32, 0, -1)
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *rule) for rule in rules)
    os.setxattr(lab.host().home, "system.posix_acl_default", acl)
    write_project(user.folder, lab, {"job": reader(user, count=6)}, "slots = 1")

    user("up")

    assert copies_used("job") <= 2


def test_a_write_through_a_memory_map_on_a_tmpfs_does_not_reach_the_next_task(user, lab):
    lab.small_host(2000)
    write_project(user.folder, lab, {"job": reader(user, MAPPED_WRITE, count=4)}, "slots = 1")

    user("up")

    assert copies_used("job") == 4


def test_an_input_that_setup_has_edited_does_not_reach_another_group(user, lab):
    lab.host()
    first = reader(user, command="touch out", setup=flip_a_byte("data/x"), count=2)
    groups = {"first": first, "job": reader(user, after=["first"], count=2)}
    write_project(user.folder, lab, groups, "slots = 1")

    assert "job-1 succeeded" in user("up")


@pytest.mark.parametrize("change", ["bytes", "attribute", "link", "open"])
def test_a_spare_that_is_changed_or_shared_in_any_way_is_not_used(user, lab, change, request):
    # given a spare that a removed node has left
    host = lab.host()
    gate = JOB | {"command": f"{wait_for(f'[ -e {user.folder}/go ]')}; touch out"}
    groups = {"job-a": reader(user), "gate": gate, "job-b": reader(user, after=["gate"])}
    write_project(user.folder, lab, groups, "slots = 2")
    user("up -d")
    [spare] = until(lambda: [*host.home.glob(".local/state/*/host-*/cache/*/spares/*")], "a spare")

    # when it is changed in a way that its size and date do not show
    if change == "bytes":
        assert os.system(flip_a_byte(spare)) == 0
    elif change == "attribute":
        os.setxattr(spare, "user.seen", b"1")
    elif change == "link":
        os.link(spare, user.folder / "link")
    else:
        request.addfinalizer(spare.open("r+b").close)
    Path("go").touch()

    # then the next task gets a new copy
    user("wait")
    assert copies_used("job-?") == 2


def test_tasks_whose_folders_are_kept_share_their_copies_of_an_input(user, lab):
    host = lab.host()
    job = reader(user, count=4)
    del job["outputs"]
    write_project(user.folder, lab, {"job": job}, "slots = 1")

    user("up")

    kept = [*host.home.glob(".local/state/*/host-*/kept/cr-*")]
    assert [os.listdir(folder) for folder in kept] == [["out"]] * 4
    assert len({(folder / "out").read_text() for folder in kept}) <= 2


@pytest.mark.parametrize(
    ("keys", "slots"),
    [({}, 1), ({"count": 4}, 3), ({"count": 3, "reuse": True, "parallel": 1}, 1)],
    ids=["one task", "fan-in", "reuse"],
)
def test_the_next_step_on_a_host_gets_the_outputs_without_an_upload(user, lab, keys, slots):
    line = SlowLine(lab, host := lab.host())
    groups = {"train": JOB | {"command": WRITE} | keys, "score": scorer(user, "train", **keys)}
    write_project(user.folder, lab, groups, f"slots = {slots}")

    user("up")

    assert line.sent < OUTPUT
    assert not left_in_caches(host)


def test_each_host_is_sent_only_the_outputs_that_the_other_has_made(user, lab):
    lines = [SlowLine(lab, lab.host()) for _ in range(2)]
    meet = f"touch {user.folder}/met.$$; " + wait_for(f"[ $(ls {user.folder}/met.* | wc -l) = 2 ]")
    train = JOB | {"command": f"{meet}; {WRITE}", "count": 2}
    write_project(user.folder, lab, {"train": train, "score": scorer(user, "train")}, "slots = 1")

    user("up")

    assert sorted(line.sent // OUTPUT for line in lines) == [0, 1]


@pytest.mark.parametrize("side", ["host", "local"])
def test_the_next_step_gets_the_local_bytes_after_an_edit_that_keeps_size_and_date(user, lab, side):
    line = SlowLine(lab, host := lab.host())
    spare = f"{cache_pattern(host)}/spares/*.out"
    edited = spare if side == "host" else user.folder / "outputs/train-0/out/weights"
    edit = f"{wait_for(f'[ -f {spare} ] && [ ! -L {spare} ]')}; {flip_a_byte(edited)} && touch out"
    groups = {"train": JOB | {"command": WRITE}, "edit": JOB | {"command": edit}}
    write_project(user.folder, lab, groups | {"score": scorer(user, "train", "edit")}, "slots = 2")

    user("up")

    assert line.sent > OUTPUT


def test_a_rerun_that_writes_other_bytes_with_the_same_size_and_date_reaches_the_next_step(
    user, lab
):
    line = SlowLine(lab, host := lab.host())
    train = JOB | {"command": f"{WRITE} && touch -d 2020-01-01 out/weights"}
    groups = {"train": train, "score": scorer(user, "train")}
    write_project(user.folder, lab, groups, 'keep_cache = "7d"')
    user("up")
    first = Path("outputs/train-0/out/weights").read_bytes()
    left_in_caches(host)

    assert "score-0 succeeded" in user("up")

    assert Path("outputs/train-0/out/weights").read_bytes() != first
    assert line.sent < OUTPUT


def test_outputs_that_no_later_step_needs_leave_the_host_with_their_node(user, lab):
    host = lab.host()
    is_removed = (
        f"[ -d {user.folder}/outputs/train-0 ] && [ $(ls -d ../../host-*/cr-* | wc -l) = 1 ]"
    )
    watch = f"{wait_for(is_removed)}; find {host.home} -size +1M >out"
    groups = {"train": JOB | {"command": WRITE}, "watch": JOB | {"command": watch}}
    write_project(user.folder, lab, groups, "slots = 2")

    user("up")

    assert Path("outputs/watch-0/out").read_text() == ""


def test_a_fan_in_that_nearly_fills_the_disk_succeeds(user, lab):
    lab.small_host(64)
    train = JOB | {"command": WRITE, "count": 6}
    write_project(user.folder, lab, {"train": train, "score": scorer(user, "train")}, "slots = 1")

    assert "score-0 succeeded" in user("up")


def test_a_sweep_succeeds_on_a_disk_that_holds_only_one_working_folder(user, lab):
    SlowLine(lab, lab.small_host(30), rate=10 * MB)
    job = JOB | {"count": 2, "command": f"head -c {18 * MB} /dev/urandom >out"}
    write_project(user.folder, lab, {"job": job}, "slots = 1")

    assert "2 of 2 jobs succeeded" in user("up")


@pytest.mark.parametrize("retries", [0, 1], ids=["as it grows", "after its failure"])
def test_spares_make_way_for_a_job_that_needs_nearly_the_whole_disk(user, lab, retries):
    has_spare = f"find {cache_pattern(lab.small_host(1050))}/spares -type f | grep -q ."
    pause = "true" if retries else wait_for(f"! {has_spare}")
    fill = f"fallocate -l {548 * MB}"
    command = (
        f"trap 'rm a b' EXIT; [ -e ~/tried ] || {wait_for(has_spare)}; touch ~/tried; "
        f"{fill} a && {pause} && {fill} b && touch out"
    )
    groups = {
        "train": JOB | {"command": WRITE},
        "large": JOB | {"command": command, "restart": "on-failure", "retries": retries},
        "score": scorer(user, "train", "large"),
    }
    write_project(user.folder, lab, groups, "slots = 2")

    assert "3 of 3 jobs succeeded" in user("up")


def test_nodes_are_removed_and_steps_succeed_if_no_spare_can_be_left(user, lab):
    host = lab.host()
    block = f"cd {cache_pattern(host)} && {{ [ -e spares ] || touch spares; }}"
    train = reader(user, f"cp data/x out && {block}", count=3)
    write_project(user.folder, lab, {"train": train, "score": scorer(user, "train")}, "slots = 1")

    assert "cleanup" not in user("up")

    assert not host.places()


def test_a_service_s_edit_of_an_input_does_not_reach_a_job_after_another_input_was_renewed(
    user, lab
):
    # given a service that has edited one input, and then has got a new version of the other
    host, job = lab.host(), reader(user)
    Path("other").write_text("first")
    edit = f"[ -e edited ] || {flip_a_byte('data/x')}; touch edited; cp other ~/seen"
    service = {"inputs.data": "data", "inputs.other": "other", "ready.output": "up"}
    service["command"] = f"{edit}; echo up; exec sleep 1000"
    gate = JOB | {"command": f"{wait_for(f'[ -e {user.folder}/go ]')}; touch out"}
    groups = {"web": service, "gate": gate, "job": job | {"after": ["gate"]}}
    write_project(user.folder, lab, groups, "slots = 2")
    user("up -d")
    until((seen := host.home / "seen").exists, "the service runs")
    Path("other").write_text("second")
    user("apply --yes")
    until(lambda: seen.read_text() == "second", "the input is renewed")

    # when the service is removed, then the next job gets a clean input
    write_project(user.folder, lab, groups | {"web": service | {"count": 0}}, "slots = 2")
    user("apply --yes")
    until(lambda: len(host.places()) == 1, "the service is removed")
    Path("go").touch()
    user("wait")
    user("down")
