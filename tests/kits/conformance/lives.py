"""A simulated provider with lives and outputs that keeps every law, and one that breaks each."""

import os
import shlex
from dataclasses import dataclass, field
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.executors.providers.digest import life_digest
from cluster_reconciler.messages import (
    CommandEnded,
    EndCause,
    Fetched,
    Fetching,
    LifeEnd,
    SwactorJoined,
)
from tests.kits.conformance import cloud


@dataclass
class Disk:
    files: dict = field(default_factory=dict)
    links: dict = field(default_factory=dict)
    latest: Life | None = None
    fence: int = 0
    is_fetching: bool = False


class Life(cloud.Session):
    def __init__(self, provider, spec, context, disk):
        super().__init__(provider.cloud, spec.boot, context)
        self.number, self.digest = spec.life.number, life_digest(spec)
        self.disk, self.result, self.env = disk, None, spec.life.variables | context.env
        if limit := spec.boot.lifecycle.time_limit:
            self.cloud.later(limit.total_seconds(), lambda: self.finish(EndCause.TIME_LIMIT))

    def finish(self, cause, code=None):
        if self.alive:
            self.alive, self.result = False, LifeEnd(self.number, cause, exit_code=code)
            self.context.report(CommandEnded(self.context.session_id, self.result))

    def run(self):
        while self.alive:
            match shlex.split(self.steps.pop(0) if self.steps else "exit 0"):
                case ["exit", code]:
                    self.finish(EndCause.EXIT, int(self.env.get(code[1:], code)))
                case ["sleep", *_]:
                    self.context.report(SwactorJoined(self.id, "a node"))
                    return
                case ["/bin/sh", "-c", script, word, "&", "wait"]:
                    self.command_line, self.steps = word, script.split(" && ")
                case ["echo", text, ">", path]:
                    self.disk.files[path] = text
                case ["ln", "-s", target, path]:
                    self.disk.links[path] = target
                case ["test", "-f", path]:
                    self.steps = [f"exit {int(path not in self.disk.files)}"]
                case ["echo", text]:
                    self.say(text)
                case ["printf", _, *names]:
                    for name in names:
                        self.say(f"got {self.env.get(name[1:], '')}")
                case words:
                    assert words[0] in {"trap", "mkdir"}, words


class WithLives(cloud.Lawful):
    destroys_at_any_time = True

    def disk(self, identity):
        return vars(self.machine(identity)).setdefault("disk", Disk())

    def start_bootstrap(self, spec, context):
        if spec.life is None:
            super().start_bootstrap(spec, context)
            return
        disk = self.disk(context.identity)
        latest = disk.latest
        if spec.life.number > max(disk.fence, latest.number if latest else 0):
            self.begin(spec, context)
        elif not (latest and self.is_same(latest, spec)):
            end = LifeEnd(latest.number if latest else 0, EndCause.OUTDATED)
            context.report(CommandEnded(context.session_id, end))
        elif latest.alive:
            self.attach_life(latest, spec, context)
        else:
            self.report_result(latest, spec, context)

    def begin(self, spec, context):
        disk = self.disk(context.identity)
        disk.latest = Life(self, spec, context, disk)
        self.sessions(context.identity).append(disk.latest)

    def is_same(self, life, spec):
        return life.digest == life_digest(spec)

    def attach_life(self, life, spec, context):
        self.attach(life, context)

    def report_result(self, life, spec, context):
        context.report(CommandEnded(context.session_id, life.result))

    def stop_command(self, identity, lease, life):
        disk = self.disk(identity)
        disk.fence = max(disk.fence, life)
        if disk.latest:
            self.terminate(disk.latest)
        return disk.latest and disk.latest.result

    def terminate(self, life):
        life.finish(EndCause.STOPPED)

    def fetch_outputs(self, identity, lease, paths, folder):
        disk, folder = self.disk(identity), Path(folder)
        disk.is_fetching = not disk.is_fetching
        if disk.is_fetching:
            return Fetching()
        names = {p: [n for n in disk.files | disk.links if self.matches(p, n)] for p in paths}
        texts = {n: disk.files.get(disk.links.get(n, n)) for each in names.values() for n in each}
        earlier = self.make_room(folder)
        for name, text in texts.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            self.write(folder / name, text, disk.links.get(name))
        return Fetched(missing=tuple(p for p in paths if not names[p]), earlier=earlier)

    def matches(self, path, name):
        return fnmatch(name, path) or name.startswith(f"{path}/")

    def make_room(self, folder):
        if not folder.exists():
            return ""
        return str(folder.rename(f"{folder}-{len(os.listdir(folder.parent))}"))

    def write(self, file, text, target):
        if text is not None:
            file.write_text(text)


breaks = partial(cloud.breaks, lawful=WithLives)


@breaks("the_end_of_a_life_keeps_the_machine", "begin")
def calls_an_end_a_loss(p, real, spec, context):
    def report(one):
        context.report(one)
        if isinstance(one, CommandEnded):
            context.lost("it has ended")

    real(spec, replace(context, report=report))


@breaks("no_life_runs_twice", "report_result")
def keeps_results_in_memory(p, real, life, spec, context):
    if p is p.cloud.objects[0]:
        real(life, spec, context)
    else:
        p.begin(spec, context)


@breaks("a_running_life_is_taken_over", "attach_life")
def starts_a_running_life_again(p, real, life, spec, context):
    p.begin(spec, context)


@breaks("files_stay_between_lives", "begin")
def begins_in_an_empty_folder(p, real, spec, context):
    p.disk(context.identity).files.clear()
    real(spec, context)


@breaks("a_life_gets_its_variables", "begin")
def overrides_the_users_env(p, real, spec, context):
    real(spec, replace(context, env=context.env | spec.life.variables))


@breaks("a_stopped_life_never_starts", "stop_command")
def stops_only_what_runs(p, real, identity, lease, life):
    return real(identity, lease, 0)


@breaks("another_command_is_outdated", "is_same")
def compares_only_numbers(p, real, life, spec):
    return True


@breaks("a_life_ends_at_its_time_limit", "begin")
def ignores_the_time_limit(p, real, spec, context):
    lifecycle = replace(spec.boot.lifecycle, time_limit=None)
    real(replace(spec, boot=replace(spec.boot, lifecycle=lifecycle)), context)


@breaks("a_stopped_life_is_no_success", "terminate")
def believes_an_exit_after_term(p, real, life):
    life.finish(EndCause.EXIT, 0)


@breaks("a_stop_ends_every_process", "terminate")
def leaves_the_children(p, real, life):
    real(life)
    life.alive = bool(life.command_line)


@breaks("outputs_are_fetched", "matches")
def knows_no_globs(p, real, path, name):
    return "*" not in path and real(path, name)


@breaks("a_missing_output_is_named", "fetch_outputs")
def misses_nothing(p, real, *arguments):
    answer = real(*arguments)
    return replace(answer, missing=()) if isinstance(answer, Fetched) else answer


@breaks("earlier_outputs_are_never_overwritten", "make_room")
def writes_over_earlier_results(p, real, folder):
    return str(folder) if folder.exists() else ""


@breaks("no_output_leads_out_of_its_folder", "write")
def copies_links_as_they_are(p, real, file, text, target):
    if text is None:
        file.symlink_to(target)
    real(file, text, target)


@breaks("an_overtaken_call_creates_nothing", "fetch_outputs")
def fetches_from_a_destroyed_machine(p, real, identity, lease, paths, folder):
    if p.machine(identity):
        return real(identity, lease, paths, folder)
    Path(folder).mkdir()
    return Fetched()
