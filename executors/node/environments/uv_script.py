"""Holds the shell scripts that an environment has as `bin/uv` and `bin/uvx`.

Activation sets UV_NO_PROJECT and UV_PYTHON, so that `uv run` takes the environment as it is.  The
script lifts them for a project that the node syncs.  It never changes the target of a sync.
"""

UVX = '#!/bin/sh\nexec "$(dirname "$0")/uv" tool uvx "$@"\n'
UV = r"""
# A shim, such as pyenv's, may come back here in the same process.  Then the next uv has its turn.
_tried=:
case $_RECONCILER_UV in $$:*) _tried=:${_RECONCILER_UV#*:} ;; esac
find_uv() (
    IFS=:
    set -f
    for folder in $PATH ~/.local/bin ~/.cargo/bin "$_environment/.uv"; do
        case $_tried in *":$folder/uv:"*) continue ;; esac
        [ -e "$folder/../$_built_file" ] && [ "${folder##*/}" != .uv ] && continue
        [ -f "$folder/uv" ] && [ -x "$folder/uv" ] && printf %s "$folder/uv" && return
    done
    echo "uv: not found" >&2
    return 1
)
call_uv() {
    /bin/sh -c 'export _RECONCILER_UV="$$$0"; exec "$@"' "$_tried$_uv:" "$_uv" "$@"
}
projects() (  # The nearest comes first.
    cd -P -- "$_place" >/dev/null || return
    folder=$PWD
    while [ "$folder" ]; do
        [ -f "$folder/pyproject.toml" ] && printf '%s\n' "$folder $UV_PROJECT_ENVIRONMENT"
        folder=${folder%/*}
    done
)
is_synced() {
    [ -s "$_synced" ] && projects | grep -qFxf "$_synced"
}
has_fit_python() (
    unset UV_NO_PROJECT
    said=$(cd -- "$_place" && call_uv python find --system python 2>&1) || return
    case $said in *incompatible*) return 1 ;; esac
)

_uv=$(find_uv) || exit 127
if [ "$_uv" = "$_environment/.uv/uv" ]; then
    _settings=$(settings "$@") || exit
    eval "$_settings"
fi

_verb= _previous= _place=${UV_PROJECT:-.} _is_plain=true _installs=true
_synced=${_RECONCILER_UV_SYNCED:-/dev/null}
[ "$UV_PROJECT_ENVIRONMENT" -ef "$_environment" ] && _is_plain=false
for _word; do
    case $_previous=$_word in
    --project=* | --directory=* | *=--project=* | *=--directory=*)
        [ -f "${_word#--*=}/pyproject.toml" ] && _place=${_word#--*=} ;;
    esac
    case $_word in
    run | sync | add | remove | version | lock | export | tree | venv | tool | pip | build)
        _verb=${_verb:-$_word} ;;
    --active | --no-project) _is_plain=false ;;
    --dry-run | --check | --no-sync | --script | --help | -h) _installs=false ;;
    *.py | -m | --) break ;;
    esac
    _previous=${_word%%=*}
done

case $_is_plain,$_verb,$UV_PYTHON in
true,run,*)
    if is_synced; then
        unset UV_NO_PROJECT VIRTUAL_ENV
    fi ;;
false,* | *,pip,* | *,build,* | true,,*) ;;
*,any | *,python)  # As released, the host's `python` outranks `.python-version`.
    if has_fit_python; then UV_PYTHON=python; else unset UV_PYTHON; fi ;;
esac
case $_is_plain,$_installs,$_verb in
true,true,sync | true,true,add | true,true,remove)
    call_uv "$@" || exit
    is_synced || projects | sed -n 1p >>"$_synced"
    exit ;;
esac

# uv before 0.11.8 does not know this variable.
case "$UV_NO_PROJECT $* " in
*" --no-project "*) ;;
"1 run "*) shift; set -- run --no-project "$@" ;;
esac
export _RECONCILER_UV="$$$_tried$_uv:"
exec "$_uv" "$@"
"""
"""Follows a head that defines `_environment`, `_built_file` and the function `settings`."""
