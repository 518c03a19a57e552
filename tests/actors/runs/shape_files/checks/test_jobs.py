"""The keys of jobs, gangs and outputs: what they become, what is refused, and what a change does."""

from datetime import timedelta
from pathlib import Path

import pytest

from cluster_reconciler import Group, ShapeFileError
from cluster_reconciler.actors.runs.shape_files.comparison import (
    describe_node_changes,
    plan_shape_file_changes,
)
from cluster_reconciler.messages import BootSpec, Lifecycle
from tests.kits.cli.shape_file_kit import read, told

W = '[groups.w]\ncommand = "go"\n'
JOB = f'{W}restart = "on-failure"\n'
STAYS = f'{W}count = 2\nrestart_on = "same-machine"\n'
GANG = f"{JOB}count = 2\ntogether = true\n"
PREPARE = '[groups.prepare]\ncommand = "go"\nrestart = "never"\n'
HOSTS = '[providers.ssh]\nhosts = ["a", "b"]\n'
TRAINING = """\
[groups.rank]
count = 3
copy = "."
setup = "python3 -m venv .venv && .venv/bin/pip install -r requirements.txt"
command = ".venv/bin/python train.py"
restart = "on-failure"
together = true
outputs = ["model.pt"]
"""


def test_job_settings_are_loaded_with_their_paths_resolved_relative_to_the_shape_file():
    loading = read(TRAINING)

    [group], folder = loading.loaded.shape.groups, Path(loading.file).parent
    assert loading.cautions == ()
    assert group.shape.options == {"copy": str(folder)}
    assert group.boot.lifecycle == Lifecycle(
        "on-failure", "same-machine", setup=TRAINING.split('"')[3], together=True,
        outputs=("model.pt",), outputs_to=f"{folder}/outputs",
    )  # fmt: skip


def test_a_group_with_explicit_default_job_settings_equals_a_group_that_omits_them():
    written = Group(
        "w", command="go", restart="always", restart_on="new-machine", together=False, setup="",
        time_limit=None, outputs=[], after=[], parallel=None, shell="",
    )  # fmt: skip

    assert written == Group("w", command="go")
    assert written.boot.lifecycle is None


def test_any_job_setting_makes_nodes_restart_on_the_same_machine_by_default():
    each = dict(restart="never", setup="a", time_limit=9, together=True, outputs="a", after="b")  # noqa: C408

    for key, value in each.items():
        assert Group("w", command="go", **{key: value}).boot.lifecycle.restart_on == "same-machine"
        moved = Group("w", command="go", restart_on="new-machine", **{key: value})
        assert moved.boot.lifecycle.restart_on == "new-machine"
    assert Group("w", restart_on="same-machine").boot.lifecycle == Lifecycle()


def test_job_settings_give_the_same_group_as_keyword_arguments_or_as_a_lifecycle_object(tmp_path):
    short = Group("w", outputs=Path("a"), outputs_to=tmp_path, time_limit="1m", after="b")
    long = Lifecycle(outputs=("a",), outputs_to=str(tmp_path), time_limit=timedelta(minutes=1))

    assert short == Group("w", boot=BootSpec(lifecycle=long), after=["b", "b"])


def test_the_workdir_option_of_a_plug_in_is_not_made_absolute():
    options = {"workdir": "inside"}

    assert Group("w", provider="a:B", shape={"options": options}).shape.options == options
    assert Group("w", workdir=".").shape.options["workdir"] == str(Path.cwd())


@pytest.mark.parametrize(
    ("text", "place", "words"),
    [
        (f"{W}retries = 2", "3:1: groups.w.retries", 'write restart = "on-failure"'),
        (f"{W}boot.lifecycle.retries = 2", "3:1: groups.w.boot.lifecycle.retries", "on-failure"),
        (f'{W}fetch_timeout = "1m"', "3:1: groups.w.fetch_timeout", "has no outputs"),
        (f'{W}outputs_to = "~/a"', "3:1: groups.w.outputs_to", "remove outputs_to"),
        (
            f'{W}outputs = "a"\noutputs_to = "shape.toml"\nrestart = "never"',
            "4:1: groups.w.outputs_to",
            "the file",
        ),
        (f'{W}outputs = ["a", "~/b"]', "3:17: groups.w.outputs[1]", "leads out of"),
        (f'{W}restart = "on_failure"\nretries = 1', "3:1: groups.w.restart", '"on-failure"?'),
        (f"{W}parallel = 2", "3:1: groups.w.parallel", "never start; add restart"),
        (f"{GANG}parallel = 1", "6:1: groups.w.parallel", "remove parallel or together"),
        (f'{GANG}env.A = "address:w-0"', "6:1: groups.w.env", "use MASTER_ADDR"),
        (f'{JOB}after = "prepar"\n{PREPARE}', "4:1: groups.w.after", '(did you mean "prepare"?)'),
        (f'{JOB}after = "prepare"\n{PREPARE}after = "w"', "4:1: groups.w.after", "in a circle"),
        (f'{W}copy = "."\nworkdir = "."', "4:1: groups.w.workdir", "remove one of them"),
        (f'{W}workdir = "."\n[providers.process]\ncopy = "."', "3:1: groups.w.workdir", 'copy = ""'),
        (f'{W}workdir = "absent"', "3:1: groups.w.workdir", "a folder that exists"),
        (f'{W}workdir = "."\nprovider = "docker"\nimage = "a"', "3:1: groups.w.workdir", "write copy"),
        (f'{W}workdir = "absent"\nprovider = "slurm"', "3:1: groups.w.workdir", "a folder that exists"),
        (f'{W}workdir = "/a"\ncopy = "."\nprovider = "ssh"\n{HOSTS}', "3:1: groups.w.workdir", "remove one"),
        (f'{W}workdir = "/"\ninputs.a = "."\nprovider = "slurm"', "3:1: groups.w.workdir", "remove inputs"),
        (f'{W}workdir = "."\nprovider = "slurm"\n[providers.slurm]\nlogin = "hpc"', "3:1: groups.w.workdir",
            'write its path there, such as "~/project"'),
        (f'{W}shell = "bash \'"', "3:1: groups.w.shell", 'such as "bash"'),
        (f'{JOB}count = 3\ntogether = true\nprovider = "ssh"\n{HOSTS}', "4:1: groups.w.count",
            "all its 3 nodes at once, but these hosts have capacity for 2; lower count"),
        (f'{JOB}count = 9\nparallel = 3\nprovider = "ssh"\n{HOSTS}', "5:1: groups.w.parallel",
            "lower parallel"),
    ],
)  # fmt: skip
def test_an_invalid_job_setting_gives_a_single_error_with_its_line_and_a_fix(text, place, words):
    [fault] = told(text)

    assert fault.startswith(f"{place}: ") and words in fault
    assert read(text).cautions == ()


def test_a_group_defined_in_python_validates_its_job_settings_but_not_the_names_of_its_dependencies():
    with pytest.raises(ShapeFileError, match=r'Group\("w"\): parallel: .*never finish'):
        Group("w", command="go", parallel=2)
    assert Group("w", command="go", after="other").after == ("other",)


SERVICE_ON_HOSTS = '[groups.web]\nprovider = "ssh"\ncommand = "go"'
GANG_ON_HOSTS = (
    '[groups.{}]\nprovider = "ssh"\ncommand = "go"\nrestart = "never"\ntogether = true\ncount = 2\n'
)


@pytest.mark.parametrize(
    ("keys", "warning"),
    [
        ('parallel = 2\nafter = "prepare"', None),
        ("", None),
        (f"parallel = 2\n{SERVICE_ON_HOSTS}", "capacity for 2 of 5 nodes"),
        (
            f'after = "prepare"\n{SERVICE_ON_HOSTS}',
            "capacity for 2 of 51 nodes; give the jobs parallel",
        ),
        (GANG_ON_HOSTS.format("a"), None),
        (GANG_ON_HOSTS.format("a") + GANG_ON_HOSTS.format("b"), "capacity for 2 of 4 nodes"),
    ],
)
def test_validation_warns_when_more_nodes_must_run_at_once_than_the_ssh_hosts_allow(keys, warning):
    on_hosts = 'provider = "ssh"\n'
    loading = read(f"{JOB}{on_hosts}count = 50\n{keys}\n{PREPARE}{on_hosts}count = 2\n{HOSTS}")

    assert loading.faults == ()
    assert [warning in each.text for each in loading.cautions] == [True] * bool(warning)


@pytest.mark.parametrize(
    ("old", "new", "summary", "lines"),
    [
        (STAYS, STAYS.replace("go", "stay"), "2 restarted",
            ["~ w-0..w-1: restarted on the same machine, 1 at a time", 'command: "go" -> "stay"']),
        (STAYS, f'{STAYS}role = "r"', "2 replaced",
            ["~ w-0..w-1: replaced, 1 at a time", 'role: "w" -> "r"']),
        (JOB, f"{JOB}retries = 5", "1 kept", ["= w-0: kept, changed in place", "retries: 3 -> 5"]),
        (W, f'{W}restart_on = "same-machine"', "1 replaced",
            ["~ w-0: replaced", 'restart_on: "new-machine" -> "same-machine"']),
        (GANG, GANG.replace("2", "3"), "1 added, 2 restarted",
            ["~ w-0..w-1: restarted on the same machine, all at once",
             "count: 2 -> 3, and a gang starts as one", "nodes that have finished run again",
             "+ w-2: added"]),
    ],
)  # fmt: skip
def test_plan_command_shows_nodes_restarting_in_place_unless_the_change_needs_a_new_machine(
    old, new, summary, lines
):
    report = plan_shape_file_changes(read(old), read(new))

    assert (report.summary, [line.strip() for line in describe_node_changes(report)]) == (
        summary,
        lines,
    )
    assert sum(node.restarted for node in report.nodes) == report.restarted


def test_plan_command_lists_a_dependent_job_one_phase_after_its_dependencies():
    new = f'{JOB}count = 3\nparallel = 2\nafter = "prepare"\n{PREPARE.replace("go", "again")}'

    report = plan_shape_file_changes(read(PREPARE), read(new))

    steps = [[(s["action"], s["nodes"]) for s in w["steps"] if s["nodes"]] for w in report.waves]
    assert steps == [
        [("restart_command", ["prepare-0"])],
        [("create_lease", ["w-0", "w-1", "w-2"])],
    ]
    assert [*describe_node_changes(report)][:2] == [
        "+ w-0..w-2: added, 2 at a time",
        "    started after the success of prepare",
    ]
