"""The rule that says which tasks are done, stale or not done, and which of them a start runs."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import asdict, replace

from cluster_reconciler.messages.freshness import (
    FreshnessAssessment,
    ImageTag,
    TaskFiles,
    WantedTasks,
    assess_cached_call_freshness,
    assess_task_freshness,
    changes_since_checkpoint,
    expected_upstream_results,
    tasks_to_rerun,
    tasks_to_run,
    wanted_tasks,
)
from cluster_reconciler.messages.lifecycle import Lifecycle
from cluster_reconciler.messages.reads import Reads
from cluster_reconciler.messages.records import (
    OWN_FILES,
    Acceptance,
    EarlierStep,
    Fingerprints,
    JobRecord,
    MadeFrom,
    PrintedNumbers,
    Settings,
    hash_earlier_step,
    results_table_digest,
    task_key,
)
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import (
    AfterStep,
    Along,
    Cancelled,
    CodeChanged,
    CodeGaps,
    CommandChanged,
    Done,
    EnvFileChanged,
    FolderDiff,
    ImageChanged,
    InputChanged,
    LibraryChanged,
    NotDone,
    OldCheckpoint,
    OutputAdded,
    OutputLacking,
    OutputsEdited,
    OutputsGone,
    SettingChanged,
    Stale,
)
from tests.kits.decider.lives_kit import gang, grid, service, shape

NOW = Fingerprints(code="now", command="now", env_file="now", inputs={"data": "now"})
BARE = Fingerprints(code="", command="now", env_file="", inputs={})
ADDED = FolderDiff(added=("table.csv",))
EDITED = FolderDiff(changed=("train.py",), added=("table.csv",))
RENAMED = FolderDiff(added=("new.py",), removed=("old.py",))
FILES = {("added", "now"): ADDED, ("edited", "now"): EDITED, ("renamed", "now"): RENAMED}
FILES["equivalent", "now"] = FolderDiff()

PREP, BEST = task_key("prep", "prep-0", {}), task_key("best", "best-0", {})
ONE, TWO, NEW = (task_key("trial", "", {"lr": lr}) for lr in "123")


def made(base=NOW, **changes):
    return MadeFrom(**asdict(base) | {"after": {}} | changes)


def given(**settings):
    return made(settings=Settings(**settings))


def stale(*reasons):
    return Stale(reasons)


def success(task, made_from):
    return JobRecord(id=str(task), group=task[0], node="", outcome="succeeded", made_from=made_from)


class Pipeline:
    """A finished run of `prep`, a matrix `trial` after it, and `best` after that."""

    def __init__(self, *, is_gang=False):
        self.wanted = {
            "best": WantedTasks((BEST,), ("trial",)),
            "trial": WantedTasks((ONE, TWO), ("prep",), is_gang),
            "prep": WantedTasks((PREP,)),
        }
        self.current, self.records, self.outputs = dict.fromkeys(self.wanted, NOW), {}, {}
        for group in reversed(self.wanted.values()):
            got = {
                name: hash_earlier_step(self.wanted[name].tasks, self.records)
                for name in group.after
            }
            self.records |= {task: success(task, made(after=got)) for task in group.tasks}

    def amend(self, task, **fields):
        self.records[task] = replace(self.records[task], **fields)

    def set_rows(self, *tasks):
        self.wanted["trial"] = replace(self.wanted["trial"], tasks=tasks)

    def remove_outputs(self, *tasks):
        self.outputs |= {self.records[task].id: "gone" for task in tasks}

    def verdict(self, task):
        return assess_task_freshness(
            self.wanted, self.current, self.records, self.outputs
        ).verdicts[task]

    def runs(self, mode=Mode.RESUME):
        return set(self.causes(mode))

    def causes(self, mode=Mode.RESUME):
        return tasks_to_run(
            assess_task_freshness(self.wanted, self.current, self.records, self.outputs), mode
        )


@pytest.mark.parametrize(
    ("made_from", "now", "verdict"),
    [
        (made(), NOW, Done()),
        (given(count=2), given(count=3), stale(SettingChanged("count"))),
        (given(pod_template=""), given(pod_template="a"), stale(SettingChanged("pod_template"))),
        (given(), given(pod_template="a"), Done(("pod_template",))),
        (given(), given(pod_template=""), Done()),
        (given(shell="bash"), given(), stale(SettingChanged("shell"))),
        (given(), given(together=True), stale(SettingChanged("together"))),
        (given(env={"LR": "1"}), given(env={"LR": "2"}), stale(SettingChanged("$LR"))),
        (given(env={"LR": "1"}), given(env={"LR": None}), Done(("env",))),
        (made(), given(env={"LR": "1"}), Done(("env",))),
        (given(inherited={"LR": "1"}), given(inherited={"LR": "2"}), stale(SettingChanged("$LR"))),
        (given(inherited={"": "1"}), given(inherited={"": "2"}), Done(("inherited",))),
        (given(has_mounts=True), given(), Done(("mounts",))),
        (given(outputs=("a/b",)), given(outputs=("a",)), stale(OutputAdded("a"))),
        (given(outputs=("*.pt",)), given(outputs=("a/b.pt",)), stale(OutputAdded("a/b.pt"))),
        (given(outputs=("a/", "*.pt", "c")), given(outputs=("./a/b", "b.pt")), Done()),
        (given(outputs=(".",)), given(outputs=("a",)), Done()),
        (made(given(outputs=("a",)), checkpoint=(given(),)), given(outputs=("a",)), Done()),
        (made(code="equivalent"), NOW, Done()),
        (made(code="unlisted"), NOW, stale(CodeChanged())),
        (made(code="edited"), NOW, stale(CodeChanged(EDITED))),
        (made(code="renamed"), NOW, stale(CodeChanged(RENAMED))),
        (made(code="added"), NOW, Done(added=("table.csv",))),
        (made(command="old", env_file="old"), NOW, stale(CommandChanged(), EnvFileChanged())),
        (made(inputs={"data": "added"}), NOW, stale(InputChanged("data", ADDED))),
        (made(inputs={"data": "~metadata"}), NOW, Done(("inputs",))),
        (made(command="with paths", inputs=None), NOW, Done(("command", "inputs"))),
        (
            made(command="old", settings=Settings(requirements="old")),
            replace(NOW, settings=Settings(requirements="new")),
            stale(CommandChanged(has_new_requirements=True)),
        ),
        (made(BARE, command="old", inputs=None), BARE, stale(CommandChanged())),
        (made(checkpoint=(NOW,)), NOW, Done()),
        (made(checkpoint=(made(code="added"),)), NOW, Done()),
        (made(checkpoint=(made(command="old"),)), NOW, stale(OldCheckpoint((CommandChanged(),)))),
        (made(checkpoint=(NOW,)), replace(NOW, command="new"), stale(CommandChanged())),
        (made(checkpoint=(Fingerprints(),)), NOW, Done(("checkpoint",))),
        (made(code=None), replace(NOW, code=None), Done(("code",))),
        (made(), replace(NOW, inputs={"data": None}), Done(("inputs",))),
        (MadeFrom(), NOW, Done(("code", "command", "env_file", "inputs"))),
        (made(), Fingerprints(), Done(("code", "command", "env_file", "inputs"))),
        (MadeFrom(command="now"), BARE, Done()),
        (made(BARE), Fingerprints(), Done(("command",))),
    ],
)
def test_a_succeeded_job_is_stale_when_its_code_command_or_inputs_have_changed(
    made_from, now, verdict
):
    records = {PREP: success(PREP, made_from)}

    assessment = assess_task_freshness(
        {"prep": WantedTasks((PREP,))}, {"prep": now}, records, (), FILES
    )

    assert assessment.verdicts == {PREP: verdict}
    assert not tasks_to_run(assessment, Mode.RESUME)
    assert bool(tasks_to_run(assessment, Mode.STALE)) == isinstance(verdict, Stale)


def test_reordering_a_job_matrix_reruns_no_task():
    run = Pipeline()
    run.set_rows(TWO, ONE)
    assert not run.runs(Mode.STALE)


@pytest.mark.parametrize("outcome", ["started", "failed", "stopped", "skipped"])
@pytest.mark.parametrize(("is_gang", "due"), [(False, {ONE, BEST}), (True, {ONE, TWO, BEST})])
def test_resuming_reruns_an_unfinished_task_with_its_gang_and_its_dependents(outcome, is_gang, due):
    run = Pipeline(is_gang=is_gang)
    run.amend(ONE, outcome=outcome)
    assert run.verdict(ONE) == NotDone()
    assert run.verdict(BEST) == stale(AfterStep("trial", "not_done"))
    assert run.runs() == due


def test_the_staleness_check_reports_what_changed_since_an_unfinished_tasks_last_try():
    run = Pipeline()
    run.amend(PREP, outcome="stopped", made_from=made(command="old"))
    assert run.verdict(PREP) == NotDone((CommandChanged(),))


def test_staleness_reaches_all_later_steps_but_repeats_them_only_on_request():
    run = Pipeline()
    run.current["prep"] = replace(NOW, command="new")
    assert run.verdict(BEST) == stale(AfterStep("trial", "stale"))
    assert (run.runs(), run.runs(Mode.STALE)) == (set(), {PREP, ONE, TWO, BEST})


def test_a_new_result_of_a_job_without_a_matrix_reruns_dependents_only_on_request():
    run = Pipeline()
    run.amend(PREP, id="again")
    assert run.verdict(ONE) == stale(AfterStep("prep", "other_results"))
    assert (run.runs(), run.runs(Mode.STALE)) == (set(), {ONE, TWO, BEST})


def test_resuming_reruns_a_job_if_an_upstream_matrix_task_has_a_new_result():
    run = Pipeline()
    run.amend(ONE, id="again")
    assert run.runs() == {BEST}


def test_a_rerun_with_identical_files_makes_nothing_stale():
    run = Pipeline()
    run.amend(PREP, id="again", result_id=run.records[PREP].id)
    assert not run.runs(Mode.STALE)


@pytest.mark.parametrize(("rows", "due"), [((ONE,), {BEST}), ((ONE, TWO, NEW), {NEW, BEST})])
def test_resuming_reruns_a_job_if_the_matrix_of_its_upstream_job_was_edited(rows, due):
    run = Pipeline()
    run.set_rows(*rows)
    assert run.runs() == due


def test_adding_a_dependency_to_a_job_makes_its_result_stale():
    run = Pipeline()
    run.wanted["best"] = WantedTasks((BEST,), ("trial", "prep"))
    assert run.verdict(BEST) == stale(AfterStep("prep", "added"))


def test_dropping_a_dependency_makes_a_job_stale_but_repeats_it_only_on_request():
    run = Pipeline()
    run.amend(BEST, made_from=replace(run.records[BEST].made_from, settings=Settings()))
    run.wanted["best"] = WantedTasks((BEST,))
    assert run.verdict(BEST) == stale(AfterStep("trial", "dropped"))
    assert (run.runs(), run.runs(Mode.STALE)) == (set(), {BEST})


def test_a_dependency_that_is_not_assessed_does_not_count_as_dropped():
    run = Pipeline()
    run.amend(BEST, made_from=replace(run.records[BEST].made_from, settings=Settings()))
    del run.wanted["trial"]
    assert run.verdict(BEST) == Done()


def test_a_rebuilt_record_that_names_groups_outside_its_after_is_not_stale():
    run = Pipeline()
    run.wanted["best"] = WantedTasks((BEST,))
    assert run.verdict(BEST) == Done()


@pytest.mark.parametrize(
    ("results", "changes"),
    [("older", [AfterStep("prep", "other_results")]), ("same", []), ("not recorded", [])],
)
def test_a_checkpoint_is_compared_with_the_results_of_the_earlier_steps(results, changes):
    run = Pipeline()
    last = run.records[ONE].made_from
    older = {"prep": replace(last.after["prep"], results="older")}
    after = {"older": older, "same": last.after, "not recorded": None}[results]

    run.amend(ONE, made_from=replace(last, checkpoint=(replace(NOW, after=after),)))

    assert run.verdict(ONE) == (stale(OldCheckpoint((*changes,))) if changes else Done())
    assert changes_since_checkpoint(run.records[ONE].made_from) == changes


@pytest.mark.parametrize("got", [None, {"prep": EarlierStep(hash_earlier_step([PREP], {}).tasks)}])
def test_dependencies_are_reported_as_unchecked_if_a_job_did_not_record_their_results(got):
    run = Pipeline()
    run.amend(ONE, made_from=made(after=got))
    assert (run.verdict(ONE), run.verdict(TWO)) == (Done(("after",)), Done())


@pytest.mark.parametrize(
    ("recorded", "gaps", "expected"),
    [
        ("now", CodeGaps(), Done()),
        ("edited", CodeGaps(), stale(CodeChanged(EDITED))),
        ("written", CodeGaps(("new.py",)), Done(("code_files",), code_files=("a.csv", "new.py"))),
        ("now", CodeGaps(lacks_git=True), Done(("untracked",))),
        (None, CodeGaps(lacks_git=True), Done(("code",))),
    ],
)
def test_code_in_a_workdir_is_compared_if_it_was_recorded_and_its_gaps_are_named(
    recorded, gaps, expected
):
    now = replace(NOW, code=None, workdir="now")
    wanted = {"prep": WantedTasks((PREP,), code_gaps=gaps)}
    records = {PREP: success(PREP, made(now, workdir=recorded))}
    files = FILES | {("written", "now"): FolderDiff(unchecked=("a.csv",))}

    assert (
        assess_task_freshness(wanted, {"prep": now}, records, None, files).verdicts[PREP]
        == expected
    )


def test_edited_outputs_are_stale_but_a_resumed_later_step_uses_them():
    run = Pipeline()
    run.outputs = {run.records[ONE].id: "edited", run.records[TWO].id: "unchecked"}
    run.amend(BEST, outcome="failed")
    assert (run.verdict(ONE), run.verdict(TWO)) == (stale(OutputsEdited()), Done(("outputs",)))
    assert (run.runs(), run.runs(Mode.STALE)) == ({BEST}, {ONE, BEST})


def test_partly_removed_outputs_make_no_later_step_stale_and_are_made_again_only_on_request():
    run = Pipeline()
    run.outputs = {run.records[ONE].id: "partial"}
    assert (run.verdict(ONE), run.verdict(BEST)) == (stale(OutputsGone(is_partial=True)), Done())
    run.amend(BEST, outcome="failed")
    assert (run.runs(), run.runs(Mode.STALE)) == ({BEST}, {ONE, BEST})


def test_a_step_that_got_altered_files_is_stale_and_is_repeated_only_on_request():
    run = Pipeline()
    [(group, step)] = run.records[BEST].made_from.after.items()
    run.amend(BEST, made_from=made(after={group: replace(step, was_altered=True)}))
    assert run.verdict(BEST) == stale(AfterStep(group, "altered"))
    assert (run.runs(), run.runs(Mode.STALE)) == (set(), {BEST})


def test_removed_outputs_that_no_step_needs_are_made_again_only_on_request():
    run = Pipeline()
    run.remove_outputs(ONE)
    assert (run.verdict(ONE), run.verdict(BEST)) == (stale(OutputsGone()), Done())
    assert (run.runs(), run.runs(Mode.STALE)) == (set(), {ONE, BEST})


@pytest.mark.parametrize(("is_gang", "trials"), [(False, {ONE}), (True, {ONE, TWO})])
def test_removed_outputs_are_made_again_for_the_steps_that_need_them(is_gang, trials):
    run = Pipeline(is_gang=is_gang)
    run.remove_outputs(PREP, ONE)
    run.amend(BEST, outcome="failed")
    assert run.runs() == {PREP, *trials, BEST}


def test_a_rerun_that_another_task_forces_names_that_tasks_group_as_the_cause():
    run = Pipeline(is_gang=True)
    run.remove_outputs(ONE)
    gang_runs = Along("trial", "gang")
    assert run.causes(Mode.STALE) == {ONE: None, TWO: gang_runs, BEST: Along("trial", "after")}

    run.amend(BEST, outcome="failed")
    assert run.causes() == {ONE: Along("best", "needed"), TWO: gang_runs, BEST: None}


def test_the_staleness_check_covers_the_tasks_of_every_job_but_no_services():
    groups = service("web"), grid("1e-3", name="trial"), gang("best", 2, after=("trial",))
    assert wanted_tasks(shape(*groups)) == {
        "trial": WantedTasks((("trial", (("x", "1e-3"),)),), lifecycle=groups[1].boot.lifecycle),
        "best": WantedTasks(
            (("best", "best-0"), ("best", "best-1")),
            ("trial",),
            is_gang=True,
            lifecycle=groups[2].boot.lifecycle,
        ),
    }


def test_a_task_that_got_data_which_changed_during_another_task_is_marked():
    run = Pipeline()

    run.amend(ONE, made_from=replace(run.records[ONE].made_from, inputs={"data": "old+now"}))

    assert run.verdict(ONE) == stale(InputChanged("data", FolderDiff()))
    assert run.verdict(TWO) == Done(rewritten=(InputChanged("data", FolderDiff()),))


@pytest.mark.parametrize("mode", [Mode.RESUME, Mode.STALE])
@pytest.mark.parametrize(
    ("code", "condition", "later"),
    [("now", "gone", ()), ("old", "gone", (ONE, TWO, BEST)), ("now", "intact", (ONE, TWO, BEST))],
)
def test_an_unfinished_repeat_spares_later_steps_if_it_only_replaces_removed_outputs(
    code, condition, later, mode
):
    run = Pipeline()
    old = replace(run.records[PREP], made_from=made(code=code))
    run.amend(PREP, id="repeat", outcome="stopped")

    found = assess_task_freshness(
        run.wanted, run.current, run.records, {old.id: condition}, {}, {PREP: [old]}
    )

    assert tasks_to_run(found, mode).keys() == {PREP, *later}


@pytest.mark.parametrize(("files", "later"), [("same", ()), ("other", (ONE, TWO, BEST))])
def test_a_failed_repeat_spares_later_steps_if_it_has_made_the_same_files(files, later):
    run = Pipeline()
    same = run.records[PREP].id
    old = replace(run.records[PREP], result_id=same)
    run.amend(PREP, id="repeat", outcome="failed", result_id=same if files == "same" else files)

    found = assess_task_freshness(
        run.wanted, run.current, run.records, {old.id: "intact"}, {}, {PREP: [old]}
    )

    assert tasks_to_run(found, Mode.STALE).keys() == {PREP, *later}


def test_making_the_removed_outputs_of_a_single_job_again_repeats_no_later_step():
    run = Pipeline()
    run.remove_outputs(PREP)
    assert run.runs(Mode.STALE) == {PREP}


def test_all_later_steps_presume_that_a_remade_step_gives_the_same_files():
    run = Pipeline()
    run.remove_outputs(PREP, ONE)

    found = assess_task_freshness(run.wanted, run.current, run.records, run.outputs)

    same = (("prep-0", run.records[PREP].id),)
    assert expected_upstream_results(found, Mode.STALE) == {"trial": same, "best": same}
    assert expected_upstream_results(found, Mode.RESUME) == {}


def test_later_steps_presume_the_files_of_every_member_of_a_remade_gang():
    first, second = ("prep", "prep-0"), ("prep", "prep-1")
    wanted = {
        "prep": WantedTasks((first, second), is_gang=True),
        "best": WantedTasks((BEST,), ("prep",)),
    }
    records = {task: success(task, made(after={})) for task in (first, second)}
    records[BEST] = success(BEST, made(after={"prep": hash_earlier_step((first, second), records)}))

    found = assess_task_freshness(
        wanted, dict.fromkeys(wanted, NOW), records, {records[first].id: "gone"}
    )

    assert tasks_to_run(found, Mode.STALE).keys() == {first, second}
    assert dict(expected_upstream_results(found, Mode.STALE)["best"]) == {
        "prep-0": records[first].id,
        "prep-1": records[second].id,
    }


@pytest.mark.parametrize(
    ("older_code", "due"),
    [("now", {PREP}), ("old", {PREP, ONE, TWO, BEST}), (None, {PREP, ONE, TWO, BEST})],
)
def test_a_stale_step_runs_alone_if_its_present_code_has_given_the_same_files(older_code, due):
    run = Pipeline()
    run.amend(PREP, result_id=run.records[PREP].id, made_from=made(code="edited"))
    older = replace(run.records[PREP], made_from=made(code=older_code))

    assessment = assess_task_freshness(
        run.wanted, run.current, run.records, successes={PREP: [older]}
    )

    assert tasks_to_run(assessment, Mode.STALE).keys() == due


def test_changes_since_a_checkpoint_include_settings_but_not_data_that_was_never_hashed():
    old = made(given(count=2), inputs={"a": "1", "b": "~1", "c": "1"})
    job = made(given(count=3), inputs={"a": "~2", "b": "2", "c": "2"}, checkpoint=(old,))
    assert changes_since_checkpoint(job) == [SettingChanged("count"), InputChanged("c")]


@pytest.mark.parametrize("mode", [Mode.RESUME, Mode.STALE])
@pytest.mark.parametrize("is_gang", [False, True])
def test_a_cancelled_task_does_not_run_even_if_the_step_before_it_does(mode, is_gang):
    pipeline = Pipeline(is_gang=is_gang)
    pipeline.amend(PREP, outcome="failed")

    pipeline.amend(ONE, outcome="cancelled", made_from=made(code="edited"))

    assert type(pipeline.verdict(ONE)) is Cancelled
    assert type(pipeline.verdict(ONE).reasons[0]) is CodeChanged
    assert pipeline.runs(mode) == ({PREP, BEST} if is_gang else {PREP, TWO, BEST})


def test_a_step_that_ran_without_a_cancelled_task_is_done_until_that_is_undone():
    pipeline = Pipeline()
    pipeline.amend(ONE, outcome="cancelled")
    got = hash_earlier_step((ONE, TWO), pipeline.records)
    pipeline.amend(BEST, made_from=made(after={"trial": got}))
    assert pipeline.verdict(BEST) == Done() and not pipeline.runs(Mode.STALE)

    pipeline.records[ONE] = pipeline.records[ONE].uncancelled()

    assert pipeline.runs() == {ONE, BEST}


@pytest.mark.parametrize(("on_laptop", "verdict"), [("local", Done), ("edited", Stale)])
def test_a_checkpoint_is_compared_with_the_defaults_of_the_provider_that_saved_it(
    on_laptop, verdict
):
    saved = Fingerprints(command="local", provider="process")
    made = MadeFrom(command="remote", provider="lab", checkpoint=(saved,))
    job = JobRecord(id="1", group="t", node="t-0", outcome="succeeded", made_from=made)

    found = assess_task_freshness(
        {"t": WantedTasks((job.task,))},
        {"t": Fingerprints(command="remote")},
        {job.task: job},
        elsewhere={"t": {"process": Fingerprints(command=on_laptop)}},
    )

    assert type(found.verdicts[job.task]) is verdict
    assert changes_since_checkpoint(made) == []


def test_a_call_is_stale_by_each_thing_that_it_has_read_and_that_differs_now():
    def reads(version):
        files = {"a.csv": version, "b.csv": "same"}
        return Reads(files, {"data/*": version}, {"LR": version}, {"/lib/numpy": version}, ("env",))

    assert assess_cached_call_freshness(reads("1"), reads("1")) == Done(("env",))
    assert assess_cached_call_freshness(reads("1"), reads("2")).reasons == (
        InputChanged("a.csv"),
        InputChanged("data/*"),
        SettingChanged("$LR"),
        LibraryChanged("numpy"),
    )


@pytest.mark.parametrize("provider", ["here", "lab"])
def test_a_task_is_stale_only_by_its_own_files(provider):
    own = {ONE: TaskFiles("old"), TWO: TaskFiles("new", "b.txt"), NEW: TaskFiles(None)}
    made_from = made(inputs={"data": "now", OWN_FILES: "old"}, provider=provider)
    records = {task: success(task, made_from) for task in own}
    wanted = {"trial": WantedTasks((*own,), own_files=(*own.items(),))}

    found = assess_task_freshness(
        wanted, {"trial": NOW}, records, elsewhere={"trial": {"lab": NOW}}
    )

    assert found.verdicts == {
        ONE: Done(),
        TWO: stale(InputChanged("b.txt")),
        NEW: Done(("inputs",)),
    }


def test_even_a_resume_repeats_a_task_of_another_number_of_shards():
    now = replace(NOW, settings=Settings(shards=3))
    records = {ONE: success(ONE, given(shards=2)), TWO: success(TWO, given(shards=3))}

    found = assess_task_freshness({"trial": WantedTasks((ONE, TWO))}, {"trial": now}, records)

    assert tasks_to_run(found, Mode.RESUME) == {ONE: None}


def test_a_step_is_stale_while_a_new_file_has_no_task_before_it():
    records = {ONE: success(ONE, made())}
    records[BEST] = success(BEST, made(after={"trial": hash_earlier_step((ONE,), records)}))
    wanted = {
        "trial": WantedTasks((ONE,), new_files=("b.txt",)),
        "best": WantedTasks((BEST,), ("trial",)),
    }

    found = assess_task_freshness(wanted, dict.fromkeys(wanted, NOW), records)

    assert found.verdicts == {ONE: Done(), BEST: stale(AfterStep("trial", "other_tasks"))}


@pytest.mark.parametrize(
    ("software", "made_from", "verdict"),
    [
        ("new", made(), Done()),
        ("", made(), Done(("image",))),
        ("old", made(), stale(ImageChanged("app"))),
        ("old", made(command="old"), stale(CommandChanged())),
        ("old", made(provider="another"), Done()),
        (
            "new",
            made(checkpoint=(made(software="old"),)),
            stale(OldCheckpoint((ImageChanged("app"),))),
        ),
    ],
)
def test_a_result_of_another_image_runs_again_with_the_steps_after_it(software, made_from, verdict):
    run = Pipeline()
    tags = {"": ImageTag("app", {"old": False, "new": True})}
    run.wanted["prep"] = replace(run.wanted["prep"], tags=tags)

    run.amend(PREP, software=software, made_from=made_from)

    assert run.verdict(PREP) == verdict
    assert run.runs(Mode.STALE) == ({PREP, ONE, TWO, BEST} if type(verdict) is Stale else set())


@pytest.mark.parametrize(
    ("on_lab", "verdict"), [("same", Done(("command",))), ("edited", stale(CommandChanged()))]
)
def test_a_result_of_a_provider_without_a_table_is_judged_by_the_other_entries(on_lab, verdict):
    made_from = made(provider="spot", other_commands={"gone": "any", "lab": "same"})
    now = replace(NOW, command=on_lab)

    found = assess_task_freshness(
        {"trial": WantedTasks((ONE,))},
        {"trial": now},
        {ONE: success(ONE, made_from)},
        elsewhere={"trial": {"lab": now}},
    )

    assert found.verdicts == {ONE: verdict}


@pytest.mark.parametrize(
    ("key", "outputs", "recorded", "lacking"),
    [
        (False, "a", {"missing_outputs": ("a",)}, ""),
        (True, "a", {}, ""),
        (True, "a b", {"missing_outputs": ("a",)}, "a"),
        (True, "b", {"missing_outputs": ("a",)}, ""),
        (True, "a b*", {"missing_outputs": ("b*",)}, ""),
        (True, "./a/x", {"missing_outputs": ("a",)}, "./a/x"),
        (True, "$lr.pt", {"missing_outputs": ("1.pt",)}, "1.pt"),
        (True, "numbers", {"outputs": ""}, "numbers"),
        (True, "a", {"unwritten_outputs": ("a",)}, ""),
        (True, "a", {"outputs": ""}, ""),
        ("written", "a", {"unwritten_outputs": ("a",)}, "a"),
        ("written", "a", {"outputs": ""}, "a"),
    ],
)
def test_a_success_that_require_outputs_would_now_fail_is_stale(key, outputs, recorded, lacking):
    run = Pipeline()
    run.amend(TWO, outputs="trial-1")
    run.amend(ONE, **{"outputs": "trial-0", "values": {"lr": "1"}, **recorded})

    keys = Lifecycle(outputs=tuple(outputs.split()), summary="numbers", require_outputs=key)
    run.wanted["trial"] = replace(run.wanted["trial"], lifecycle=keys)

    assert run.verdict(ONE) == (stale(OutputLacking(lacking)) if lacking else Done())
    assert run.runs(Mode.STALE) == ({ONE, BEST} if lacking else set())
    assert not run.runs(Mode.RESUME)


@pytest.mark.parametrize("outputs", [("m-?.pt", "m-*.pt"), ("*.json", ".meta.json")])
def test_a_fetched_output_does_not_lack_because_a_similar_glob_has_matched_nothing(outputs):
    run = Pipeline()
    made = replace(run.records[ONE].made_from, settings=Settings(outputs=outputs))
    run.amend(ONE, outputs="trial-0", missing_outputs=outputs[:1], made_from=made)

    keys = Lifecycle(outputs=outputs, require_outputs=True)
    run.wanted["trial"] = replace(run.wanted["trial"], lifecycle=keys)

    assert isinstance(run.verdict(ONE), Done)


def test_a_chosen_task_runs_again_with_its_gang_and_later_steps_but_no_cancelled_task():
    ranks = ("train", "train-0"), ("train", "train-1")
    prepare, kept, given_up = ("prepare", "prepare-0"), ("eval", "eval-0"), ("eval", "eval-1")
    groups = {
        "prepare": WantedTasks((prepare,)),
        "train": WantedTasks(ranks, after=("prepare",), is_gang=True),
        "eval": WantedTasks((kept, given_up), after=("train",)),
    }
    verdicts = dict.fromkeys((prepare, *ranks, kept), Done()) | {given_up: Cancelled()}

    assert tasks_to_rerun(FreshnessAssessment(groups, verdicts), {ranks[1], given_up}) == {
        ranks[0]: Along("train", "gang"),
        ranks[1]: Along("train", "chosen"),
        kept: Along("train", "after"),
    }


def test_a_resuming_start_runs_a_chosen_success_and_the_steps_after_it():
    steps = Pipeline()
    assessment = assess_task_freshness(steps.wanted, steps.current, steps.records, steps.outputs)

    running = tasks_to_run(assessment, Mode.RESUME, rerun=tasks_to_rerun(assessment, {ONE}))

    assert running == {ONE: Along("trial", "chosen"), BEST: Along("trial", "after")}


@pytest.mark.parametrize(
    ("edit", "keys", "is_stale"),
    [
        ({"duration": 9.0, "cost": 1.0, "outputs": "elsewhere"}, Lifecycle(retries=1), False),
        ({"printed": PrintedNumbers({"loss": (1.0, 1, 1)}, ("doubt",))}, None, False),
        ({"printed": PrintedNumbers({"loss": (1, 0, 1)})}, Lifecycle(), True),
        ({"printed": PrintedNumbers({"loss": ("nan", 1, 1)})}, Lifecycle(), True),
        ({"numbers": {"accuracy": 0.5}}, Lifecycle(), True),
        ({}, Lifecycle(scalars={"loss": "val {}"}), True),
        ({}, Lifecycle(summary="other.json"), True),
    ],
)
def test_a_step_with_a_table_depends_on_its_numbers_but_not_on_times_or_paths(edit, keys, is_stale):
    run = Pipeline()
    run.amend(ONE, printed=PrintedNumbers({"loss": (1, 1, 1)}))
    table = results_table_digest((TWO, ONE), run.records, Lifecycle())
    got = replace(hash_earlier_step((ONE, TWO), run.records), table=table)
    run.amend(BEST, made_from=made(after={"trial": got}))

    run.amend(ONE, **edit)
    run.wanted["trial"] = replace(run.wanted["trial"], lifecycle=keys)

    assert run.verdict(BEST) == (stale(AfterStep("trial", "other_numbers")) if is_stale else Done())
    assert run.runs(Mode.STALE) == ({BEST} if is_stale else set())
    assert not run.runs(Mode.RESUME)


def verdict_after_accepting(*codes, ran="edited", **changes):
    """Judge a job that ran with the code `ran`.  Each acceptance has removed `table.csv`."""
    at, files = datetime(2026, 3, 2, tzinfo=UTC), FolderDiff(removed=("table.csv",))
    accepted = tuple(Acceptance(at=at, code=code, files=files) for code in codes)
    records = {PREP: success(PREP, made(code=ran, accepted=accepted, **changes))}
    differences = FILES | {("had a table", "now"): FolderDiff(changed=("table.csv",))}
    wanted = {"prep": WantedTasks((PREP,))}
    return assess_task_freshness(wanted, {"prep": NOW}, records, {}, differences).verdicts[PREP]


@pytest.mark.parametrize(
    ("codes", "changes", "expected"),
    [
        (["now"], {}, Done(is_accepted=True)),
        (["renamed", "now", "renamed"], {}, Done(is_accepted=True)),
        (["added"], {}, Done(added=("table.csv",), is_accepted=True)),
        (["renamed"], {"ran": "now"}, Done()),
        (["renamed"], {}, stale(CodeChanged(RENAMED))),
        (["now"], {"command": "old"}, stale(CommandChanged())),
        (["added"], {"ran": "now", "command": "old"}, stale(CommandChanged())),
    ],
)
def test_accepted_code_counts_like_the_code_that_ran_and_hides_nothing_else(
    codes, changes, expected
):
    assert verdict_after_accepting(*codes, **changes) == expected


@pytest.mark.parametrize("ran", ["had a table", "unlisted"])
def test_a_file_that_returns_after_its_accepted_removal_has_changed(ran):
    returned = CodeChanged(FolderDiff(changed=("table.csv",)))

    assert verdict_after_accepting("added", ran=ran) == stale(returned)
    assert verdict_after_accepting("added", ran=ran, command="old") == stale(
        returned, CommandChanged()
    )
