"""A provider as a shape file describes it, and as a run stores it."""

from typing import Any, Self

import msgspec

from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.kinds.kind import Values
from cluster_reconciler.executors.redaction.secret_references import is_reference
from cluster_reconciler.executors.redaction.secret_words import without_secrets


class ProviderEntry:  # noqa: PLW1641  # its tables have no hash either
    """`[providers.NAME]`.  It is no Struct because its stored fields depend on its kind."""

    def __init__(
        self, kind: str, settings: Values | None = None, arguments: Values | None = None
    ) -> None:
        self.kind = kind
        self.settings: Values = {k: v for k, v in (settings or {}).items() if v not in (None, "")}
        self.arguments: Values = arguments or {}
        """The other keys of a plug-in, with references in place of secrets."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ProviderEntry) and vars(self) == vars(other)

    def __repr__(self) -> str:
        return f"ProviderEntry({self.kind!r}, keys={[*self.settings, *self.arguments]})"

    def without_defaults(self) -> Self:
        """A running provider must not keep a default for groups that an edit removes."""
        own = {name: self.settings.get(name) for name in kind_of(self.kind).settings}
        return type(self)(self.kind, own, self.arguments)

    def local_address(self) -> str | None:
        """The address of its nodes if they are processes of this machine."""
        return kind_of(self.kind).local_address(self.settings)

    def place(self, name: str) -> str:
        """Providers with the same place see the same machines as theirs."""
        return kind_of(self.kind).place(name, self.settings)

    def whereabouts(self) -> dict[str, object]:
        """The values that must stay the same for its machines to be found.

        Any argument of a plug-in may be a region or an account, but a secret must be renewable.
        """
        keys = kind_of(self.kind).settings
        settings = {name: self.settings.get(name) for name in keys if keys[name].locates}
        arguments = {
            name: value
            for name, value in self.arguments.items()
            if not is_reference(str(value)) and without_secrets(str(value), name) == str(value)
        }
        return {"kind": self.kind, **settings, **arguments}

    def live_settings(self) -> dict[str, Any]:
        """Those that a running provider can take."""
        keys = kind_of(self.kind).settings
        return {name: self.settings.get(name) for name in keys if keys[name].is_live}

    def following(self, new: "ProviderEntry") -> Self:
        """What a running provider has when it has taken what it can of the new table."""
        live = new.live_settings() if new.kind == self.kind else {}
        return type(self)(self.kind, {**self.settings, **live}, self.arguments)

    def watched_files(self) -> list[str]:
        """See `Key.is_watched`."""
        keys = kind_of(self.kind).settings
        return [
            path for name, path in self.settings.items() if name in keys and keys[name].is_watched
        ]

    def stored(self) -> dict[str, Any]:
        """The table that `run.json` has.  This is the `enc_hook` for msgspec."""
        settings = {name: self.settings.get(name) for name in kind_of(self.kind).settings}
        return {"kind": self.kind, **settings, "arguments": self.arguments}

    @classmethod
    def restored(cls, _wanted: type, stored: object) -> Self:
        """The `dec_hook` for msgspec.  Raises ValidationError."""
        table = msgspec.convert(stored, dict[str, Any])
        kind = msgspec.convert(table.get("kind"), str)
        settings = {
            name: msgspec.convert(table.get(name), key.types[0] | None)
            for name, key in kind_of(kind).settings.items()
        }
        return cls(kind, settings, msgspec.convert(table.get("arguments", {}), dict[str, Any]))
