"""A provider as a shape file describes it, and as a run stores it."""

from typing import Any, Self

import msgspec

from cluster_reconciler.executors.kinds import LATER_BUILT_IN, PLUG_IN, kind_of
from cluster_reconciler.executors.kinds.kind import Values
from cluster_reconciler.executors.redaction.secret_references import (
    is_reference,
    referenced_variable,
)
from cluster_reconciler.executors.redaction.secret_words import mask_secrets_except_login_keys


# Instances are unhashable on purpose, like the dicts of settings that they hold.
class ProviderEntry:  # noqa: PLW1641
    """The configuration of one provider, from a `[providers.NAME]` table of the shape file.

    It is not a Struct, as its stored fields depend on its kind.
    """

    def __init__(
        self,
        kind: str,
        settings: Values | None = None,
        arguments: Values | None = None,
        pinned: Values | None = None,
    ) -> None:
        self.kind = kind
        self.settings: Values = {k: v for k, v in (settings or {}).items() if v not in (None, "")}
        self.arguments: Values = arguments or {}
        """The keyword arguments for a plug-in provider's constructor.  Secrets in them are still
        unresolved references, such as "env:NAME".
        """
        self.pinned: Values = pinned or {}
        """Settings that the run took from the environment at its start, such as a kube context."""

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, ProviderEntry) and self._comparison_key() == other._comparison_key()
        )

    def _comparison_key(self) -> tuple[str, Values, Values]:
        return self.kind, self.settings, self.arguments

    def __repr__(self) -> str:
        return f"ProviderEntry({self.kind!r}, keys={[*self.settings, *self.arguments]})"

    def without_defaults(self) -> Self:
        """Return a copy of this provider configuration without the defaults for its groups.

        A provider's table can hold group settings, such as `image`, which its groups inherit.  The
        copy keeps only what configures the provider itself.
        """
        settings = {name: self.settings.get(name) for name in kind_of(self.kind).settings}
        return type(self)(self.kind, settings, self.arguments, self.pinned)

    def key_variables(self) -> set[str]:
        """Return the environment variables that may hold the keys with which this provider rents.

        A plug-in may rent too, so the `env:NAME` references among its arguments count.
        """
        kind = kind_of(self.kind)
        given = [value for name, value in self.settings.items() if name in kind.settings]
        texts = [] if kind.is_free else map(str, (*given, *self.arguments.values()))
        named = (referenced_variable(text) for text in texts if is_reference(text))
        return {*kind.key_variables, *filter(None, named)}

    def effective_settings(self) -> Values:
        """Return the provider's effective settings: those in the file, plus the defaults that were
        taken from the environment when the run started.
        """
        return {**self.pinned, **self.settings}

    def with_pinned_defaults(self, earlier: ProviderEntry | None = None) -> Self:
        """Return a copy of this provider configuration with its defaults looked up and stored.

        Some defaults, such as the kube context, come from the user's environment, which may change
        during a run.  `earlier` is the previous version of this configuration.  Its values are
        reused, and only the missing ones are looked up.
        """
        kept = (earlier or self).effective_settings()
        pinned: dict[str, Any] = {}
        for name, key in kind_of(self.kind).settings.items():
            if key.looks_up and name not in self.settings:
                pinned[name] = kept.get(name) or key.looks_up(pinned | {**self.settings})
        return type(self)(*self._comparison_key(), {k: v for k, v in pinned.items() if v})

    def local_address(self) -> str | None:
        """Return the address of the provider's nodes if they are local processes, or else None."""
        return kind_of(self.kind).local_address(self.settings)

    def location_id(self, name: str) -> str:
        """Return a string that identifies where the provider keeps its machines.  Providers with
        equal strings see the same machines.
        """
        return kind_of(self.kind).location_id(name, self.settings)

    def location_settings(self) -> dict[str, object]:
        """Return the settings that determine where the provider looks for its machines.

        If one of them changed during a run, the existing machines would no longer be found.  For a
        plug-in every argument counts, since any might select a region or an account.  Secrets never
        count, so that the user can rotate them.
        """
        keys = kind_of(self.kind).settings
        settings = {
            name: self.effective_settings().get(name) for name in keys if keys[name].locates
        }
        arguments = {
            name: value
            for name, value in self.arguments.items()
            if not is_reference(str(value))
            and mask_secrets_except_login_keys(str(value), name) == str(value)
        }
        return {"kind": self.kind, **settings, **arguments}

    def live_settings(self) -> dict[str, Any]:
        """Return the settings that can be changed while the provider runs."""
        keys = kind_of(self.kind).settings
        return {name: self.settings.get(name) for name in keys if keys[name].is_live}

    def with_live_edits(self, new: ProviderEntry) -> Self:
        """Return this provider configuration with edits from `new` applied, as far as a running
        provider can accept them.

        A setting that needs a restart of the provider keeps its old value.
        """
        live = new.live_settings() if new.kind == self.kind else {}
        return type(self)(self.kind, {**self.settings, **live}, self.arguments, self.pinned)

    def watched_files(self) -> list[str]:
        """Return the files named in the provider's settings that `--watch` checks for edits."""
        keys = kind_of(self.kind).settings
        return [
            path for name, path in self.settings.items() if name in keys and keys[name].is_watched
        ]

    def to_stored(self) -> dict[str, Any]:
        """Return this provider's configuration as a dict, to be saved in the run's `run.json`.

        msgspec cannot encode this class itself, so this method is passed to it as `enc_hook`.
        """
        settings = {name: self.settings.get(name) for name in kind_of(self.kind).settings}
        pinned = {"pinned": self.pinned} if self.pinned else {}
        return {"kind": self.kind, **settings, "arguments": self.arguments, **pinned}

    @classmethod
    def from_stored(cls, _wanted: type, stored: object) -> Self:
        """Rebuild a provider's configuration from the dict `stored`, as saved in the run's
        `run.json`.

        The signature is that of a msgspec `dec_hook`.  Raises ValidationError if the data is
        invalid.
        """
        table = msgspec.convert(stored, dict[str, Any])
        kind = _stored_kind(table)
        settings = {
            name: msgspec.convert(table.get(name), key.types[0] | None)
            for name, key in kind_of(kind).settings.items()
        }
        arguments = msgspec.convert(table.get("arguments", {}), dict[str, Any])
        pinned = msgspec.convert(table.get("pinned", {}), dict[str, str])
        return cls(kind, settings, arguments, pinned)


def _stored_kind(table: Values) -> str:
    """Return the kind of provider, such as "ssh", given its settings from a run's state file.

    An old run may use a plug-in whose name now belongs to a built-in kind.  That name gets the
    prefix `PLUG_IN`, so that the plug-in is still loaded.

    A built-in kind stores all its settings, even unset ones, so their absence reveals a plug-in.
    """
    kind = msgspec.convert(table.get("kind"), str)
    if kind not in LATER_BUILT_IN:
        return kind
    # Detect a table saved by version 0.2, which wrote `containment` for every provider.  That
    # version did not have this built-in kind, so the name must refer to a plug-in.
    is_of_0_2 = "containment" in table
    was_plug_in = is_of_0_2 or table.keys() <= ProviderEntry(PLUG_IN).to_stored().keys()
    return PLUG_IN + kind if was_plug_in else kind
