"""On every kind of machine, a job with `copy` and no `outputs` fetches what it has made."""

import pytest

from tests.kits.troubles import absence
from tests.kits.troubles.clouds import Ec2, Vast
from tests.kits.troubles.kubernetes import Kubernetes
from tests.kits.troubles.local import Docker, Process
from tests.kits.troubles.plug_in import PlugIn
from tests.kits.troubles.slurm import Slurm, SlurmWithSharedDisk
from tests.kits.troubles.ssh import Ssh
from tests.kits.variants import proofs

pytestmark = pytest.mark.server

SCHEDULERS = {Slurm: "slurm", SlurmWithSharedDisk: "slurm", Kubernetes: "kubernetes"}
REMOTE = (Ssh, Vast, Ec2, PlugIn, *SCHEDULERS)
MAKES = (
    "mkdir -p logs __pycache__ env; echo >env/pyvenv.cfg; echo >__pycache__/a.pyc; "
    "echo 1 >'logs/a[1].txt'; echo new >table; echo >model"
)


@pytest.fixture
def site(request, tmp_path):
    kind = request.param
    scheduler = [request.getfixturevalue(SCHEDULERS[kind])] if kind in SCHEDULERS else []
    with kind(tmp_path, *scheduler) as site:
        del site.group["outputs"]
        site.group["restart"] = "on-failure"
        yield site


def fetched(site, node="job-0"):
    """Wait for the success of `up`, and return the files in the node's folder."""
    site.until(site.has_ended, "`up` ends")
    assert site.process.returncode == 0
    folder = site.project / "outputs" / node
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("site", [Docker, *proofs(Process, *REMOTE)], indirect=True)
def test_new_and_rewritten_files_are_fetched_but_not_code_caches_or_those_of_setup(site):
    (site.project / "code/table").write_text("older")

    site.up(command=MAKES, setup="echo >prepared")

    assert fetched(site) == {"logs/a[1].txt", "table", "model"}
    assert "warning" not in site.said()


@pytest.mark.parametrize("site", [Process, *proofs(Docker, Ssh)], indirect=True)
def test_a_link_is_fetched_only_if_it_leads_to_a_fetched_file(site):
    (site.project / "code/table").write_text("older")
    (site.project.parent / "rows").write_text("rows")
    links = "ln -s 1.pt ck/best; ln -s ck/best last; ln -s table code; ln -s rows input"

    site.up(
        command=f"mkdir ck; echo 1 >ck/1.pt; {links}; ln -s /bin/sh outside; ln -s loop loop",
        **{"inputs.rows": str(site.project.parent / "rows")},
    )

    assert fetched(site) == {"ck/1.pt", "ck/best", "last"}
    assert str((site.project / "outputs/job-0/ck/best").readlink()) == "1.pt"
    assert "warning" not in site.said()


@pytest.mark.parametrize("site", proofs(Process, Docker, Ssh, Vast), indirect=True)
def test_files_beyond_the_limit_are_named_and_kept(site):
    site.up(command="i=0; while [ $i -lt 1002 ]; do i=$((i+1)); echo $i >part$i; done")

    assert len(fetched(site)) == 1000
    assert "made more than is fetched without `outputs`" in site.said()
    rescued = [*site.project.glob("outputs/rescued/job-0/*")]
    assert len(rescued) == 2 if isinstance(site, Vast) else "kept" in site.said()


@pytest.mark.parametrize("site", proofs(Process, Docker, Ssh), indirect=True)
def test_the_result_includes_what_a_try_on_an_earlier_machine_has_made(site):
    first = "echo >early; echo >temporary; exit 1"

    site.up(
        command=f"[ -e early ] || {{ {first}; }}; rm temporary; echo >late",
        restart_on="new-machine",
    )

    assert fetched(site) == {"early", "late"}
    assert "warning" not in site.said()


@pytest.mark.parametrize("site", proofs(Docker, Ssh, Vast), indirect=True)
def test_each_task_on_a_reused_machine_gets_only_its_own_files(site):
    command = "[ $CLUSTER_RECONCILER_NODE = job-2 ] || echo >$CLUSTER_RECONCILER_NODE"
    reuse = {} if isinstance(site, Docker) else {"reuse": True}

    site.up(command=command, setup="echo >prepared", count=3, parallel=1, **reuse)

    assert [fetched(site, "job-0"), fetched(site, "job-1")] == [{"job-0"}, {"job-1"}]
    assert not (site.project / "outputs/job-2").exists()


@pytest.mark.parametrize("site", [Vast, *proofs(Ec2, Slurm, Kubernetes, PlugIn)], indirect=True)
def test_a_job_that_finishes_without_a_reconciler_keeps_what_it_has_made(site):
    if isinstance(site, Vast | Ec2):
        site.group["spot"] = True

    absence.a_finished_job_keeps_its_result(site.for_a_night(), absence.kill)
