"""Decides which files may make this process run code, although the user has not named them.

A file is *foreign* if its owner is neither this user nor root, or if anybody may write it.  For a
symbolic link, the link's owner counts too.  The folder's owner does not count for a file, because
a file that was swapped has another owner, which `open_trusted` sees.

Every subcommand imports this module, so it imports only what Python has loaded at its start.
"""

from __future__ import annotations

import errno
import os
import stat

VARIABLE = "CLUSTER_RECONCILER_TRUST"
"""The environment variable that lists files and folders which are never foreign, as PATH does."""
NO_MODES = "its file system shows every file as writable by anybody"
MOUNTS = "/proc/self/mounts"
CONTAINER_MARKS = ("/.dockerenv", "/run/.containerenv", "/run/secrets/kubernetes.io")
_WITHOUT_OWNERS = (
    "9p", "cifs", "drvfs", "exfat", "fuse.gcsfuse", "fuse.rclone", "fuse.s3fs", "fuse.sshfs",
    "fuse.vmhgfs-fuse", "fuseblk", "ntfs", "ntfs3", "prl_fs", "smb3", "vboxsf", "vfat", "virtiofs",
)  # fmt: skip
"""The types of file systems that may show one owner and one mode for all of their files."""


def why_file_untrusted(path: str, opened: os.stat_result | None = None) -> str:
    """Return why another user may control the file, such as "it belongs to alice".  Return "" if
    none can, or if the file is missing.

    Pass the `fstat` of the file as `opened` if it is already open.
    """
    try:
        facts = opened or os.stat(path)
        if why := _why_owner_untrusted(path, facts):
            return why
    except OSError:
        return ""
    if facts.st_mode & stat.S_IWOTH and not (
        _is_in_trust_list(path) or _is_on_ownerless_file_system(path, facts)
    ):
        return "anybody may write it"
    return ""


def open_trusted(path: str, flags: int) -> int:
    """Open a file, but raise PermissionError if another user may control it.  Use this as the
    `opener` of `open`.
    """
    descriptor = os.open(path, flags | os.O_NONBLOCK)
    if why := why_file_untrusted(path, os.fstat(descriptor)):
        os.close(descriptor)
        raise PermissionError(errno.EACCES, why, path)
    return descriptor


def secure_state_folder(path: str) -> tuple[str, str]:
    """Make this user's state directory private, and return (problem, remedy) if it is unsafe.

    Both strings are empty if the directory can be used or created.  The remedy is also empty if
    only another user can fix the problem.
    """
    try:
        if not _is_in_trust_list(path) and (fault := _why_location_unsafe(path)):
            return fault
        facts = os.stat(path)
        if why := _why_owner_untrusted(path, facts):
            return why, ""
        if facts.st_uid == os.geteuid() and stat.S_ISDIR(facts.st_mode):
            if facts.st_mode & 0o022 and (name := _first_untrusted_entry(path)):
                return f"another user has put {name} into it", f"move {name} out of it"
            if facts.st_mode & 0o077:
                os.chmod(path, stat.S_IMODE(facts.st_mode) & ~0o077)
            return "", ""
    except OSError:
        # Fall back to the general check below.  The folder may be missing, or `chmod` may have
        # failed on a file system that is read-only or has no permission bits.
        pass
    return why_file_untrusted(path) if os.path.isdir(path) else "", ""


def is_replaceable_by_anyone(path: str) -> bool:
    """Return whether any user could replace `path`, and it is not listed in
    CLUSTER_RECONCILER_TRUST.
    """
    above = os.path.dirname(path)
    try:
        return _can_anybody_replace_entries(above, os.stat(above)) and not _is_in_trust_list(path)
    except OSError:
        return False


def ignores_permission_bits(folder: str) -> bool:
    """Return whether the file system of `folder` shows even private files as world-writable.

    Use this only to improve an error message.  Such a file system may really let anybody write.
    """
    try:
        return bool(_stat_probe_folder(folder).st_mode & stat.S_IWOTH)
    except OSError:
        return False


def why_stored_file_untrusted(named: str, path: str) -> str:
    """Return why another user may control `path`, or "".  `path` is a file that this program stores
    below the folder `named`.

    A disk may show another owner or mode for this user's own files, as NFS does with `root_squash`.
    So `path` is accepted if it looks like a file that this user creates in `named`.
    """
    if not (why := why_file_untrusted(path)):
        return ""
    try:
        own = _stat_probe_folder(named)
        link, target = os.lstat(path), os.stat(path)
    except OSError:
        return why
    is_more_open = target.st_mode & ~own.st_mode & stat.S_IWOTH
    return "" if own.st_uid == link.st_uid == target.st_uid and not is_more_open else why


def add_trusted_paths(entries: str) -> None:
    """Exempt the colon-separated paths `entries` from the checks of file ownership, by adding them
    to the variable CLUSTER_RECONCILER_TRUST.
    """
    joined = f"{os.environ.get(VARIABLE, '')}{os.pathsep}{entries}".split(os.pathsep)
    if entries:
        os.environ[VARIABLE] = os.pathsep.join(dict.fromkeys(filter(None, joined)))


def make_private_folder(folder: str | os.PathLike[str]) -> None:
    """Create the folder and all missing folders above it with mode 700.  Raises OSError."""
    above = os.path.dirname(os.path.abspath(folder))
    if not os.path.lexists(above):
        make_private_folder(above)
    os.makedirs(folder, 0o700, exist_ok=True)


def _why_location_unsafe(path: str) -> tuple[str, str] | None:
    """Return (problem, remedy) if another user could have replaced the state directory `path`.

    The parent folder's owner can always do that.  Such an owner, for example a team or a service,
    is accepted unless any user could have created the parent.  Raises OSError.
    """
    above = os.path.dirname(path)
    facts = os.stat(above)
    is_anybodys = os.stat(os.path.dirname(above)).st_mode & stat.S_IWOTH
    if is_anybodys and _why_owner_untrusted(above, facts):
        return f"{above} belongs to another user", ""
    if not _can_anybody_replace_entries(above, facts):
        return None
    try:
        return _why_unsafe_in_public_parent(path)
    except OSError as error:
        return f"anybody may replace what is in {above}, and it is unusable ({error.strerror})", ""


def _why_unsafe_in_public_parent(path: str) -> tuple[str, str] | None:
    """Return (problem, remedy) for a state directory in a world-writable parent, or None if safe.

    A missing state directory is created.  Raises OSError.
    """
    above = os.path.dirname(path)
    if not os.path.lexists(path):
        # Create the folder now, or another user could create it after this check.
        os.makedirs(path, 0o700, exist_ok=True)
    facts = os.stat(path)
    if facts.st_mode & stat.S_IWOTH and ignores_permission_bits(above):
        return NO_MODES, "set XDG_STATE_HOME to a folder on another file system"
    if why := _why_owner_untrusted(path, facts):
        return why, ""
    if facts.st_uid != os.geteuid():
        return f"anybody may replace what is in {above}", ""
    if facts.st_mode & 0o077:
        # The folder is not private, so check every file in it.  An attacker could have put files
        # into a world-writable folder that this user owns, and then renamed that folder to `path`.
        for name in os.listdir(path):
            if why_file_untrusted(os.path.join(path, name)):
                why = f"another user may have written {name!a} in it"
                return why, "if you trust what it holds, close it with `chmod 700`"
    return None


def _can_anybody_replace_entries(folder: str, facts: os.stat_result) -> bool:
    """Return whether any user can replace files in `folder`, because it is world-writable and not
    sticky.  File systems without real owners give False.
    """
    is_open = facts.st_mode & stat.S_IWOTH and not facts.st_mode & stat.S_ISVTX
    return bool(is_open) and not _is_on_ownerless_file_system(folder, facts)


def _stat_probe_folder(folder: str) -> os.stat_result:
    """Find out which owner and mode this user's private files get in `folder`, by returning the
    `lstat` of a temporary subfolder.  Raises OSError.
    """
    sample = os.path.join(folder, f".owner-{os.urandom(8).hex()}")
    os.mkdir(sample, 0o700)
    facts = os.lstat(sample)
    os.rmdir(sample)
    return facts


def _first_untrusted_entry(folder: str) -> str:
    """Return the quoted name of an entry in `folder` that an untrusted user owns, or ""."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if _why_owner_untrusted(entry.path, entry.stat(follow_symlinks=False)):
                return ascii(entry.name)
    return ""


def _why_owner_untrusted(path: str, target: os.stat_result) -> str:
    """Return "it belongs to USER" if an untrusted user owns the file or its symlink, else ""."""
    for facts in (os.lstat(path), target):
        if not _is_owner_trusted(path, facts):
            return f"it belongs to {_user_name(facts.st_uid)}"
    return ""


def _is_owner_trusted(path: str, facts: os.stat_result) -> bool:
    """Return whether the file's owner may supply code for this process to run.

    This user and root may.  So may others in special cases, for example if the path is listed in
    CLUSTER_RECONCILER_TRUST.  `facts` is the file's `stat` result.
    """
    if (
        facts.st_uid in {0, os.geteuid()}
        or _is_in_trust_list(path)
        or _is_part_of_home(path, facts)
    ):
        return True
    if os.geteuid() == 0:
        if os.environ.get("SUDO_UID") == str(facts.st_uid):
            return True
        # In a container, root trusts a folder that the user has mounted from outside.
        if any(map(os.path.exists, CONTAINER_MARKS)) and _fs_type_if_mount_owner(path, facts):
            return True
    return _is_on_ownerless_file_system(path, facts)


def _is_part_of_home(path: str, facts: os.stat_result) -> bool:
    """Return whether the file is in this user's home directory, and has that directory's owner.

    Such an owner is trusted.  NFS may show this user as `nobody`, and anyone who really owns the
    home directory could edit the user's `.profile` anyway.
    """
    home = os.path.expanduser("~")
    # Return False if the user has no real home directory.
    if home in {"~", "/"}:
        return False
    try:
        top = os.stat(home)
    except OSError:
        return False
    is_like_home = top.st_uid == facts.st_uid and not top.st_mode & stat.S_IWOTH
    return is_like_home and _is_inside(_real_location(path, facts), os.path.realpath(home))


def _is_on_ownerless_file_system(path: str, facts: os.stat_result) -> bool:
    """Return whether `path` is on a file system, such as FAT or sshfs, on which the displayed owner
    comes from the mount and says nothing about the file.
    """
    return _fs_type_if_mount_owner(path, facts) in _WITHOUT_OWNERS


def _fs_type_if_mount_owner(path: str, facts: os.stat_result) -> str:
    """Return the type of the file system that holds `path`, such as "vfat", if the file has the
    same owner as its mount point.  Otherwise return "".
    """
    place = _real_location(path, facts)
    point, kind = "/", ""
    try:
        with open(MOUNTS, "rb") as mounts:
            for line in mounts:
                _, escaped, its_kind = line.split()[:3]
                its_point = os.fsdecode(escaped.decode("unicode_escape").encode("latin-1"))
                if _is_inside(place, its_point) and _is_inside(its_point, point):
                    point, kind = its_point, os.fsdecode(its_kind)
        top = os.stat(point)
    except (OSError, ValueError):
        return ""
    return kind if (top.st_uid, top.st_dev) == (facts.st_uid, facts.st_dev) else ""


def _is_in_trust_list(path: str) -> bool:
    """Return whether the variable CLUSTER_RECONCILER_TRUST lists `path` or a folder above it."""
    entries = filter(os.path.isabs, os.environ.get(VARIABLE, "").split(os.pathsep))
    return any(
        (place := _resolve_parent_links(path)) == _resolve_parent_links(entry)
        or _is_inside(place, os.path.realpath(entry))
        for entry in entries
    )


def _real_location(path: str, facts: os.stat_result) -> str:
    """Resolve the symlinks in `path`, except the last one if `facts` describes that link itself."""
    return _resolve_parent_links(path) if stat.S_ISLNK(facts.st_mode) else os.path.realpath(path)


def _resolve_parent_links(path: str) -> str:
    """Return the absolute path, with the links in all but its last component resolved."""
    folder, name = os.path.split(os.path.abspath(path))
    return os.path.join(os.path.realpath(folder), name)


def _is_inside(path: str, folder: str) -> bool:
    return os.path.commonpath((path, folder)) == folder


def _user_name(uid: int) -> str:
    import pwd  # noqa: PLC0415 - only a refusal needs it

    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"
