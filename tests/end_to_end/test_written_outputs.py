"""With `require_outputs = "written"`, only files that a try has written count as outputs."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.kits.docker.engines import IMAGE
from tests.kits.docker.fixtures import engine
from tests.kits.schedulers.alice import alice_on
from tests.kits.schedulers.fixtures import no_settings_of_the_user
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.variants import proofs
from tests.kits.waiting import until

__all__ = ["engine", "no_settings_of_the_user"]

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

WRITTEN = 'require_outputs = "written"\n'
KEYS = f"{WRITTEN}provider = 'cluster'\n"
SETUP = "setup = 'mkdir -p out; test -e out/a || echo base >out/a'\n"
SECOND_TRY_IDLES = "test -e out/a && exit; mkdir out; touch out/a; false"
JOBS = {
    "empty": (
        "failed",
        "mkdir -p out/sub; echo {} >out/s.json; echo x >stray.pt",
        "summary = 'out/s.json'",
    ),
    "setup": ("failed", "true", SETUP),
    "moved": (
        "failed",
        "test -e log || ! touch log",
        SETUP + "restart_on = 'new-machine'\ncheckpoints = ['log']",
    ),
    "edits": ("succeeded", "echo tune >out/a; echo x >stray.pt", SETUP),
    "dated": ("succeeded", "mkdir out; touch -t 200101010000 out/a", ""),
    "links": (
        "succeeded",
        "mkdir saves; touch saves/a; ln -s saves out",
        "checkpoints = ['saves']",
    ),
    "again": ("succeeded", SECOND_TRY_IDLES, ""),
    "carry": ("succeeded", SECOND_TRY_IDLES, "restart_on = 'new-machine'"),
}


def group(name, command, keys=""):
    return f"[groups.{name}]\nrestart = 'on-failure'\noutputs = ['out']\ncommand = '{command}'\n{keys}\n"


def write(user, *tables):
    (user.folder / "cluster.toml").write_text("retry.initial_delay = '10ms'\n" + "".join(tables))


def results_in(said):
    return dict(re.findall(r"(?m)^(\w+-\d) .*? (succeeded|failed) ", said))


def jobs_and_results(names):
    groups = [group(name, JOBS[name][1], KEYS + JOBS[name][2]) for name in names]
    return groups, {f"{name}-0": JOBS[name][0] for name in names}


@pytest.mark.server
@pytest.mark.parametrize("case", ["ssh-all", "docker-few", *proofs("process-all", "docker-all")])
def test_each_kind_tells_the_work_of_a_try_from_what_was_there(user, request, case):
    kind, extent = case.split("-")
    groups, expected = jobs_and_results(JOBS if extent == "all" else ["empty", "setup", "edits"])
    with ExitStack() as stack:
        table = f"[providers.cluster]\nkind = '{kind}'\n"
        if kind == "ssh":
            lab = stack.enter_context(Lab(user.folder / "lab", QUICK))
            table += f"hosts = ['{lab.host().name}']\nssh_config = '{lab.config}'"
            reuse = "reuse = true\nparallel = 1\nmatrix.do = ['touch', 'true']"
            groups.append(group("reuse", "$do out/b", KEYS + SETUP + reuse))
            (place := user.folder / "place").mkdir()
            groups.append(group("place", "true", f"{KEYS}{SETUP}workdir = '{place}'"))
            expected |= {"reuse-0": "succeeded", "reuse-1": "failed", "place-0": "failed"}
        elif kind == "docker":
            request.getfixturevalue("engine")
            table += f"image = '{IMAGE}'\nnetwork = 'host'\nuser = '1234'"
        write(user, *groups, table)

        said = user("up", code=5)

        assert results_in(said) == expected
        assert re.search("are kept in .*edits-0", said)
        assert "without writing to out" in said
        assert re.search("are kept in .*empty-0", said)
        assert "files that the node created" not in said

        write(user, group("typo", "touch out; echo saved; exec sleep 300", KEYS), table)
        user("up -d")
        until(lambda: "saved" in user("logs typo-0"))
        write(user, group("typo", "true", KEYS), table)
        user("apply --yes")
        assert "from before the job or its last edit" in user("wait", code=5)


@pytest.mark.server
@pytest.mark.parametrize("kind", proofs("slurm", "kubernetes"))
def test_a_scheduler_tells_the_work_of_a_try_from_what_was_there(tmp_path, kind):
    groups, expected = jobs_and_results(["empty", "setup", "edits", "carry"])
    with alice_on(kind, tmp_path) as alice:
        alice.write("".join(groups))

        assert results_in(alice("up", code=5)) == expected


def test_an_old_model_in_a_workdir_is_no_result_and_reaches_no_later_step(user):
    (user.folder / "out").mkdir()
    (user.folder / "out/model.pt").write_text("last year's")
    keys = f"{WRITTEN}workdir = '.'"
    later = group("later", "ls outputs/train-0/out >out", "after = ['train']")
    write(user, group("train", "true", keys), later)
    assert "0 of 2 jobs succeeded, 1 failed, 1 skipped" in user("up", code=5)

    write(user, group("train", "touch out/new.pt", keys), later)
    user("up --resume")

    assert (user.folder / "outputs/later-0/out").read_text() == "new.pt\n"
    assert (user.folder / "out/model.pt").read_text() == "last year's"


def test_a_stricter_key_makes_exactly_the_successes_stale_that_it_would_fail(user):
    command = f"echo $do >>{user.folder}/ran; echo x >stray.pt; $do out"
    matrix = "matrix.do = ['touch', 'mkdir', 'true']\n"
    write(user, group("t", command, matrix + "require_outputs = false"))
    said = user("up")
    assert "wrote nothing to out" in said
    kept = re.search(r"are kept in (\S*-t-1-\S*);", said)[1]
    assert Path(kept, "stray.pt").read_text() == "x\n"

    write(user, group("t", command, matrix + "require_outputs = true"))
    assert "stale (the required output out was not written)" in user("status")
    assert "2 of 3 jobs succeeded, 1 failed" in user("up --stale", code=5)
    assert "wrote nothing to out" in user("results")

    write(user, group("t", command, matrix + WRITTEN))
    assert "1 of 3 jobs succeeded, 2 failed" in user("up --stale", code=5)
    assert (user.folder / "ran").read_text().split().count("touch") == 1


def test_an_empty_output_does_not_make_a_large_one_take_twice_the_room(user):
    command = "mkdir out; head -c 2000000 /dev/urandom >model; stat -c %i model >inode"
    write(
        user,
        group("t", command, "require_outputs = true").replace(
            "['out']", "['out', 'model', 'inode']"
        ),
    )

    user("up")

    assert Path("outputs/t-0/model").stat().st_ino == int(Path("outputs/t-0/inode").read_text())
