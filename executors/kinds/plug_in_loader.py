"""Makes the provider of a kind that a user has written."""

import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from operator import attrgetter
from typing import cast

from cluster_reconciler.executors.foreign_code import where_raised
from cluster_reconciler.executors.kinds.kind import Request
from cluster_reconciler.executors.kinds.login import GROUP_KEYS, SETTINGS, provider_of
from cluster_reconciler.executors.kinds.plug_in_proxy import proxy_of
from cluster_reconciler.executors.machines import Machines
from cluster_reconciler.executors.operations.checked_provider import said
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.redaction import secret_references
from cluster_reconciler.executors.text import nearest, quoted


def load_plug_in(path: str, request: Request) -> Provider:
    """`path` is `module:name`.  Raises ProviderError, whose text has no secret."""
    kind, login, secrets = request.kind, request.settings, request.secrets
    arguments = dict(request.arguments)
    make = _imported(path, request.file, secrets)
    parameters = _parameters(make)
    is_whole = hasattr(make, "create_lease")
    arguments |= {key: login[key] for key in login if is_whole or key in (parameters or ())}
    if "unattended" in (parameters or ()):
        arguments.setdefault("unattended", request.unattended)
    if parameters is not None:
        _check_arguments(kind, parameters, arguments)
    with _explained(f"{kind} could not be made", secrets):
        made = make(**arguments)
        is_provider = any(hasattr(made, method) for method in ("create_lease", "list_leases"))
        protocol: type = Provider if is_provider else Machines
        lacking = _lacking(made, protocol)
        proxy = proxy_of(made, request.name, secrets)
    if lacking:
        needs = f"a {protocol.__name__} needs {', '.join(_members(protocol))}"
        raise ProviderError(f"{kind} has no {', '.join(lacking)}; {needs}")
    if not is_provider:
        return provider_of(cast("Machines", proxy), request)
    if unused := sorted(login.keys() - arguments):
        raise ProviderError(f"{kind} has no key {quoted(unused[0])}; remove it")
    return cast("Provider", proxy)


def _imported(path: str, file: str, secrets: list[str]) -> Callable[..., object]:
    module_name, _, name = path.partition(":")
    folder = os.path.dirname(os.path.abspath(file))
    if folder not in sys.path:
        # Last, so that a user's `queue.py` cannot replace a module that is imported later.
        sys.path.append(folder)
    with _explained(f"{module_name} cannot be imported", secrets):
        module = import_module(module_name)
    try:
        found: object = attrgetter(name)(module)
    except AttributeError:
        where = getattr(module, "__file__", None) or module_name
        raise ProviderError(f"{where} has no {quoted(name)}{_meant(name, dir(module))}") from None
    if not callable(found):
        raise ProviderError(f"{path} is no class or function; name the class, not an object of it")
    return found


@contextmanager
def _explained(what: str, secrets: list[str]) -> Iterator[None]:
    """Turn what the plug-in raises into one message, with the last line of its own file."""
    try:
        yield
    except (Exception, SystemExit) as error:  # noqa: BLE001  # foreign code
        cause = secret_references.mask(said(error), secrets)
        raise ProviderError(f"{what}: {cause}{where_raised(error)}") from None


def _parameters(make: Callable[..., object]) -> Mapping[str, inspect.Parameter] | None:
    try:
        return inspect.signature(make).parameters
    except (TypeError, ValueError):  # Compiled code may not tell them.
        return None


def _check_arguments(
    kind: str, parameters: Mapping[str, inspect.Parameter], arguments: Mapping[str, object]
) -> None:
    named = {
        name: each.default is each.empty
        for name, each in parameters.items()
        if each.kind in {each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY}
    }
    takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    for key in () if takes_any else sorted(arguments.keys() - named):
        meant = _meant(key, [name for name in (*named, *GROUP_KEYS, *SETTINGS) if name != key])
        takes = ", ".join(named) or "none"
        raise ProviderError(f"{kind} has no key {quoted(key)}{meant}; it takes {takes}")
    if missing := [
        name for name, is_needed in named.items() if is_needed and name not in arguments
    ]:
        raise ProviderError(f"{kind} needs {', '.join(missing)}; add that to this table")


def _meant(word: str, known: list[str]) -> str:
    near = nearest(word, known)
    return f" (did you mean {quoted(near)}?)" if near else ""


def _members(protocol: type) -> list[str]:
    return [name for name in vars(protocol) if not name.startswith("_")]


def _lacking(made: object, protocol: type) -> list[str]:
    """A class that derives from the protocol inherits empty methods, which do not count."""
    return [
        name
        for name in _members(protocol)
        if not hasattr(made, name) or getattr(type(made), name, None) is vars(protocol)[name]
    ]
