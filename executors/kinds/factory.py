"""Creates the built-in or plug-in provider that an entry of a shape file describes."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from importlib import import_module
from operator import attrgetter
from typing import Any, cast

from cluster_reconciler.executors.kinds import DEFAULT, kind_of
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.kind import ProviderRequest
from cluster_reconciler.executors.kinds.paths import (
    shape_file_base_folder,
    with_absolute_file_reference,
)
from cluster_reconciler.executors.kinds.plug_in_folder import (
    make_folder_importable,
    why_import_refused,
)
from cluster_reconciler.executors.kinds.plug_in_proxy import wrap_plug_in
from cluster_reconciler.executors.machines import Machines
from cluster_reconciler.executors.operations.checked_provider import describe_error
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.providers.extras import require_extra
from cluster_reconciler.executors.redaction import secret_references
from cluster_reconciler.executors.redaction.secret_words import with_secrets_masked
from cluster_reconciler.executors.support.foreign_code import where_raised
from cluster_reconciler.executors.support.text import closest_match, quoted
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
lazy from cluster_reconciler.executors.kinds.login import (
    GROUP_KEYS,
    SETTINGS,
    provider_from_machines,
)


def make_provider(
    name: str,
    entry: ProviderEntry,
    file: str,
    run_name: str,
    unattended: timedelta | None,
    unattended_jobs: UnattendedJobs,
    *,
    owner: str = "",
    names_table: bool = True,
    inherits_env: bool = False,
    cloud_variables: tuple[str, ...] = (),
) -> Provider:
    """Create a provider from `entry`, the `[providers.NAME]` table of the configuration `file`.

    `unattended` is how long its nodes may keep running without a reconciler, if the file says.

    Raises ProviderError on failure, with secrets redacted.  The message names the table, unless
    `names_table` is False or this is the default provider.
    """
    kind = kind_of(entry.kind)
    secrets: list[str] = []
    try:
        for extra, library in kind.extras.items():
            require_extra(extra, library)
        settings, unread = {}, {}
        for key, value in entry.effective_settings().items():
            is_secret = kind.settings[key].secret
            try:
                settings[key] = _resolve_secrets(value, key, file, secrets) if is_secret else value
            except ProviderError as error:
                if not kind.settings[key].only_rents:
                    raise
                unread[key] = str(error)
        arguments = _resolve_secrets(entry.arguments, "", file, secrets)
        of_the_file = file, run_name, unattended, owner, unattended_jobs
        defaults = inherits_env, cloud_variables
        request = ProviderRequest(
            name, entry.kind, settings, arguments, secrets, *of_the_file, unread, *defaults
        )
        return kind.make(request)
    except (ProviderError, ValueError) as error:
        # Prefix the error with the provider's section of the shape file.  Omit that for the default
        # provider, because most shape files have no section for it.
        table = f"providers.{name}: " if names_table and name != DEFAULT else ""
        raise ProviderError(table + secret_references.mask(str(error), secrets)) from None


def _resolve_secrets(value: Any, key: str, file: str, secrets: list[str]) -> Any:  # noqa: ANN401
    """Return the setting `value` with each reference, such as `file:PATH`, replaced by its secret.

    Lists and dicts are searched recursively.  Each secret is also appended to `secrets`, so that
    the caller can redact it from messages.  `key` is the setting's name, and `file` is the
    configuration file.  Raises ProviderError if a reference cannot be resolved.
    """
    if isinstance(value, dict):
        return {name: _resolve_secrets(item, name, file, secrets) for name, item in value.items()}
    if isinstance(value, list):
        return [_resolve_secrets(item, key, file, secrets) for item in value]
    if not isinstance(value, str):
        return value
    try:
        resolved = secret_references.resolve(with_absolute_file_reference(file, value))
    except secret_references.ReferenceUnresolved as error:
        raise ProviderError(f"{key} = {error.reason}") from None
    if secret_references.is_reference(value) or with_secrets_masked(value, key) != value:
        secrets += resolved, repr(resolved)[1:-1]
    return resolved


def load_plug_in(path: str, request: ProviderRequest) -> Provider:
    """Import the plug-in at `path` (`module:name`), and create its provider.  On failure, raise a
    ProviderError in whose message secrets are masked.
    """
    kind, login, secrets = request.kind, request.settings, request.secrets
    arguments = dict(request.arguments)
    make = _import_factory(path, request.file, secrets)
    parameters = None
    # A compiled plug-in may have no signature to inspect.
    with suppress(TypeError, ValueError):
        parameters = inspect.signature(make, annotation_format=Format.STRING).parameters
    is_whole = hasattr(make, "create_lease")
    arguments |= {key: login[key] for key in login if is_whole or key in (parameters or ())}
    alone = {
        "unattended": request.unattended or timedelta(0),
        "finishes_jobs": request.unattended_jobs.finishes,
    }
    for key in alone.keys() & (parameters or ()):
        arguments.setdefault(key, alone[key])
    if parameters is not None:
        _check_plug_in_arguments(kind, parameters, arguments)
    with _wrap_plug_in_errors(f"{kind} could not be made", secrets):
        made = make(**arguments)
        is_provider = any(hasattr(made, method) for method in ("create_lease", "list_leases"))
        protocol: type = Provider if is_provider else Machines
        lacking = _missing_members(made, protocol)
        proxy = wrap_plug_in(made, request.name, secrets)
    if lacking:
        needs = f"a {protocol.__name__} needs {', '.join(_public_member_names(protocol))}"
        raise ProviderError(f"the plug-in {kind} does not implement {', '.join(lacking)}; {needs}")
    if not is_provider:
        return provider_from_machines(cast("Machines", proxy), request)
    if unused := sorted(login.keys() - arguments):
        raise ProviderError(f"{kind} has no key {quoted(unused[0])}; remove it")
    return cast("Provider", proxy)


def _import_factory(path: str, file: str, secrets: list[str]) -> Callable[..., object]:
    """Import the class or function `path` (`module:name`) that creates a plug-in's provider.

    The folder of the shape file `file` is searched too.  Raises ProviderError.
    """
    module_name, _, name = path.partition(":")
    make_folder_importable(shape_file_base_folder(file))
    with _wrap_plug_in_errors(f"{module_name} cannot be imported", secrets):
        module = import_module(module_name)
    try:
        factory: object = attrgetter(name)(module)
    except AttributeError:
        where = getattr(module, "__file__", None) or module_name
        raise ProviderError(
            f"the plug-in cannot be loaded: the module {where} has no "
            f"{quoted(name)}{_spelling_hint(name, dir(module))}"
        ) from None
    if not callable(factory):
        raise ProviderError(f"{path} is not a class or function; name the class, not an instance")
    return factory


@contextmanager
def _wrap_plug_in_errors(prefix: str, secrets: list[str]) -> Iterator[None]:
    """Wrap a block that calls a plug-in, and re-raise any exception as a ProviderError.

    The new message has `prefix`, then the original message with `secrets` redacted, then the file
    and line in the plug-in.
    """
    try:
        yield
    # Catch everything, because a plug-in may raise any exception or call `sys.exit`.
    except (Exception, SystemExit) as error:  # noqa: BLE001
        cause = secret_references.mask(describe_error(error), secrets)
        if isinstance(error, ModuleNotFoundError):
            cause = why_import_refused(error.name) or cause
        raise ProviderError(f"{prefix}: {cause}{where_raised(error)}") from None


def _check_plug_in_arguments(
    kind: str, parameters: Mapping[str, inspect.Parameter], arguments: Mapping[str, object]
) -> None:
    """Raise ProviderError if the settings for a plug-in have unknown keys or lack required ones."""
    named = {  # Maps each parameter's name to whether it is required.
        name: parameter.default is parameter.empty
        for name, parameter in parameters.items()
        if parameter.kind in {parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY}
    }
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    for key in () if takes_any else sorted(arguments.keys() - named):
        meant = _spelling_hint(
            key, [name for name in (*named, *GROUP_KEYS, *SETTINGS) if name != key]
        )
        takes = ", ".join(named) or "none"
        raise ProviderError(f"{kind} has no key {quoted(key)}{meant}; it takes {takes}")
    if missing := [name for name in named if named[name] and name not in arguments]:
        raise ProviderError(
            f"{kind} needs {', '.join(missing)}; add that to the provider's table in the shape file"
        )


def _spelling_hint(word: str, known: list[str]) -> str:
    near = closest_match(word, known)
    return f" (did you mean {quoted(near)}?)" if near else ""


def _public_member_names(protocol: type) -> list[str]:
    return [name for name in vars(protocol) if not name.startswith("_")]


def _missing_members(made: object, protocol: type) -> list[str]:
    """Return the protocol's members that the object lacks, or only inherits as empty methods."""
    return [
        name
        for name in _public_member_names(protocol)
        if not hasattr(made, name) or getattr(type(made), name, None) is vars(protocol)[name]
    ]
