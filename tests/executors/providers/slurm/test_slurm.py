"""The command line on a real Slurm cluster, as a user who is not root."""

import os
import re
import shutil
import signal
import socket
import sys
from contextlib import closing

import pytest

from cluster_reconciler import SlurmProvider, connect
from cluster_reconciler.actors.interfaces.dashboard.history import build_node_timeline
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.request import with_excluded_hosts
from tests.kits.process.process_kit import paths_under
from tests.kits.schedulers.machine_clock import MachineClock
from tests.kits.schedulers.slurm_kit import SERVICE, project
from tests.kits.service_addresses import service_addresses
from tests.kits.ssh.lives_kit import Job
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

__all__ = ["project"]

proof = pytest.mark.proof

TRAINING = """
count = 2
copy = "app"
gpu = "A100:2"
cpus = 2
memory = "300m"
time = "30m"
setup = "tr a-z A-Z < word > prepared"
command = '''
echo $(cat prepared) $(id -un) $SLURM_JOB_ID $SLURM_CPUS_PER_TASK $SLURM_MEM_PER_NODE \
  $CUDA_VISIBLE_DEVICES > result.txt
cp weights model.pt
'''
restart = "on-failure"
outputs = ["result.txt", "model.pt"]
"""
JOB = 'command = "echo done > result.txt"\nrestart = "on-failure"\noutputs = ["result.txt"]'
OF_ANOTHER_JOB = {
    "SLURM_JOB_ID": "99999", "SLURM_NTASKS": "8", "SLURM_LABELIO": "1", "SLURM_MEM_PER_CPU": "9999",
    "SQUEUE_STATES": "PD", "SQUEUE_PARTITION": "urgent", "SBATCH_WAIT": "1", "SBATCH_ARRAY_INX": "1-3",
    "SCANCEL_PARTITION": "urgent", "SRUN_DEBUG": "1", "CUDA_VISIBLE_DEVICES": "7",
}  # fmt: skip


def files_in(folder):
    return [str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()]


def blocker(slurm, *options):
    """A job of another user that takes the whole host."""
    words = "--parsable", "--output=/dev/null", "--cpus-per-task=32", "--wrap=sleep 500", *options
    job = slurm.admin("sbatch", *words).strip()
    slurm.until(lambda: job in slurm.jobs("RUNNING"))
    return job


@pytest.mark.server
@pytest.mark.parametrize("where", ["on a login node", *proofs("through ssh")])
def test_a_slurm_job_receives_its_code_and_gpus_and_its_outputs_are_downloaded_to_the_project(
    project, slurm, where
):
    (app := project.folder / "app").mkdir()
    (app / "word").write_text("copied")
    (app / "weights").write_bytes(weights := os.urandom(3_000_000))
    project.write(TRAINING, project.through_login() if where == "through ssh" else "")

    project.run("up", **OF_ANOTHER_JOB)

    outputs = [project.folder / f"outputs/w-{n}" for n in (0, 1)]
    for folder in outputs:
        assert (folder / "model.pt").read_bytes() == weights
        assert re.fullmatch(
            r"COPIED alice \d{1,4} 2 300 [0-3],[0-3]\n", (folder / "result.txt").read_text()
        )
    assert slurm.jobs() == {}
    assert [name for name in files_in(slurm.home) if not name.startswith(".local/state/")] == []
    assert [name for name in files_in(slurm.home) if name.endswith("model.pt")] == []


@pytest.mark.server
def test_a_slurm_service_keeps_its_processes_and_logs_across_a_reconciler_restart(project, slurm):
    project.write(f"count = 2\n{SERVICE}")
    project.run("up", "-d")
    project.until_ready()
    jobs, pids = slurm.jobs(), project.sleepers()

    assert len(project.processes("--overlap")) >= 2
    project.kill()
    slurm.until(lambda: "cluster-rec" not in slurm.admin("squeue", "--steps"))
    project.run("up", "-d")
    project.until_ready()

    assert (slurm.jobs(), project.sleepers()) == (jobs, pids)
    assert len(pids) == 2
    assert f"pid {pids[0]}" in project.run("logs")
    project.run("down")
    assert (slurm.jobs(), project.sleepers()) == ({}, [])


@pytest.mark.server
def test_exec_command_runs_in_the_slurm_jobs_environment_and_passes_binary_input(project):
    project.write(SERVICE)
    project.run("up", "-d", CUDA_VISIBLE_DEVICES="7")
    [node] = project.until_ready()
    script = 'printf "$SLURM_JOB_ID/$CUDA_VISIBLE_DEVICES/"; cat'

    project.run("exec", "w-0", "--", "sh", "-c", script, stdin=b"\r\n\0\xff")

    assert project.printed == node["machine"].encode() + b"//\r\n\0\xff"
    project.run("down")


@pytest.mark.server
def test_status_follows_a_slurm_job_from_waiting_in_the_queue_to_being_cancelled(project, slurm):
    first = blocker(slurm)
    project.write(SERVICE)
    project.start("up")
    [node] = project.until_waiting("it waits for free resources (Resources)")

    slurm.admin("scancel", first)
    assert project.until_ready()[0]["machine"] == node["machine"]
    slurm.admin("scancel", node["machine"])

    assert "it was cancelled (CANCELLED)" in project.until_failure()
    spans = build_node_timeline(connect("t").events("w-0", steps=True), is_job=False)
    assert [span.phase for span in spans[:4]] == ["booting", "queued", "booting", "running"], spans


@pytest.mark.server
@pytest.mark.parametrize(
    ("key", "told"),
    [
        ('time = "2h"', "time = 2:00:00 is above the partition's limit of 1:00:00"),
        pytest.param(
            'partition = "nope"', "`partition` (Slurm lists p, small, urgent)", marks=proof
        ),
        pytest.param('gpu = "H100"', "has H100:1 (Slurm lists a100:4)", marks=proof),
    ],
)
def test_up_command_fails_with_the_cause_when_a_slurm_job_can_never_start(
    project, slurm, key, told
):
    project.write(f"{JOB}\n{key}")
    assert told in project.run("up", code=2)
    assert slurm.jobs() == {}


@pytest.mark.server
def test_a_slurm_job_accepted_after_sbatch_timed_out_is_adopted(project, slurm):
    """The controller is frozen, and takes the job after sbatch has given up."""
    project.write(JOB)
    before = slurm.jobs("all")
    thaw = " ".join([*slurm.words(), "sh -c 'kill -%s $(cat /run/box/slurmctld.pid)'"])
    project.before(
        "sbatch", f'echo >> calls; {thaw % "STOP"}; $real "$@"; c=$?; {thaw % "CONT"}; exit $c'
    )

    said = project.run("up")

    assert (project.folder / "outputs/w-0/result.txt").exists(), said
    assert (project.folder / "calls").read_text() == "\n"
    assert len(slurm.jobs("all").keys() - before.keys()) == 1


@pytest.mark.server
def test_the_error_for_missing_python_in_a_slurm_job_suggests_setting_its_path(project):
    project.write(SERVICE, 'python = "/opt/none/python3"')
    project.start("up")
    reason = project.until_failure()
    assert "/opt/none/python3: not found; set `python`" in reason


@pytest.mark.server
def test_slurm_doctor_checks_each_group_without_submitting_jobs(project, slurm):
    others = {"long": 'time = "2h"', "big": 'memory = "1t"', "rare": 'gpu = "A100:8"'}
    tables = "".join(f'[groups.{n}]\nprovider = "hpc"\n{JOB}\n{k}\n' for n, k in others.items())
    project.write(f'{JOB}\ngpu = "A100"\n{tables}', project.through_login())
    before = slurm.jobs("all")

    said = project.run("doctor", code=1)

    assert "the login to login works" in said
    assert "state_dir: the folder can be written on login" in said
    assert "secrets: besides you, only the cluster's administrators can read" in said
    assert "group w: Slurm would accept the group's jobs, and start one in partition p" in said
    assert "group long: time = 2h is above the partition's limit of 1:00:00" in said
    assert re.search("group big: Slurm refuses the job: .*(Memory|not available)", said)
    assert "group rare: no host of the cluster has A100:8 (Slurm lists a100:4)" in said
    assert slurm.jobs("all").keys() <= before.keys()


@pytest.mark.server
def test_up_command_without_slurm_commands_suggests_a_login_node(project):
    project.write(JOB)
    (empty := project.folder / "empty").mkdir()
    (empty / "env").symlink_to("/usr/bin/env")
    said = project.run("up", code=2, PATH=str(empty))
    assert "is not found on this machine; run this on a login node, or name one" in said


@pytest.mark.server
def test_a_slurm_service_is_reached_at_its_service_address(project):
    project.write("command = 'exec python3 -m http.server 18400'\nready.port = 18400")

    project.run("up", "-d")
    project.until_ready()

    address = service_addresses(project.run("status", "--json"))["w-0"]
    fetch = f"import urllib.request as r; print(r.urlopen('http://{address}').status)"
    assert project.run("exec", "w-0", "--", "python3", "-c", fetch) == "200\n"
    project.run("down")


@proof
@pytest.mark.parametrize("where", ["on a login node", "through ssh"])
def test_a_slurm_gang_connects_its_members_and_supports_cp_and_port_forward(project, where):
    server = "python3 -m http.server $MASTER_PORT"
    fetch = "python3 -c \"import os, urllib.request as u; u.urlopen('http://$MASTER_ADDR:$MASTER_PORT')\""
    project.write(
        f"count = 2\ntogether = true\nready.output = 'met'\ncommand = '''echo $MASTER_PORT > port\n"
        f"[ $RANK = 0 ] && {server} & until {fetch}; do sleep 0.2; done; echo met; exec sleep 600'''\n"
        "[groups.client]\nprovider = 'hpc'\nenv.PEER = 'address:w-0'\nready.output = 'peer box'\n"
        "command = 'echo peer $PEER; exec sleep 600'",
        project.through_login() if where == "through ssh" else "",
    )
    project.run("up", "-d")
    project.until_ready()

    project.run("cp", "w-0:port", ".")
    forward = project.start("port-forward", "w-0", f":{int((project.folder / 'port').read_text())}")
    forward.wait_for("->")

    port = int(re.search(r"127.0.0.1:(\d+)", forward.out + forward.errors)[1])
    with socket.create_connection(("127.0.0.1", port), DEADLINE_S) as connection:
        connection.sendall(b"GET /port HTTP/1.0\r\n\r\n")
        assert connection.recv(12, socket.MSG_WAITALL) == b"HTTP/1.0 200"
    project.run("down")


@pytest.mark.server
def test_gc_cancels_only_the_slurm_jobs_left_by_a_dead_reconciler(project, slurm):
    words = "sbatch", "--parsable", "--output=/dev/null", "--comment={}", "--wrap=sleep 500"
    own = slurm.run("SLURM_CONF=/run/box/slurm.conf", *words, user=True).strip()
    project.write(f"{SERVICE}\n[groups.held]\nprovider = 'hpc'\nsbatch = '--hold'\n{SERVICE}")
    project.start("up")
    project.until(
        lambda nodes: (
            any(n["state"] == "running" for n in nodes) and all(n["machine"] for n in nodes)
        )
    )
    project.kill()
    shutil.rmtree(project.folder / "state/cluster-reconciler/runs")

    said = project.run("gc", "cluster.toml", "--yes")

    assert [*slurm.jobs()] == [own], said


@proof
def test_slurm_preemption_is_reported_as_the_failure_cause(project, slurm):
    project.write(SERVICE)
    project.start("up")
    project.until_ready()
    blocker(slurm, "--partition=urgent")
    assert "it was preempted by another job (PREEMPTED)" in project.until_failure()


@proof
def test_a_slurm_job_over_its_memory_limit_is_reported_as_out_of_memory(project):
    project.write("memory = '100m'\ncommand = '''python3 -c 'b\"x\" * 10**9' '''")
    project.start("up")
    assert "out of memory" in project.until_failure()


@pytest.mark.server
def test_a_job_requeued_by_slurm_is_replaced_with_a_new_job(project, slurm):
    project.write(SERVICE)
    project.start("up")
    job = project.until_ready()[0]["machine"]
    slurm.admin("scontrol", "update", f"JobId={job}", "Requeue=1")
    slurm.admin("scontrol", "requeue", job)
    assert "requeued" in project.until_failure()
    project.until_ready()
    assert len(jobs := slurm.jobs()) == 1 and job not in jobs


@pytest.mark.server
def test_a_cancelled_command_gets_time_to_stop_and_its_outputs_are_saved(project, slurm):
    command = "trap 'sleep 1; echo saved > result.txt; exit 1' TERM; echo pid; sleep 600 & wait"
    job = f'command = "{command}"\nrestart = "never"\noutputs = ["result.txt"]'
    project.write(job, project.through_login())
    up = project.start("up", "--logs")
    up.wait_for("| pid")
    slurm.admin("scancel", *slurm.jobs())
    until((project.folder / "outputs/w-0/result.txt").exists, lambda: up.errors)


@proof
def test_a_slurm_job_nearing_its_wall_time_is_stopped_and_the_outputs_it_saves_are_fetched(
    project, slurm
):
    command = "trap 'echo saved > result.txt; exit 1' TERM; sleep 600 & wait"
    project.write(
        f'command = "{command}"\ntime = "1m"\nrestart = "never"\noutputs = ["result.txt"]'
    )
    up = project.start("up")
    assert "wall time" in project.until_failure(takes_s=150)
    until((project.folder / "outputs/w-0/result.txt").exists, lambda: up.errors)


@proof
def test_a_suspended_slurm_job_is_kept_until_resumed(project, slurm):
    project.write(SERVICE, 'lost_after = "20s"')
    project.start("up")
    job, pids = project.until_ready()[0]["machine"], project.sleepers()

    slurm.admin("scontrol", "suspend", job)
    project.until_waiting("is suspended until Slurm resumes it")
    with pytest.raises(AssertionError):
        project.until_failure()
    slurm.admin("scontrol", "resume", job)

    [node] = project.until_ready()
    project.run("exec", "w-0", "--", "true")
    assert (node["machine"], project.sleepers()) == (job, pids)


@proof
def test_a_slurm_controller_outage_restarts_no_node_and_new_nodes_wait(project, slurm):
    project.write(SERVICE)
    project.run("up", "-d")
    project.until_ready()
    pids = project.sleepers()

    slurm.signal("slurmctld", signal.SIGTERM)
    try:
        assert project.processes("--overlap")
        project.kill("--overlap")
        project.run("scale", "w=2", "--no-wait")
        # The wait has other words if a listing fails before the new node's `sbatch` does.
        outage = "controller does not answer|the scheduler: a response from its server"
        project.until(lambda nodes: re.search(outage, nodes[-1]["waits_for"] or ""))
    finally:
        slurm.start_controller()

    nodes = project.until_ready()
    assert [node["restarts"] for node in nodes] == [0, 0]
    assert {*pids} < {*project.sleepers()}
    assert len(slurm.jobs()) == 2


@proof
def test_two_hundred_queued_slurm_nodes_need_at_most_two_ssh_logins(project, slurm):
    project.write(f"count = 200\nsbatch = '--hold'\n{SERVICE}", project.through_login())
    logins = (slurm.folder / "sshd.log").read_text().count("Accepted")
    # On a slow machine, the idle login for the shared disk would end and be made again.
    module = "cluster_reconciler.executors.providers.remote.machines.shared_disk"
    up = project.start("up", patch=f"import {module} as disk; disk.LINK_IDLE_S = 3600")
    project.until_waiting("scontrol release")

    up.send(signal.SIGINT)

    assert up.wait() == 130
    assert slurm.jobs() == {}
    assert (slurm.folder / "sshd.log").read_text().count("Accepted") - logins <= 2


@proof
def test_up_command_run_inside_a_slurm_job_submits_a_job_that_does_not_inherit_the_outer_jobs_gpus(
    project, slurm
):
    (slurm.home / ".bash_profile").write_text('module() { export LOADED="$2"; }\n')
    command = "module load cuda; echo $LOADED $SLURM_JOB_ID/$CUDA_VISIBLE_DEVICES > result.txt"
    project.write(f'shell = "bash -l"\n{JOB.replace("echo done > result.txt", command)}')
    (slurm.home / "cluster.toml").write_text((project.folder / "cluster.toml").read_text())
    program = os.path.join(os.path.dirname(sys.executable), "cluster-reconciler")
    words = "sbatch", "--parsable", "--wait", "--gres=gpu:1", "--ntasks=2", f"--wrap={program} up"

    outer = int(slurm.run("SLURM_CONF=/run/box/slurm.conf", *words, user=True))

    assert (slurm.home / "outputs/w-0/result.txt").read_text() == f"cuda {outer + 1}/\n"


@proof
def test_a_job_runs_even_if_the_login_host_lacks_slurm_on_its_path_and_sets_slurm_env_vars(
    project, slurm
):
    basics = "/usr/bin/env /bin/bash /bin/sh /bin/sed /usr/bin/tail /usr/bin/timeout"
    slurm.run("sh", "-c", f"mkdir few; cd few; ln -s {basics} .", user=True)
    own = "PATH=$HOME/few SQUEUE_STATES=PD SLURM_LABELIO=1 SBATCH_WAIT=1"
    project.write(JOB, f'{project.through_login()}python = "env {own} /usr/bin/python3"')
    project.run("up", "--timeout", "60s")
    assert (project.folder / "outputs/w-0/result.txt").read_text() == "done\n"


@pytest.mark.server
def test_a_job_that_appears_long_after_its_sbatch_has_failed_is_adopted(project, slurm):
    late = '(sleep 20; $real "$@" < script) >/dev/null 2>&1 &'
    lost = "echo 'sbatch: error: Socket timed out on send/recv operation' >&2; exit 1"
    project.before("sbatch", f"echo >> calls; cat > script; {late} {lost}")
    project.write(JOB)
    project.run("up")
    assert (project.folder / "calls").read_text() == "\n"
    assert slurm.jobs() == {}


@proof
def test_up_command_reports_a_slurm_state_dir_that_cannot_be_created(project):
    project.write(SERVICE, 'state_dir = "/scratch/alice"')
    project.start("up").wait_for("/scratch", "state_dir")


@pytest.mark.server
def test_a_slurm_job_that_finishes_while_no_reconciler_is_running_is_not_rerun(project, slurm):
    command = (
        "echo pid; until [ -e ~/go ]; do sleep 0.1; done; echo ran | tee -a ~/runs > result.txt"
    )
    job = JOB.replace("echo done > result.txt", command)
    clock = MachineClock(slurm)
    project.write(job, project.through_login() + clock.setting, 'unattended = "1h"')
    project.run("up", "-d")
    project.until_ready()

    project.kill()
    (slurm.home / "go").touch()
    [record] = paths_under(slurm.home, LIFE_FILE)
    until(lambda: '"exit"' in record.read_text(), "the keeper records the command's exit")
    clock.advance_until(lambda: not slurm.jobs(), step=NEVER_S)
    project.run("up")

    assert (project.folder / "outputs/w-0/result.txt").read_text() == "ran\n"
    assert (slurm.home / "runs").read_text() == "ran\n"


@proof
def test_a_job_waiting_in_the_slurm_queue_does_not_time_out_even_after_a_reconciler_restart(
    project, slurm
):
    project.write(f"{SERVICE}\nsbatch = '--hold'", top='retry.endpoint_timeout = "15s"')
    project.start("up", "-d")
    job = project.until_waiting("JobHeldUser")[0]["machine"]
    project.kill()
    project.start("up", "-d")
    with pytest.raises(AssertionError):
        project.until_failure()
    slurm.admin("scontrol", "release", job)
    assert project.until_ready()[0]["machine"] == job


@proof
def test_slurm_doctor_reports_an_unwritable_state_dir(project):
    project.write(JOB, f'{project.through_login()}state_dir = "/scratch/alice"')
    assert "on login, /scratch/alice cannot be written" in project.run("doctor")


@pytest.mark.server
@pytest.mark.parametrize("changer", ["the user", "a submit filter"])
def test_a_new_reconciler_still_manages_slurm_jobs_whose_names_and_comments_were_changed(
    project, slurm, changer
):
    if changer == "a submit filter":
        project.before("sbatch", 'set -- "$@" --comment=project=42 --job-name=site')
    project.write(f"{SERVICE}\n[groups.x]\nprovider = 'hpc'\nsbatch = '--hold'\n{SERVICE}")
    project.start("up", "-d")
    project.until(lambda nodes: nodes[0]["state"] == "running" and nodes[1]["machine"])
    jobs, pids = slurm.jobs().keys(), project.sleepers()
    for job in jobs if changer == "the user" else ():
        slurm.admin("scontrol", "update", f"JobId={job}", "Comment=mine", "JobName=a|b")

    project.kill()
    project.start("up", "-d")
    project.until(lambda nodes: "JobHeldUser" in (nodes[1]["waits_for"] or ""))
    until(lambda: "here" in project.run("exec", "w-0", "--", "echo", "here", code=None), str)

    assert (slurm.jobs().keys(), project.sleepers()) == (jobs, pids)
    project.run("down")
    assert slurm.jobs() == {}


@pytest.mark.server
def test_a_slurm_job_is_resubmitted_without_exclude_if_the_only_host_is_on_the_avoid_list(
    project, monkeypatch
):
    asked, submit = [], SlurmCommands.submit
    monkeypatch.setattr(
        SlurmCommands, "submit", lambda *given: asked.append(given[1]) or submit(*given)
    )

    with closing(SlurmProvider()) as provider:
        provider.watch_avoided_hosts(lambda _node: frozenset({"box"}))
        job = Job(provider)
        provider.destroy_lease(job.identity, job.lease.handle)

    assert job.endpoint.hardware == "box"
    assert ["--exclude=box" in words for words in asked] == [True, False]


def test_hosts_to_avoid_are_appended_to_the_users_sbatch_exclude_flag():
    assert (
        with_excluded_hosts(["--exclude=a[1-2]", "--exclusive"], ["b"])[-1] == "--exclude=a[1-2],b"
    )
