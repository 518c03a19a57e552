"""A start with `renewed` brings the inputs on a used machine up to date, on each real kind."""

import os
import pickle
import shutil
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

import cluster_reconciler
from cluster_reconciler.executors.conformance import Subject
from cluster_reconciler.executors.conformance.cleanup import clean_up
from cluster_reconciler.executors.conformance.trial import Lease, Trial
from cluster_reconciler.executors.node.trees import stream
from cluster_reconciler.executors.providers.remote.agent import upload
from cluster_reconciler.executors.sources import code
from cluster_reconciler.messages import EndCause, Lifecycle, LifeSpec
from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.releases import released_build
from tests.kits.ssh.hosts import QUICK, Lab

pytestmark = pytest.mark.server

COMMAND = 'eval "$STEP"'
SHOW = 'find . -type f | while read -r f; do echo "has ${f#./}=$(cat "$f")"; done; echo shown'
every_kind = pytest.mark.parametrize("kind", ["Process", "Ssh", "Docker"], indirect=True)
copying_kinds = pytest.mark.parametrize("kind", ["Ssh", "Docker"], indirect=True)


@pytest.fixture(scope="module")
def kind(request, tmp_path_factory):
    """The name of a provider's class, and its settings."""
    home, settings = tmp_path_factory.mktemp("home"), {"unattended": 60}
    with pytest.MonkeyPatch.context() as patch, ExitStack() as held:
        for name in ("HOME", "XDG_STATE_HOME", "DOCKER_CONFIG"):
            patch.setenv(name, str(home))
        if request.param == "Ssh":
            lab = held.enter_context(Lab(home / "lab", QUICK))
            settings |= {"hosts": [lab.host().name], "slots": 2, "ssh_config": str(lab.config)}
        elif request.param == "Docker":
            host = held.enter_context(own_engine()).host
            settings |= {"host": host, "image": IMAGE, "network": "host"}
        yield f"{request.param}Provider", settings


class Service:
    """A machine whose inputs are the folders `data`, `other` and `outputs/*` of `project`."""

    def __init__(self, trial, project):
        self.trial, self.project, self.number, self.fields = trial, project, 0, {}
        self.boot = trial.boot_spec_or_skip(COMMAND, lifecycle=Lifecycle())
        self.lease = None

    def write(self, files):
        for name, text in files.items():
            (path := self.project / name).parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)
            path.write_text(text)
            # Each file gets the same old date, so that neither size nor date reveals an edit.
            os.utime(path, (1e9, 1e9))

    def life(self, *renewed):
        folders = (self.project / name for name in ("data", "other"))
        return LifeSpec(
            self.number + 1,
            inputs=tuple(map(str, sorted(self.project.glob("outputs/*")))),
            named_inputs={folder.name: str(folder) for folder in folders if folder.exists()},
            renewed=renewed,
            has_lived=self.number > 0,
            **self.fields,
        )

    def start(self, step, *renewed):
        life = self.life(*renewed)
        if self.lease is None:
            self.boot = replace(
                self.boot, lifecycle=replace(self.boot.lifecycle, inputs=life.named_inputs)
            )
            self.lease = self.trial.create_and_find(boot=self.boot)
        self.number += 1
        self.node = self.trial.start(self.lease, {"STEP": step}, life=life)
        end = self.trial.wait_for_life_end(self.node)
        self.trial.stop(self.lease, self.number)
        return end

    def run(self, step, *renewed):
        """Run `step`, and return the files that the machine then has."""
        end = self.start(f"{step}; {SHOW}", *renewed)
        assert end.is_success, end
        self.trial.wait_for_line(self.node, "shown")
        return dict(line[4:].split("=", 1) for line in self.node.printed_lines("has "))

    def conflicts(self, *renewed):
        return self.trial.call(
            "input_conflicts", self.lease.identity, self.boot, self.life(*renewed)
        )


@pytest.fixture
def service(kind, tmp_path):
    trial = Trial(Subject(partial(getattr(cluster_reconciler, kind[0]), **kind[1])))
    try:
        yield Service(trial, tmp_path / "project")
    finally:
        assert not clean_up(trial, has_passed=True)


@pytest.fixture
def top(kind):
    """A copied input, and its name in `renewed`.  A local node has copies only of results."""
    return ("outputs/prep-0", "outputs") if kind[0] == "ProcessProvider" else ("data", "data")


def below(folder, **files):
    return {f"{folder}/{name.replace('_', '/')}": text for name, text in files.items()}


@every_kind
def test_changes_arrive_and_the_services_own_files_stay(service, top):
    # given
    folder, name = top
    service.write(below(folder, edited="1", old_gone="1", theirs="1", used="1", a="1", b_c="1"))
    service.run(f"echo own >db; cd {folder}; echo own >index; echo own >theirs; rm used; cd -")

    # when
    shutil.rmtree(service.project / folder / "old")
    shutil.rmtree(service.project / folder / "b")
    (service.project / folder / "a").unlink()
    service.write(below(folder, edited="2", new_file="2", empty="", a_d="2", b="2"))

    # then
    now = below(folder, edited="2", new_file="2", empty="", a_d="2", b="2")
    now |= below(folder, index="own", theirs="own") | {"db": "own"}
    assert service.conflicts(name) == []
    assert service.run(f"test -e {folder}/old && exit 1", name) == now
    assert service.run(":", name) == now, "the request may be repeated"


@every_kind
def test_results_are_replaced_and_restored_work_is_not_put_back(service):
    # given a service that has continued the work of an earlier machine
    service.write(below("outputs", **{"prep-0_model": "1", "prep-1_model": "1"}))
    service.write(below("saved", state="old", **{"outputs_epoch-1_state": "old"}))
    service.fields = {"resumes": str(service.project / "saved")}
    service.boot = replace(service.boot, lifecycle=Lifecycle(outputs=("state", "outputs/epoch*")))
    service.run("echo newer >state")

    # when
    shutil.rmtree(service.project / "outputs/prep-1")
    service.write(below("outputs", **{"prep-0_model": "2", "prep-2_model": "2"}))

    # then
    assert service.run("test -e outputs/prep-1 && exit 1", "outputs") == {
        "outputs/prep-0/model": "2",
        "outputs/prep-2/model": "2",
        "outputs/epoch-1/state": "old",
        "state": "newer",
    }


@every_kind
def test_a_machine_without_inputs_gets_them_whether_it_is_new_or_used(service):
    service.run("echo own >db", "outputs")

    service.write({"outputs/prep-0/model": "1"})
    assert service.run(":", "outputs") == {"db": "own", "outputs/prep-0/model": "1"}

    shutil.rmtree(service.project / "outputs")
    assert service.run(":", "outputs") == {"db": "own"}


@copying_kinds
def test_a_new_machine_gets_all_inputs_and_a_used_one_only_what_differs(service, monkeypatch):
    # given
    service.write({"data/same": "1", "data/edited": "1", "other/file": "1", "outputs/a-0/b": "1"})
    assert len(service.run(":", "data")) == 4
    sent, encode, add = [], stream.encode_content, code.add_to_tar

    def encode_content(tree, wanted, *rest):
        sent.extend(tree.entries[index].path for index in wanted)
        return encode(tree, wanted, *rest)

    def add_to_tar(tar, tree, paths, *rest, **more):
        sent.extend(paths)
        add(tar, tree, paths, *rest, **more)

    monkeypatch.setattr(stream, "encode_content", encode_content)
    monkeypatch.setattr(code, "add_to_tar", add_to_tar)

    # when
    service.write({"data/edited": "2", "other/file": "2", "outputs/a-0/b": "2"})
    files = service.run(":", "data")

    # then
    assert files == {"data/same": "1", "data/edited": "2", "other/file": "1", "outputs/a-0/b": "1"}
    assert sent == ["data/edited"]


@pytest.mark.parametrize("kind", ["Ssh"], indirect=True)
def test_after_a_large_renewal_the_hosts_cache_serves_all_inputs(service, monkeypatch):
    # given a renewal that needs a connection of its own
    service.write({"data/model": "1", "other/file": "1", "outputs/a-0/b": "1"})
    service.run(":")
    service.write({"data/model": "2" * (upload.INLINE_BYTES_MAX + 1)})
    check = f'[ "$(wc -c <data/model)" -gt {upload.INLINE_BYTES_MAX} ] && echo own >data/model'
    assert service.start(check, "data").is_success

    # when a second node starts on the host, and no file can be sent
    monkeypatch.setattr(stream, "encode_content", None)
    second = Service(service.trial, service.project)
    second.boot = service.boot
    second.lease = service.trial.create_and_find(service.trial.identity("w-1"), service.boot)

    # then
    assert second.run(check) == {"data/model": "own", "other/file": "1", "outputs/a-0/b": "1"}


@every_kind
@pytest.mark.parametrize(
    ("step", "conflict"),
    [
        ("echo own >edited", "edited"),
        ("echo own >gone", "gone"),
        ("echo own >new", "new"),
        ("echo own >tree/own", "tree/own"),
        ("mv deep ../moved; ln -s ../moved deep", "deep"),
    ],
)
def test_nothing_is_overwritten_if_the_service_has_changed_a_renewed_file(
    service, top, step, conflict
):
    # given
    folder, name = top
    service.write(below(folder, edited="1", gone="1", deep_file="1", tree_file="1"))
    before = service.run(f"(cd {folder}; {step})")

    # when
    (service.project / folder / "gone").unlink()
    shutil.rmtree(service.project / folder / "tree")
    service.write(below(folder, edited="22", new="22", deep_file="22", tree="22"))
    conflicts, end = service.conflicts(name), service.start("echo ran >ran", name)

    # then
    assert conflicts == [f"{folder}/{conflict}"]
    assert end.cause is EndCause.START
    assert f"the service has changed {folder}/{conflict} on its machine" in end.reason
    assert "`restart --new-machine`" in end.reason
    assert service.run(":") == before


@every_kind
def test_a_change_that_keeps_size_and_date_is_remembered_across_renewals(service, top):
    # given
    folder, name = top
    service.write(below(folder, a="1", b="2", program="1"))
    tick = 'touch s t; until [ "$(stat -c %Y s)" != "$(stat -c %Y t)" ]; do touch t; sleep .1; done'
    service.run(f"{tick}; cd {folder}; cp -p b a; chmod +x program")
    service.write(below(folder, program="22"))
    assert service.run(":", name)[f"{folder}/program"] == "22", "a chmod is no change"

    # when
    service.write(below(folder, a="33"))

    # then
    assert service.conflicts(name) == [f"{folder}/a"]


@every_kind
def test_one_name_of_a_hard_link_is_replaced_by_itself(service, top):
    folder, name = top
    service.write(below(folder, a="1"))
    os.link(service.project / folder / "a", service.project / folder / "b")
    service.run(":")

    service.write(below(folder, a="2"))
    assert service.run(":", name) == below(folder, a="2", b="1")
    service.write(below(folder, b="3"))
    assert service.run(":", name) == below(folder, a="2", b="3")


@copying_kinds
def test_a_link_that_was_put_back_after_setup_is_not_the_services_change(service):
    # given a link whose target the setup makes
    service.write({"data/file": "1", "made": "the user's"})
    (service.project / "data/link").symlink_to("../made")
    service.boot = replace(service.boot, lifecycle=Lifecycle(setup="echo setup >made"))

    def set_up_and_run(*renewed):
        service.fields = {"copy": str(service.project), "is_setup": True}
        service.run("echo setup >made", *renewed)
        service.fields = {"copy": str(service.project)}
        return service.run("test -L data/link && cat data/link >seen || exit 1")

    service.boot = replace(service.boot, copy_exclude=("made",))
    assert set_up_and_run()["seen"] == "setup"

    # when
    service.write({"data/file": "2", "made": "the user's second"})

    # then
    assert set_up_and_run("data") == {"data/file": "2", "made": "setup", "seen": "setup"}


@every_kind
def test_any_start_finishes_an_interrupted_renewal_first(service, top, kind, monkeypatch):
    # given a renewal that fails after it has changed files
    folder, name = top
    service.write(below(folder, a="1", b="1", gone="1"))
    blocker = Path(service.run("pwd >where")["where"], "../inputs.list.new")
    (service.project / folder / "gone").unlink()
    service.write(below(folder, a="22", b="22", brief="22"))
    add = code.add_to_tar

    def add_and_fail(tar, tree, paths, *rest, **more):
        add(tar, tree, {*paths} - {f"{folder}/b"}, *rest, **more)
        tar.close()
        raise OSError("the disk has failed")

    with ExitStack() as fault:
        if kind[0] == "DockerProvider":
            fault.enter_context(monkeypatch.context()).setattr(code, "add_to_tar", add_and_fail)
        else:
            blocker.mkdir()
            fault.callback(blocker.rmdir)
        assert service.start("echo ran >ran", name).cause is EndCause.START

    # when
    (service.project / folder / "brief").unlink()
    service.write(below(folder, a="333"))

    # then
    assert service.run("rm where") == below(folder, a="333", b="22")


@pytest.mark.parametrize("kind", ["Process"], indirect=True)
def test_local_nodes_that_share_a_workdir_leave_the_users_files_alone(service, tmp_path):
    # given two nodes in one folder, with a linked input
    service.write({"data/file": "1", "outputs/prep-0/model": "1"})
    (work := tmp_path / "work").mkdir()
    trial = service.trial
    trial.subject = replace(
        trial.subject,
        shape=replace(trial.subject.shape, options={"workdir": str(work), "enable": "workdir"}),
    )
    service.run(":")
    second = Service(trial, service.project)
    second.lease = trial.create_and_find(trial.identity("w-1"), service.boot)
    second.run(":")

    # when
    service.write({"data/file": "22", "outputs/prep-0/model": "22"})

    # then
    assert service.run(":", "data", "outputs") == {"outputs/prep-0/model": "22"}
    assert second.run(":", "data", "outputs") == {"outputs/prep-0/model": "22"}
    assert (work / "data").is_symlink() and (work / "data/file").read_text() == "22"


_EARLIER = """
import pickle, sys, cluster_reconciler
from cluster_reconciler.executors.conformance.trial import Subject, Trial
from cluster_reconciler.messages import Lifecycle, LifeSpec
(name, settings), run, word, command, step, inputs, named = pickle.load(sys.stdin.buffer)
trial = Trial(Subject(lambda: getattr(cluster_reconciler, name)(**settings)))
trial.run, trial.word = run, word
lease = trial.create_reusable_machine(command, Lifecycle(inputs=named))
life = LifeSpec(1, inputs=inputs, named_inputs=named)
assert trial.wait_for_life_end(trial.start(lease, {"STEP": step}, life=life)).is_success
trial.provider.close()
"""


@every_kind
def test_a_machine_of_0_11_0_is_renewed_or_refused_by_its_records(service, top, kind):
    # given
    (folder, name), trial = top, service.trial
    service.write(below(folder, edited="1", gone="1", theirs="1", empty=""))
    (service.project / folder / "link").symlink_to("edited")
    os.utime(service.project / folder / "link", (1e9, 1e9), follow_symlinks=False)
    life, step = service.life(), f"echo own >{folder}/theirs"
    given = kind, trial.run, trial.word, COMMAND, step, life.inputs, life.named_inputs
    old = released_build("eccc0e8e")
    subprocess.run([sys.executable, "-c", _EARLIER], input=pickle.dumps(given), cwd=old, check=True)
    [listed] = trial.listed_leases(identity := trial.identity())
    service.boot = replace(service.boot, lifecycle=Lifecycle(inputs=life.named_inputs))
    service.lease, service.number = Lease(identity, listed.lease, service.boot), 1
    trial.take_over(service.lease)
    trial.listed_leases(identity)

    # when
    (service.project / folder / "gone").unlink()
    service.write(below(folder, edited="22"))

    # then a container, which has no record of its inputs, keeps them all
    if kind[0] == "DockerProvider":
        assert service.conflicts(name) == ["."]
        assert "use `restart --new-machine`" in service.start(":", name).reason
        kept = below(folder, edited="1", gone="1", theirs="own", empty="")
        assert service.run(":") == kept
        return
    assert service.run(":", name) == below(folder, edited="22", theirs="own", empty="")
    service.write(below(folder, theirs="22"))
    assert service.conflicts(name) == [f"{folder}/theirs"]


@every_kind
def test_bytecode_is_no_conflict_and_cannot_hide_a_renewed_module(service, top):
    # given bytecode that the user and the service have both written
    folder, name = top
    cached = f"{folder}/__pycache__/lib.pyc"
    service.write({f"{folder}/lib.py": "1", f"{folder}/old/a.py": "1", cached: "user"})
    own = f"mkdir {folder}/old/__pycache__; echo own >{folder}/old/__pycache__/a.pyc"
    service.run(f"echo service >{cached}; {own}")

    # when a module changes, but keeps its size and date, and a package is removed
    service.write({f"{folder}/lib.py": "2", cached: "user again"})
    shutil.rmtree(service.project / folder / "old")

    # then
    assert service.conflicts(name) == []
    assert service.run(f"test -e {folder}/old && exit 1", name) == {f"{folder}/lib.py": "2"}
