"""Copies of checkpoints from a real SSH host, with full disks, breaks and a user who interferes."""

import os
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.kits.clouds.vast_kit import PROGRAM, Project
from tests.kits.ports import free_port
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.ssh.slow_line import SlowLine
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.server

KEYS = 'checkpoints = ["ckpt"]\ncheckpoint_every = "1s"'
START = """mkdir -p ckpt
after() { until [ -e "$SIGNS/$1" ]; do sleep 0.1; done; }
fill() { head -c "$1"000000 /dev/urandom >"$2"; }
"""


class Training(Project):
    def __init__(self, folder, lab):
        folder.mkdir()
        super().__init__(folder, None)
        self.lab, self.outputs = lab, self.folder / "outputs"

    def write(self, script, keys=KEYS, name="train"):
        (self.folder / "cluster.toml").write_text(
            f"name = '{name}'\nunattended = '2m'\n[providers.ssh]\nhosts = ['h0']\nslots = 2\n"
            f"ssh_config = '{self.lab.config}'\n[groups.w]\nprovider = 'ssh'\n"
            f"command = '''{START}{script}'''\nenv = {{ SIGNS = '{self.folder}' }}\n"
            f"restart = 'on-failure'\noutputs = ['model']\n{keys}\n"
        )

    def up_on_a_disk_of(self, megabytes):
        self.outputs.mkdir()
        mount = f'mount -t tmpfs -o size={megabytes}m none outputs && exec "$@"'
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                ["unshare", "--mount", "sh", "-c", mount, "-", *PROGRAM, "up", "--logs"],
                cwd=self.folder, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip

    def sign(self, name):
        (self.folder / name).touch()

    def copies(self):
        return sorted(self.outputs.glob("checkpoints/w-0/2*"))

    def staged(self):
        return sum(one.stat().st_size for one in self.outputs.glob("checkpoints/*/.f*/content/*"))

    def says(self, text, times=1):
        self.until(lambda: self.said().count(text) >= times, f"{text} ({times})")

    def has_copied(self, times):
        self.says("copied its checkpoints", times)

    def ends_well(self):
        self.sign("end")
        assert self.process.wait(DEADLINE_S) == 0


@pytest.fixture
def new(tmp_path):
    with ExitStack() as stack:
        lab = stack.enter_context(Lab(tmp_path / "lab", QUICK))

        def make(name="one"):
            made = Training(tmp_path / name, lab)
            stack.callback(lambda: print(made.said()[-3000:]))
            stack.callback(made.kill)
            return made

        yield make


def test_a_checkpoint_truncated_by_a_full_disk_is_not_copied(new):
    (job := new()).lab.small_host(20)
    job.write("fill 8 ckpt/step-1; after 1; fill 30 ckpt/step-2 || true; after end")
    job.up()
    job.has_copied(1)

    job.sign("1")

    job.until(lambda: "is full" in job.said() or len(job.copies()) > 1, "it looks again")
    assert len(job.copies()) == 1
    assert "may be incomplete" in job.run("down")[1] + job.said()


def test_deleting_a_checkpoint_frees_the_nodes_disk_space_even_while_it_is_being_downloaded(
    new,
):
    host = (job := new()).lab.small_host(100)
    line = SlowLine(job.lab, host, 10**6)
    job.write(
        "set -e; fill 40 ckpt/step-1; after 1; fill 40 ckpt/step-2; rm ckpt/step-1\n"
        "until [ $(df -m --output=avail . | tail -1) -gt 45 ]; do sleep 0.1; done\n"
        "fill 40 ckpt/step-3; rm ckpt/*; echo done >model",
        f"{KEYS}\nretries = 0",
    )
    job.up()
    job.until(job.staged, "a copy begins")

    job.sign("1")

    job.ends_well()
    assert line.received < 40 * 10**6, "the space was freed before the first copy could end"


def test_older_checkpoint_copies_are_deleted_when_the_local_disk_is_full(new):
    (job := new()).lab.host()
    job.write("for n in 1 2 3; do fill 10 ckpt/last; after $n; done; fill 1 model")
    job.up_on_a_disk_of(25)

    for number in 1, 2, 3:
        job.has_copied(number)
        job.sign(str(number))

    job.ends_well()


def test_a_deleted_checkpoint_copy_is_fetched_again_and_a_renamed_copy_is_kept(new):
    (job := new()).lab.host()
    job.write("echo 1 >ckpt/last; after end; echo done >model")
    job.up()
    job.has_copied(1)

    shutil.rmtree(job.outputs)
    job.has_copied(2)
    best = job.copies()[0].rename(job.outputs / "checkpoints/w-0/best")
    job.ends_well()

    assert (best / "ckpt/last").read_text() == "1\n"


def test_a_new_run_keeps_the_last_checkpoint_copy_of_the_previous_run(new):
    (job := new()).lab.host()
    job.write("echo first >ckpt/last; after end")
    job.up()
    job.has_copied(1)
    assert "--resume" in job.run("down")[1]
    job.process.wait(DEADLINE_S)

    job.write("echo second >ckpt/last; after end; touch model")
    job.up()
    job.has_copied(2)
    job.ends_well()

    [kept] = job.outputs.glob("checkpoints/w-0/*/ckpt/last")
    assert kept.read_text() == "first\n" and str(kept.parents[1]) in job.said()


def test_a_checkpoint_folder_that_has_no_files_yet_is_not_copied(new):
    (job := new()).lab.host()
    job.write("mkdir ckpt/step-1; echo 1 >ckpt/step-1/w; mkdir -p ckpt/step-2/rank0; after end")
    job.up()
    job.has_copied(1)

    assert os.listdir(job.copies()[0] / "ckpt") == ["step-1"]
    assert "may be incomplete" in job.run("down")[1] + job.said()


def test_a_checkpoint_left_half_written_by_a_crash_is_never_downloaded(new):
    (job := new()).lab.host()
    job.write(
        "date +%N >ckpt/args.json; if [ -e ckpt/last ]; then sleep 9; echo whole >ckpt/last\n"
        "else echo whole >ckpt/last; after 1; printf wh >ckpt/last; kill -9 $$; fi; after end"
    )
    job.up()
    job.has_copied(1)

    job.sign("1")

    job.has_copied(2)
    assert [(one / "ckpt/last").read_text() for one in job.copies()] == ["whole\n"] * 2


def test_a_checkpoint_download_resumes_after_a_disconnect_and_after_a_reconciler_restart(new):
    host = (job := new()).lab.host()
    line = SlowLine(job.lab, host, 4 * 10**6)
    job.write("fill 40 ckpt/last; cp ckpt/last $SIGNS; after end; echo done >model")
    job.up()

    job.until(lambda: job.staged() > 10**7, "a part has arrived")
    host.hang_up()
    job.until(lambda: job.staged() > 25 * 10**6, "more has arrived")
    job.kill()
    assert not job.copies()
    job.up()
    job.has_copied(1)

    assert (job.copies()[0] / "ckpt/last").read_bytes() == (job.folder / "last").read_bytes()
    job.ends_well()
    assert 40 * 10**6 < line.received < 60 * 10**6, (
        "neither a break nor the last fetch sends it all again"
    )


@pytest.mark.proof
def test_a_checkpoint_of_thousands_of_files_is_copied_with_its_links_and_sparse_files(new):
    job = new()
    job.lab._add("127.0.0.1", free_port(), ("prlimit", "--nofile=256"), "")
    job.write(
        "cd ckpt; for n in $(seq 3000); do echo $n >$n; done; truncate -s 50G huge; ln 1 hard\n"
        "ln -s $PWD/2 last; echo far >../far; ln -s ../far out; ln -s none dead; ln -s . loop\n"
        "mkfifo pipe; after 1; echo new >3; after end"
    )
    job.up()
    job.has_copied(1)
    job.sign("1")
    job.has_copied(2)

    copy = job.copies()[-1] / "ckpt"
    texts = [(copy / name).read_text().strip() for name in ("3000", "hard", "last", "out", "3")]
    assert texts == ["3000", "1", "2", "far", "new"] and os.readlink(copy / "last") == "2"
    assert (copy / "huge").stat().st_size == 50 * 2**30


def test_apply_command_changes_the_checkpoint_settings_without_restarting_the_job(new):
    (job := new()).lab.host()
    script = "echo begins; echo 1 >ckpt/a; echo 1 >b; after 1; echo 2 >b; after end; echo 1 >model"

    def apply(keys):
        job.write(script, keys)
        code, said = job.run("apply", "--yes")
        assert code == 0, said

    job.write(script, "")
    job.up()
    job.says("| begins")
    apply(KEYS)
    job.has_copied(1)
    apply('checkpoints = ["b"]')
    job.sign("1")
    apply('checkpoints = ["b"]\ncheckpoint_every = "1s"')
    job.until(lambda: [p.read_text() for p in job.copies()[-1].glob("b")] == ["2\n"], "b is copied")
    apply("")
    job.ends_well()

    assert job.said().count("| begins") == 1 and not job.copies()


def test_two_runs_with_the_same_outputs_folder_each_keep_two_checkpoint_copies(new):
    one, two = new("one"), new("two")
    one.lab.host()
    for job, name in (one, "one"), (two, "two"):
        script = f"for n in 1 2 3; do echo {name}$n >ckpt/last; after $n; done; after end"
        job.write(f"{script}; touch model", f"{KEYS}\noutputs_to = '{one.outputs}'", name)
        job.up()

    def saved():
        return sorted(Path(copy, "ckpt/last").read_text().strip() for copy in one.copies())

    for number in 1, 2, 3:
        for job in one, two:
            job.has_copied(number)
            job.sign(str(number))
    assert saved() == ["one2", "one3", "two2", "two3"]
    one.ends_well()
    assert saved() == ["two2", "two3"]


def test_the_copy_that_replaces_a_torn_save_stays_until_the_job_has_succeeded(new):
    # given a job that is killed between two files of a save, and then cannot load them
    (job := new()).lab.host()
    job.write(
        "save() { echo $1 >ckpt/a; echo $1 >ckpt/b; }\n"
        "if [ ! -e ckpt/a ]; then save 3600; after kill; echo 3700 >ckpt/a; kill -9 $$; fi\n"
        "cmp ckpt/a ckpt/b || exit 1\n"
        "cp ckpt/a model; for n in 1 2 3; do save $n; after $n; done"
    )
    job.up()
    job.has_copied(1)
    job.sign("kill")

    # when it gets the copy back, but counts from the start again
    job.until(lambda: "may be incomplete" in job.said(), "it gives up the torn files")
    assert "not tried again" not in job.said()
    for number in range(3):
        job.sign(str(number))
        job.has_copied(number + 2)

    # then that copy and the torn files are kept
    assert [int((copy / "ckpt/a").read_text()) for copy in job.copies()] == [3600, 2, 3]
    assert (job.outputs / "w-0/ckpt/a").read_text() == "3700\n"
    job.sign("3")
    job.ends_well()
    assert (job.outputs / "w-0/model").read_text() == "3600\n"
    assert not job.copies()
