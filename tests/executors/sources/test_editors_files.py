"""The files that editors and file managers keep for themselves are no change of code or data."""

import os
import threading
from contextlib import closing
from datetime import UTC, datetime

import pytest

from cluster_reconciler.actors.results.records.contents import OutputFilesChecker, with_file_listing
from cluster_reconciler.actors.results.records.same_code import CodeHashEquivalence
from cluster_reconciler.executors.made_from import Fingerprinter, InputUse, Sources
from cluster_reconciler.executors.sources import code, fingerprints
from cluster_reconciler.executors.sources.input_hashes import InputFiles, scan_metadata
from cluster_reconciler.messages.records import MIXED, Fingerprints, JobRecord
from cluster_reconciler.messages.verdicts import FolderDiff

LOCKS = ".~lock.rows.csv#", "~$rows.xlsx", ".train.py.swp", ".#train.py"
BACKUPS = "rows.csv~", "#rows.csv#"
OTHERS = "uv.lock", "radar.swp", "a~b", "thumbs.dbf", "my.directory", "_.py"
OF_FILE_MANAGERS = ".DS_Store", "._train.py", "Thumbs.db", "Desktop.ini", ".directory", "Icon\r"


@pytest.mark.parametrize("name", [*LOCKS, *OF_FILE_MANAGERS, *BACKUPS, *OTHERS])
def test_a_lock_never_counts_and_a_backup_counts_only_as_data(tmp_path, monkeypatch, name):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    folder = tmp_path / "project"
    (folder / "below").mkdir(parents=True)
    (folder / "below/train.py").touch()
    (folder / "below" / name).touch()
    sources = Sources(copy=str(folder), inputs={"data": str(folder)})

    with closing(Fingerprinter()) as fingerprinter:
        old = fingerprinter.current_fingerprints(sources, wait_s=None)
        (folder / "below" / name).unlink()
        new = fingerprinter.current_fingerprints(sources, wait_s=None)
        found = fingerprinter.differences([], [(old, new)])

    assert bool(found[old.code, new.code].removed) == (name in OTHERS)
    assert bool(found[old.inputs["data"], new.inputs["data"]].removed) == (
        name in (*BACKUPS, *OTHERS)
    )
    is_same_for_apply = CodeHashEquivalence(None, is_resumed=False).is_code_unchanged(
        old.code, new.code, str(folder)
    )
    assert is_same_for_apply == (name not in OTHERS)


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    folder = tmp_path / "project"
    (folder / "below").mkdir(parents=True)
    (folder / "train.py").write_text("first")
    (folder / "empty").touch()
    (folder / "link").symlink_to("train.py")
    os.link(folder / "train.py", folder / "twin.py")
    return folder


def put(path, text):
    """Write the file, or remove it if `text` is None."""
    path.unlink(missing_ok=True)
    if text is not None:
        path.write_text(text)


@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize(("then", "now"), [(None, "a"), ("a", "b"), ("a", None)])
def test_a_later_process_tells_finders_file_from_an_edit_by_the_snapshot(
    project, tmp_path, monkeypatch, then, now, is_edited
):
    put(project / ".DS_Store", then)
    old = code.fingerprint_in(code.snapshot(project, tmp_path / "store.code"))
    monkeypatch.setattr(fingerprints, "_listings", {})
    same_code = CodeHashEquivalence(tmp_path / "store", is_resumed=True, writes=False)

    put(project / ".DS_Store", now)
    put(project / "empty", "edit" if is_edited else "")
    latest = code.fingerprint(project)

    assert same_code.is_code_unchanged(old, latest, str(project)) != is_edited
    assert same_code.paths_changed_between(old, latest, str(project)) == ("empty",) * is_edited


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_result_without_listings_outlasts_finders_file_but_no_edit(
    project, monkeypatch, is_edited
):
    sources = Sources(copy=str(project), inputs={"data": str(project)})
    with closing(Fingerprinter()) as earlier:
        old = earlier.current_fingerprints(sources, wait_s=None)
    stamp = scan_metadata(InputFiles(str(project)), threading.Event()).fingerprint
    monkeypatch.setattr(fingerprints, "_listings", {})

    put(project / "below/.DS_Store", "a")
    if is_edited:
        put(project / "empty", "edit")
    with closing(Fingerprinter()) as later:
        new = later.current_fingerprints(sources, wait_s=None)
        found = later.differences([], [(old, new), (Fingerprints(inputs={"data": stamp}), new)])

    data = new.inputs["data"]
    for pair in (old.code, new.code), (old.inputs["data"], data), (stamp, data):
        assert (found.get(pair) == FolderDiff()) != is_edited


@pytest.mark.parametrize("changed", [(), ("empty",)])
def test_an_input_that_only_finder_changed_under_a_job_is_still_compared(project, changed):
    sources = Sources(inputs={"data": str(project)})
    with closing(Fingerprinter()) as fingerprinter:
        seen = []
        for text in "ab":
            put(project / ".DS_Store", text)
            seen.append(fingerprinter.current_fingerprints(sources, wait_s=None).inputs["data"])
        mixed = MIXED.join(seen)

        for name in changed:
            put(project / name, "edit")
        new = fingerprinter.current_fingerprints(sources, wait_s=None)
        found = fingerprinter.differences([], [(Fingerprints(inputs={"data": mixed}), new)])

    assert found[mixed, new.inputs["data"]] == FolderDiff(changed)


@pytest.mark.parametrize("now", ["longer", None])
def test_outputs_stay_intact_although_their_record_lists_explorers_file(project, now):
    put(project / "Thumbs.db", "a")
    job = with_file_listing(
        JobRecord(id="1", group="t", node="t-0", outcome="succeeded"), str(project)
    )

    put(project / "Thumbs.db", now)

    assert "Thumbs.db" in [file.path for file in job.listed]
    assert OutputFilesChecker().check_output_files(str(project), job) == "intact"


@pytest.mark.parametrize(("name", "warnings"), [(".DS_Store", 0), ("empty", 1)])
def test_after_a_takeover_finders_file_is_no_change_under_a_running_job(
    project, tmp_path, name, warnings
):
    put(project / ".DS_Store", "a")
    results = str(tmp_path / "results")
    os.makedirs(f"{results}/listings")
    with closing(Fingerprinter()) as earlier:
        given = earlier.current_fingerprints(Sources(inputs={"data": str(project)}), wait_s=None)
        earlier.save_file_hashes(results, given)
    use = InputUse(
        node="t-0",
        source=str(project),
        fingerprint=given.inputs["data"],
        since=datetime.fromtimestamp(0, UTC),
        is_linked=True,
        results=results,
    )

    put(project / name, "other")
    said = []
    with closing(Fingerprinter(said.append)) as later:
        recorded = later.fingerprint_after_job(
            use, later.hash_input(InputFiles(str(project)), None)
        )

    assert len(said) == recorded.count(MIXED) == warnings
