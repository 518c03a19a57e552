"""`restart` and `apply` reach pods that are already there."""

import pytest

from tests.kits.schedulers.kubernetes_kit import JOB, SERVICE, project_on
from tests.kits.waiting import NEVER_S, until

pytestmark = pytest.mark.server


@pytest.fixture
def project(kubernetes, tmp_path):
    with project_on(kubernetes, tmp_path) as made:
        yield made


@pytest.mark.proof
def test_restart_command_gives_a_job_a_new_pod_after_its_first_pod_failed_to_start_in_time(project):
    template = project.template(
        containers=[{"name": "node", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
        volumes=[{"name": "v", "configMap": {"name": "late"}}],
    )
    project.write(provider="start_timeout = '15s'", w=f"{JOB}\n{SERVICE}\n{template}", b=SERVICE)
    project.up()
    project.shows("deleted to free its host")
    project.cluster.admin("create", "configmap", "late")

    project.run("restart", "w-0", "--timeout", "60s")

    project.says("| started", 2)


def test_apply_command_changes_how_long_a_running_pod_keeps_outputs_for_download(project):
    clock, keys = project.stepped_clock()

    def write(timeout):
        job = f"{JOB}\ncommand = 'touch out; echo started; exec sleep 1000'\noutputs = ['out']"
        project.write("unattended = '1h'", keys, w=f"{job}\nfetch_timeout = '{timeout}'")

    write("1h")
    project.up()
    project.says("| started")

    write("2h")
    project.run("apply", "--yes")
    [(name, pod)] = project.cluster.pods().items()
    saved_timeout = "exec", name, "--", "cat", pod["spec"]["containers"][0]["command"][-1]
    until(lambda: "10800" in project.cluster.admin(*saved_timeout), "the change reaches the pod")
    project.kill()

    clock.advance_until(lambda: "no reconciler was there" in str(statuses(project)), step=NEVER_S)
    assert "no reconciler was there for 10800 s" in str(statuses(project))
    assert project.said().count("| started") == 1


def statuses(project):
    return [pod["status"] for pod in project.cluster.pods().values()]
