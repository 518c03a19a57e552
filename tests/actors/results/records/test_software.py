"""Recorded software is compared, and written as pins."""

import yaml

from cluster_reconciler.actors.results.records.mixed_software import mixed_software_notes
from cluster_reconciler.actors.results.records.pins import pinned_requirement_lines
from cluster_reconciler.actors.results.records.software import save_package_versions
from cluster_reconciler.executors.node.environments.software import write_version_report
from cluster_reconciler.executors.node.keeper.life import new_end_record
from cluster_reconciler.executors.node.keeper.streams import SecretMask
from cluster_reconciler.executors.node.keeper.used_software import (
    UsedSoftware,
    mark_package_report_outdated,
)
from cluster_reconciler.executors.node.machine import ENVIRONMENT_FILE, SYNCED_FILE
from cluster_reconciler.executors.providers.common.reporter import parse_life_end
from cluster_reconciler.messages.lives import Software
from cluster_reconciler.messages.records import JobRecord


def differences(home, *lists):
    jobs = []
    for number, software in enumerate(lists):
        save_package_versions(home, software)
        job = JobRecord(id="", group="w", node="", outcome="succeeded", software=software.digest)
        jobs.append((f"w-{number}", job))
    return [line.partition(": ")[2] for line in mixed_software_notes(jobs, [home])]


def test_the_first_differences_are_named_beginning_with_the_requested_packages(tmp_path):
    old = Software(python="3.9", packages={"a": "1", "z": "1"}, requested=("z",), image_id="x:1")
    new = Software(python="3.8", packages={"b": "1", "z": "2"}, image_id="x:2")

    assert differences(tmp_path, old, new) == [
        "z 1 (w-0) or 2 (w-1); image 1 (w-0) or 2 (w-1); Python 3.8 (w-1) or 3.9 (w-0); and 2 more"
    ]


def test_unknown_parts_and_the_installer_make_no_difference(tmp_path):
    of_uv = Software(python="3.9", packages={"a": "1"})
    of_pip = Software(python="3.9", packages={"a": "1", "pip": "23"})

    assert differences(tmp_path, of_uv, of_pip, Software(image_id="x:1")) == []


def test_the_pins_of_conda_have_channels_and_a_section_for_pip():
    packages = {"conda:a": "bioconda::1=h0", "b": "2", "c": "git+https://host/c@abc"}

    file = yaml.safe_load("\n".join(pinned_requirement_lines(Software(packages=packages))))

    of_pip = ["b==2", "c @ git+https://host/c@abc"]
    assert file["dependencies"] == ["bioconda::a=1=h0", {"pip": of_pip}]


def test_a_package_that_a_setup_has_replaced_is_pinned_by_its_source_without_secrets(tmp_path):
    info = tmp_path / "lib/python3.9/site-packages/mine-1.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Name: mine\nVersion: 1\n")
    (tmp_path / "conda-meta").mkdir()
    (tmp_path / ENVIRONMENT_FILE).write_text(str(tmp_path))
    write_version_report(str(tmp_path), None, set())
    sources = {
        '"file:///work", "dir_info": {}': "# mine 1 from a path or URL",
        '"https://h/secret", "vcs_info": {"vcs": "git", "commit_id": "a"}': "mine @ git+https://h/***@a",
    }
    for source, pin in sources.items():
        mark_package_report_outdated(str(tmp_path))
        (info / "direct_url.json").write_text(f'{{"url": {source}}}')

        packed = UsedSoftware(str(tmp_path)).packed_report(SecretMask(["secret"]))

        software = parse_life_end({**new_end_record(1, "exit", "", 0), "software": packed}).software
        assert software and [*pinned_requirement_lines(software)] == [pin]


def test_a_job_that_has_run_uv_sync_does_not_claim_the_shared_packages(tmp_path):
    (tmp_path / "conda-meta").mkdir()
    (tmp_path / ENVIRONMENT_FILE).write_text(str(tmp_path))
    write_version_report(str(tmp_path), None, set())
    used = UsedSoftware(str(tmp_path))
    assert used.packed_report(SecretMask([]))

    (tmp_path / SYNCED_FILE).write_text("/work \n")

    assert used.packed_report(SecretMask([])) == ""


def test_a_damaged_report_does_not_cost_a_success():
    end = parse_life_end({**new_end_record(1, "exit", "", 0), "software": "torn"})

    assert end.is_success and end.software is None


def test_a_lost_list_does_not_hide_that_the_records_differ(tmp_path):
    def lines(*digests):
        job = {"id": "", "group": "w", "node": "", "outcome": "succeeded"}
        jobs = [(f"w-{n}", JobRecord(**job, software=one)) for n, one in enumerate(digests)]
        return [*mixed_software_notes(jobs, [tmp_path])]

    assert lines("a", "a", "") == []
    assert "no intact list for w-0" in lines("a", "b")[0]
