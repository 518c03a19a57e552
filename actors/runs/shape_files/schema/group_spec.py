"""Builds the spec of a validated group, expanding shorthand keys and making paths absolute.

A provider's defaults go into the spec too, so that a change of them replaces the nodes.
"""

import os
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.schema.group_keys import (
    LIFECYCLE_KEYS,
    SHORT_FORMS,
    VERIFY_TIME,
)
from cluster_reconciler.executors import kinds
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Key, Keys, to_option_text
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.kinds.paths import (
    resolve_from_shape_file,
    shape_file_base_folder,
    with_absolute_file_reference,
    with_absolute_mount_source,
)
from cluster_reconciler.executors.origins import OUTPUTS_TO
from cluster_reconciler.executors.providers.common.options import (
    ENABLE,
    options_set_but_not_enabled,
)
from cluster_reconciler.messages import Lifecycle, ProviderMount, RunNodeGroupSpec
from cluster_reconciler.messages.boot import normalize_signal_name
from cluster_reconciler.messages.lifecycle import ALL_MADE, RestartOn, normalize_input_name
from cluster_reconciler.messages.settings import needs_lifecycle
from cluster_reconciler.messages.spec_changes import COPY
lazy from cluster_reconciler.executors.own_packages.entries import local_packages_to_install
lazy from cluster_reconciler.executors.sources.requirements import digest_of, requirement_file_paths

OPTIONS = "shape.options."
MOUNTS = "boot.mounts"
EMPTY: tuple[object, ...] = (None, "", (), {})
"""The empty values, such as "", that mean the same as leaving a key out of the shape file.  Zero
and False are real settings.
"""
_DOCKER_STYLE_OPTIONS = (
    "copy", "image", "mounts", "gpus", "memory", "cpus", "network", "shm_size", "user", "ports",
)  # fmt: skip
"""The options, such as `memory`, that are parsed as for Docker if the group's own provider does not
define them.

Do not extend this list.  A value that is parsed differently after an upgrade would make running
nodes look outdated.
"""
_OUTSIDE_LIFECYCLE = {name: key for name, key in SHORT_FORMS.items() if name not in LIFECYCLE_KEYS}


def without_ignored_options(group: GroupTable, provider: ProviderEntry) -> GroupTable:
    """Return a copy of the group without the `shape.options` that older releases ignored.

    This keeps old shape files behaving as they did.  The options move to the `ignored`
    field.  An option stays if the user also sets it directly in `[groups.NAME]` or
    `[providers.NAME]`.
    """
    if provider.kind not in kinds.BUILT_IN or not (options := group.shape.options):
        return group
    kind = kinds.kind_of(provider.kind)
    names = options_set_but_not_enabled(options, kind.opt_in) - group.short.keys()
    names -= provider.settings.keys() - kind.settings.keys()
    if COPY in names and lifecycle_of("", group):
        names.remove(COPY)
    read = {name: text for name, text in options.items() if name not in names}
    unread = {name: text for name, text in options.items() if name in names}
    return replace(group, shape=replace(group.shape, options=read), ignored=unread)


def with_provider_defaults(group: GroupTable, provider: ProviderEntry) -> GroupTable:
    """Return the group with the defaults from its `[providers.NAME]` table filled in.

    The group's own `setup` and `requirements` override the defaults, even if they are empty.  The
    variables in its `env` and `matrix` override the provider's `env`.  A job without `outputs`
    fetches what it has made, if it works in a copy on this provider.
    """
    short, boot, defaults = dict(group.short), group.boot, provider.settings
    for name in ("setup", "requirements"):
        if name in defaults and not group.lifecycle_setting(name):
            short.setdefault(name, defaults[name])
    has_setup = short.get("setup") or short.get("requirements") or short.get("install")
    if "setup_time" in defaults and has_setup and not group.lifecycle_setting("setup_time"):
        short["setup_time"] = defaults["setup_time"]
    has_copy = group.option(COPY, defaults) and not group.option("workdir", defaults)
    # The long form, which Python also writes, cannot tell unset `outputs` from an empty list.
    is_job = short.get("restart", "always") != "always"
    if is_job and has_copy and not group.lifecycle_setting("outputs"):
        short.setdefault("outputs", (ALL_MADE,))
    if "env" in defaults:
        swept = {name for row in group.matrix for name in row}
        env = {name: value for name, value in defaults["env"].items() if name not in swept}
        if boot.env:
            boot = replace(boot, env=env | boot.env)
        else:
            short["env"] = env | short.get("env", {})
    return replace(group, short=short, boot=boot)


def spec_on_other_provider(
    file: str, group: GroupTable, provider: ProviderEntry, other: ProviderEntry
) -> RunNodeGroupSpec:
    """Return the group's spec as it would be with the setup, env and image of provider `other`.

    `provider` is the group's actual provider.  The spec is used only to check whether results
    produced on `other` are stale, so it omits the matrix.
    """
    spec = spec_of(file, with_provider_defaults(group, other), provider)
    image = group.short.get("image") or group.shape.image or other.settings.get("image", "")
    return replace(spec, shape=replace(spec.shape, image=image), matrix=())


def spec_of(
    file: str, group: GroupTable, provider: ProviderEntry, *, knows_kind: bool = True
) -> RunNodeGroupSpec:
    """Convert a validated group from a shape file into the spec that the cluster runs.

    Keep the result stable across releases, or running nodes will look changed after an upgrade.
    """
    group = replace(group, shape=replace(group.shape, options=group.shape.options | group.ignored))
    spec = RunNodeGroupSpec(*(getattr(group, name) for name in RunNodeGroupSpec.__struct_fields__))
    spec = replace(spec, count=len(spec.matrix)) if group.is_sampled else spec
    kind = kinds.kind_of(provider.kind)
    # Some settings in a provider's table are defaults for its groups.  The exceptions are
    # `kind.settings`, such as `hosts`, and `env`, which `with_provider_defaults` handles.
    defaults = {
        name: setting
        for name, setting in provider.settings.items()
        if name not in kind.settings and name != "env"
    }
    for name, key in {**_OUTSIDE_LIFECYCLE, **_provider_specific_keys(group, provider)}.items():
        long = nested_value_of(group, key)
        value = _effective_value(file, key, group.short.get(name), long, defaults.get(name))
        if value is not long:
            spec = _with_nested_value(spec, key.path_in_spec, value)
        if key.if_false and not value and group.short.get(name, defaults.get(name)) is False:
            spec = _with_nested_value(spec, ("shape", "options", key.if_false), "true")
    lifecycle = lifecycle_of(file, group)
    if lifecycle and lifecycle.reuse and kind.is_one_computer:
        timeout = spec.idle_timeout if spec.open_matrix else None
        lifecycle, spec = replace(lifecycle, reuse=False), replace(spec, idle_timeout=timeout)
    may_be_ignored = {*kind.opt_in} if knows_kind else {*kind.opt_in, COPY}
    names = {*group.short, *defaults} & may_be_ignored & spec.shape.options.keys()
    # A group with a `lifecycle`, such as a job, gets its `copy` folder without opting in.  Adding
    # `copy` to its `enable` option would needlessly replace its machines.
    if lifecycle:
        names.discard(COPY)
    # Switch on the opt-in features that this group uses, by listing them in `enable`.
    if names:
        names.update(spec.shape.options.get(ENABLE, "").split())
        spec = _with_nested_value(spec, ("shape", "options", ENABLE), " ".join(sorted(names)))
    if lifecycle and (lifecycle.requirements or lifecycle.install):
        lifecycle = _with_requirements_read(
            lifecycle, resolve_from_shape_file(file, spec.shape.options.get(COPY, "."))
        )
    boot, join = spec.boot, spec.swarm_join
    # Ignore `verify_time` if there are no `verify` commands.  Otherwise an edit of this unused
    # setting would change the spec, and the nodes would be replaced.
    verify_time = (boot.verify_time or VERIFY_TIME) if boot.verify_commands else None
    env = {name: with_absolute_file_reference(file, value) for name, value in boot.env.items()}
    files = tuple(
        os.path.normpath(resolve_from_shape_file(file, env_file)) for env_file in boot.env_file
    )
    boot = replace(boot, stop_signal=normalize_signal_name(boot.stop_signal), env_file=files)
    return replace(
        spec,
        role=spec.role or spec.group_id,
        boot=replace(boot, verify_time=verify_time, env=env, lifecycle=lifecycle),
        after=tuple(dict.fromkeys(spec.after)),
        swarm_join=replace(
            join, join_token_ref=with_absolute_file_reference(file, join.join_token_ref)
        ),
    ).with_default_pace()


def _with_requirements_read(lifecycle: Lifecycle, copy: str) -> Lifecycle:
    """Read the requirements file, and return `lifecycle` with the file's digest filled in.

    Local package folders that the file names are added to `install`.
    """
    file = lifecycle.requirements
    install = local_packages_to_install(lifecycle.install, file, copy)
    return replace(lifecycle, requirements_digest=file and digest_of(file), install=install)


def _provider_specific_keys(group: GroupTable, provider: ProviderEntry) -> Keys:
    """Return the declarations of the group's provider-specific settings, such as `gpu`.

    Only these settings are normalised and given defaults.  Anything else in `shape.options` reaches
    the provider unchanged.
    """
    kind = kinds.kind_of(provider.kind)
    used = {*group.short, *kind.provider_keys()} - group.ignored.keys()
    keys = {name: key for name, key in kind.group_keys.items() if name in used}
    if not provider.local_address() and (group.shape.options or group.boot.mounts):
        of_docker = kinds.kind_of("docker").group_keys
        return {name: of_docker[name] for name in _DOCKER_STYLE_OPTIONS} | keys
    return keys


def lifecycle_of(file: str, group: GroupTable) -> Lifecycle | None:
    """Collect a group's settings for how its command is run, such as `restart`, `setup` and
    `outputs`, into a `Lifecycle`.

    Return None for a service that leaves them all at their defaults.  That also holds if the file
    states a default explicitly, so that adding such a line does not cause the nodes to be replaced.
    A service that lists providers needs one to queue like a job, and restarts as it would without.
    """
    given = {name: value for name, value in group.short.items() if name in LIFECYCLE_KEYS}
    long = group.boot.lifecycle
    stays = given.get("restart_on", group.kind_restarts_on) == "same-machine"
    always_has_one = bool(long or group.after or stays)
    if not (given or always_has_one or group.is_listed):
        return None
    written = replace(long or Lifecycle(), **{k: v for k, v in given.items() if v not in EMPTY})
    lifecycle = replace(
        written,
        install=tuple(filter(None, map(str.strip, written.install))),
        outputs=_outputs_to_fetch(written),
        restart_on=_restart_location(group, written),
    )
    if always_has_one or needs_lifecycle(lifecycle):
        return _with_local_paths(file, group, lifecycle)
    if group.is_listed:
        return _with_local_paths(file, group, replace(lifecycle, restart_on="new-machine"))
    return None


def _outputs_to_fetch(written: Lifecycle) -> tuple[str, ...]:
    """Return `outputs`, followed by the `checkpoints` and the `summary` that it does not list."""
    unlisted = (glob for glob in written.checkpoints if glob not in written.outputs)
    outputs = (*(written.outputs if written.is_job else written.listed_outputs), *unlisted)
    if written.summary and written.summary not in outputs:
        return (*outputs, written.summary)
    return outputs


def _restart_location(group: GroupTable, written: Lifecycle) -> RestartOn:
    """Return the group's `restart_on`: whether a node restarts on its machine or on a new one.

    A gang with checkpoints defaults to new machines.
    """
    if group.boot.lifecycle or "restart_on" in group.short or group.option("workdir", {}):
        return written.restart_on
    if written.together and written.checkpoints:
        # All ranks must resume from the same checkpoints.  An old machine might hold newer files
        # than the others, so restart on new machines.
        return "new-machine"
    return written.restart_on


def _with_local_paths(file: str, group: GroupTable, lifecycle: Lifecycle) -> Lifecycle:
    """Fill in the settings that name files on this machine, as absolute paths."""
    folder = os.path.normpath(resolve_from_shape_file(file, lifecycle.outputs_to or OUTPUTS_TO))

    def resolve_paths(inputs: dict[str, str]) -> dict[str, str]:
        """Return the inputs, sorted by name, with their local paths made absolute."""
        paths = {
            normalize_input_name(n): os.path.normpath(resolve_from_shape_file(file, at))
            for n, at in inputs.items()
        }
        return dict(sorted(paths.items()))

    return replace(
        lifecycle,
        outputs_to=folder if lifecycle.outputs else "",
        inputs=resolve_paths(lifecycle.inputs),
        task_inputs=resolve_paths(lifecycle.task_inputs),
        results_file=normalize_input_name(lifecycle.results_file) or lifecycle.results_file,
        matrix_files=group.matrix_files,
        matrix_table=group.matrix_table,
        row_files=tuple(sorted({*lifecycle.row_files})),
        row_folder=shape_file_base_folder(file) if lifecycle.row_files else "",
        requirements=requirements_path_of(file, group),
        # `spec_of` fills in the digest when it reads the requirements.
        requirements_digest="",
    )


def requirements_path_of(file: str, group: GroupTable) -> str:
    """Return the absolute path of the group's `requirements`, or "" if it has none."""
    written = group.short.get("requirements") or (group.boot.lifecycle or Lifecycle()).requirements
    return os.path.normpath(resolve_from_shape_file(file, written)) if written else ""


def nested_value_of(group: RunNodeGroupSpec, key: Key) -> Any:  # noqa: ANN401
    """Return the group's value for a shape file key, from the nested field that stores it.

    For example, the key `env` gives `group.boot.env`.
    """
    value: Any = group
    for part in key.path_in_spec:
        # A None along the path can only be an unset `boot.lifecycle`, so use its default values.
        value = Lifecycle() if value is None else value
        value = value.get(part) if isinstance(value, dict) else getattr(value, part)
    return value


def referenced_files(file: str, group: GroupTable, provider: ProviderEntry) -> list[str]:
    """Return the paths of the extra files that a group's configuration depends on.

    Some provider settings name a file whose content is read along with the shape file.  Those
    settings have `reads` set on their `Key`.
    """
    keys = kinds.kind_of(provider.kind).group_keys
    files = [
        resolve_from_shape_file(file, value)
        for name, key in keys.items()
        if key.reads
        for value in (
            group.short.get(name),
            nested_value_of(group, key),
            provider.settings.get(name),
        )
        if value
    ]
    if requirements := requirements_path_of(file, group):
        files += requirement_file_paths(requirements)
    return files


def _effective_value(file: str, key: Key, short: Any, long: Any, default: Any) -> object:  # noqa: ANN401
    """Return the effective value of a group setting that can be written in three places.

    In order of precedence, these are `short` (such as `gpu` in the group), `long` (such as
    `shape.options.gpu`) and `default` (in the provider's table).

    Lists of container mounts are combined, and the precedence applies to each mount point.
    """
    if key.to == MOUNTS:
        mounts = (
            *(_parse_mount(file, text) for text in default or ()),
            *(
                replace(mount, host_path=with_absolute_mount_source(file, mount.host_path))
                for mount in long
            ),
            *(_parse_mount(file, text) for text in short or ()),
        )
        return tuple({os.path.normpath(mount.container_path): mount for mount in mounts}.values())
    # For a setting stored in `shape.options`, take the first value that is not None.  An empty
    # value thus overrides the provider's default.
    if key.to.startswith(OPTIONS):
        given = next(
            (candidate for candidate in (short, long, default) if candidate is not None), ""
        )
        value = None if to_option_text(given) in {"", key.default} else to_option_text(given)
        value = key.reads(file, value) if key.reads and value else value
        value = key.completes(file, value) if key.completes and value else value
    elif short not in EMPTY:
        value = short
    else:
        value = long if long or default is None else default
    return (
        os.path.normpath(resolve_from_shape_file(file, value)) if key.is_path and value else value
    )


def _with_nested_value(table: Any, path: Sequence[str], value: object) -> Any:  # noqa: ANN401
    """Return a copy of a nested struct or dict, with `value` set at `path`.

    Setting a dict entry to None removes the entry.
    """
    name, *below = path
    if isinstance(table, dict):
        return {key: item for key, item in (table | {name: value}).items() if item is not None}
    return replace(
        table, **{name: _with_nested_value(getattr(table, name), below, value) if below else value}
    )


def _parse_mount(file: str, text: str) -> ProviderMount:
    """Parse a container mount, `SOURCE:TARGET[:OPTIONS]`, from the shape file `file`."""
    source, inside, *mode = with_absolute_mount_source(file, text).split(":")
    words = set("".join(mode).split(","))
    return ProviderMount(source, inside, "ro" in words, tuple(sorted(words - {"", "ro", "rw"})))
