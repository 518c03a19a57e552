"""`restart` and `apply` reach pods that are already there."""

import pytest

from tests.kits.schedulers.kubernetes_kit import JOB, SERVICE, project_on

pytestmark = pytest.mark.server


@pytest.fixture
def project(kubernetes, tmp_path):
    with project_on(kubernetes, tmp_path) as made:
        yield made


@pytest.mark.proof
def test_restart_creates_a_new_pod_for_a_job_after_its_start_timeout(project):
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


def test_apply_updates_the_fetch_timeout_of_a_running_pod(project):
    def write(timeout):
        job = f"{JOB}\ncommand = 'touch out; echo started; exec sleep 1000'\noutputs = ['out']"
        project.write(
            "unattended = '4s'", "lost_after = '4s'", w=f"{job}\nfetch_timeout = '{timeout}'"
        )

    write("1s")
    project.up()
    project.says("| started")

    write("6s")
    project.run("apply", "--yes")
    project.kill()

    project.cluster.until(lambda: "no reconciler was there" in str(statuses(project)))
    assert "no reconciler was there for 10 s" in str(statuses(project))
    assert project.said().count("| started") == 1


def statuses(project):
    return [pod["status"] for pod in project.cluster.pods().values()]
