"""A hazard refuses a new run and a change of a run, however they are asked for."""

import json

import pytest

from cluster_reconciler import (
    Cluster,
    ClusterExecutor,
    ClusterShape,
    Group,
    ProcessProvider,
    ShapeFileError,
    load_shape,
    up,
)
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from tests.kits.cli.process_kit import command
from tests.kits.waiting import until

__all__ = ["command"]

pytestmark = pytest.mark.process

CAUSE = "must not end in `&`"
ALLOW = 'allow = ["hidden-failure"]\n'


def write(user, command, top="", more=""):
    """Write a job that is a hazard if its command ends in `&`."""
    (user.folder / "w").mkdir(exist_ok=True)
    group = f"[groups.a]\nrestart = 'never'\nworkdir = 'w'\ncommand = {json.dumps(command)}\n"
    (file := user.folder / "cluster.toml").write_text(f"name = 'job'\n{top}{group}{more}")
    return file


def start_stored_run(user):
    """Leave a running job with a hazard that its file does not allow, as after an upgrade."""
    command = "echo >> starts; sleep 300; true &"
    write(user, command, ALLOW)
    user("up -d")
    until((user.folder / "w/starts").exists)
    return write(user, command)


@pytest.mark.parametrize("verb", ["up", "up -d", "up --resume", "validate", "plan"])
def test_the_refusal_gives_the_correction_once_and_then_the_override(verb, user):
    write(user, "touch ran &")

    said = user(verb, 2)

    assert said.count(CAUSE) == 1
    assert "cluster.toml:5:1: groups.a.command: " in said
    assert f"; to run it as it is, write {ALLOW.strip()} at the top of the file\n" in said
    assert not (user.folder / "w/ran").exists() and not active_run_folders()


def test_doctor_fails_and_still_checks_the_providers(user):
    write(user, "true &")

    report = user.json("doctor", 1)

    assert report["providers"] and [each["level"] for each in report["findings"]] == ["error"]


def test_json_names_the_hazard(user):
    write(user, "true &")

    [of_validate] = user.json("validate", 2)["files"][0]["faults"]
    [of_up] = user.json("up", 2)["faults"]

    assert of_validate["hazard"] == of_up["hazard"] == "hidden-failure"


def test_an_allowed_hazard_is_not_mentioned_and_allow_makes_no_result_stale(user):
    write(user, "true")
    user("up")
    write(user, "true", ALLOW)
    assert "would run 0 of 1" in user("plan --stale")

    write(user, "true &", 'allow = "hidden-failure"\n')

    assert CAUSE not in user("validate --strict") + user("up")


def test_allow_overrides_only_the_hazards_that_it_names(user):
    write(user, "true &", 'allow = ["missing-files"]\n')
    assert CAUSE in user("up", 2)

    write(user, "true &", 'allow = ["hidden-failures"]\n')
    assert 'did you mean "hidden-failure"' in user("up", 2)


@pytest.mark.parametrize("verb", ["run", "run -d"])
def test_run_names_its_option(verb, user):
    said = user(f"{verb} -- sh -c 'true &'", 2)

    assert said.count(CAUSE) == 1 and "add --allow hidden-failure" in said
    assert "job.json" not in said
    assert "in a shape file, write allow" in user("up --allow hidden-failure", 2)
    user(f"{verb} --allow hidden-failure -- sh -c 'true &'")


def test_apply_refuses_a_new_hazard_until_it_is_allowed(user):
    write(user, "exec sleep 300")
    user("up -d")
    before = user.commands(1)

    write(user, "sleep 301; true &")
    assert [user(line, 2).count(CAUSE) for line in ("apply --yes", "apply --dry-run")] == [1, 1]
    assert CAUSE in user("restart --reconciler", 2)
    assert user.commands(1) == before

    write(user, "sleep 301; true &", ALLOW)
    user("apply --yes")
    until(lambda: user.processes("sleep") - before)
    user("down")


def test_a_stored_run_is_read_taken_over_and_ended(user):
    start_stored_run(user)
    for line in "status", "logs", "results", "apply --yes", "restart --reconciler", "up -d":
        user(line)
    user.kill()

    said = user("up -d")

    assert said.count(CAUSE) == 1 and "notice" in said
    user("down")
    assert (user.folder / "w/starts").read_text() == "\n"
    assert CAUSE in user("up -d", 2)


@pytest.mark.parametrize(("line", "edit"), [("up -d", "count = 2\n"), ("up -d --stale", "")])
def test_a_takeover_that_would_start_new_work_is_refused(line, edit, user):
    file = start_stored_run(user)
    user.kill()
    file.write_text(file.read_text() + edit)

    assert CAUSE in user(line, 2)

    assert len(user.processes("sleep")) == 1
    user("down")


def test_a_refused_start_leaves_idle_machines_for_the_corrected_file(user):
    keeps = "reuse = true\nidle_timeout = '1h'\n"
    write(user, "true", more=keeps)
    user("up")
    pid = user.json("status")["run"]["pid"]

    write(user, "true &", more=keeps)
    assert user("up", 2).count(CAUSE) == 1

    assert user.json("status")["run"]["pid"] == pid
    user("down")


def test_the_function_up_refuses_and_attaches_like_the_subcommand(user):
    group = Group("a", command="true &", restart="never")
    with pytest.raises(ShapeFileError, match=r'shape: .*allow=\["hidden-failure"\]'):
        up(group, name="new")
    assert up(group, name="new", allow="hidden-failure").wait().run.succeeded == 1

    file = start_stored_run(user)
    up(file).down()

    with pytest.raises(ShapeFileError, match="at the top of the file"):
        up(file)


@pytest.mark.parametrize("options", [{}, {"serve": True}, {"store": "run.json"}])
def test_a_program_that_starts_a_file_obeys_its_allow(options, user):
    options = options | ({"store": user.folder / "run.json"} if "store" in options else {})
    with pytest.raises(ShapeFileError, match="at the top of the file"):
        Cluster.from_file(write(user, "true &"), **options)

    with Cluster.from_file(write(user, "true &", ALLOW), **options) as cluster:
        cluster.wait_finished(60)


def test_a_wrong_name_for_allow_is_refused_with_the_names(user):
    with pytest.raises(ValueError, match="missing-files, wrong-value"):
        Cluster.start(ClusterShape(groups=[]), providers=[], allow=["all"])
    with pytest.raises(TypeError, match=r"pass it to `Cluster\.start`"):
        Group("a", command="true", allow=["missing-files"])


def test_an_edit_with_a_hazard_is_not_applied_by_watch(user, command):
    write(user, "exec sleep 300")
    watch = command("up", "--watch")
    before = user.commands(1)

    write(user, "sleep 301; true &")

    until(lambda: "the edit was not applied" in watch.errors)
    assert CAUSE in watch.errors and user.commands(1) == before


def test_a_program_is_refused_for_what_its_group_has_found_but_takes_its_run_over(user):
    # given a hazard that only validation finds
    def shape(data="~/data", count=1, generation=1):
        group = Group("a", count=count, command="sleep 300", env={"DATA": data}, restart="never")
        return ClusterShape(groups=[group], generation=generation)

    def start(**options):
        store = user.folder / "run.json"
        return Cluster.start(shape(), providers=[ProcessProvider()], store=store, **options)

    with pytest.raises(ShapeFileError, match=r'Group\("a"\): .*allow=\["wrong-value"\]'):
        start()
    cluster = start(allow=["wrong-value"])
    user.commands(1)
    cluster.close(drain=False)

    with start() as cluster:
        cluster.update_desired(shape(count=2, generation=2))
        with pytest.raises(ShapeFileError, match="not expanded"):
            cluster.update_desired(shape("~/other", generation=3))

    with pytest.raises(ShapeFileError):
        start()


def test_load_shape_returns_a_shape_with_a_hazard_which_then_refuses_the_start(user):
    loaded = load_shape(write(user, "echo $PYTEST_CURRENT_TEST"))

    with pytest.raises(ShapeFileError, match=r"cluster\.toml:5:1: .*at the top of the file"):
        Cluster.start(loaded.shape, providers=loaded.make_providers())


def test_an_executor_takes_allow(user):
    keys = {"env": {"DATA": "~/data"}}
    with pytest.raises(ShapeFileError, match=r'allow=\["wrong-value"\]'):
        ClusterExecutor(**keys)

    with ClusterExecutor(allow=["wrong-value"], **keys) as pool:
        assert pool.submit(abs, -1).result() == 1


def test_a_group_that_uses_a_variable_of_the_shell_is_refused(user):
    shape = ClusterShape(groups=[Group("a", command="echo $PYTEST_CURRENT_TEST")])

    with pytest.raises(ShapeFileError, match="plain-env:PYTEST_CURRENT_TEST"):
        Cluster.start(shape, providers=[ProcessProvider()])


class Priced(ProcessProvider):
    """Local nodes of a program's own provider, which are not free."""

    machine_prices = "unknown"


def test_a_program_uploads_no_secret_to_its_own_provider_unless_that_is_free(user):
    (code := user.folder / "code").mkdir()
    shape = ClusterShape(groups=[Group("a", command="exec sleep 300", copy=code)])

    def save_secret():
        (code / ".env").write_text("HF_TOKEN=made-up-value-1\n")

    with Cluster.start(shape, providers=[Priced()]) as cluster:
        save_secret()
        with pytest.raises(ShapeFileError, match="sets HF_TOKEN"):
            cluster.restart(["a"])

    with pytest.raises(ShapeFileError, match='allow=\\["exposed-secret"\\]'):
        Cluster.start(shape, providers=[Priced()])
    Cluster.start(shape, providers=[ProcessProvider()]).close()


def test_a_hazard_that_depends_on_the_count_belongs_only_to_that_group(user):
    keys = {"command": "true torchrun --standalone a.py", "together": True, "restart": "never"}
    gang, alone = Group("a", count=2, **keys), Group("a", count=1, **keys)

    with pytest.raises(ShapeFileError, match="remove --standalone"):
        Cluster.start(ClusterShape(groups=[gang]), providers=[ProcessProvider()])
    Cluster.start(ClusterShape(groups=[alone]), providers=[ProcessProvider()]).close()


def test_a_resume_that_would_repeat_a_failed_job_is_refused_but_a_takeover_is_not(user):
    command, tasks = "test $x = 1; sleep 300; true &", "matrix.x = [0, 1]\n"
    write(user, command, ALLOW, tasks)
    user("up -d")
    until(lambda: user.json("status")["run"]["failed"] == 1)
    user.kill()
    write(user, command, more=tasks)

    assert CAUSE in user("up -d --resume", 2)

    user("up -d --no-wait")
    user("down")
