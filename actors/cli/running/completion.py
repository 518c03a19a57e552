"""Completes the names of runs, groups and nodes in bash.

The reconciler keeps them in the file `names` of its folder, so no Tab has to start Python.
"""

BASH = r"""
_cluster_reconciler_names() {
  _shtab_cluster_reconciler "$@"
  local word="${COMP_WORDS[COMP_CWORD]}" kinds state file kind name run files=() chosen=()
  case "${COMP_WORDS[1]}" in
    status|logs|events|restart|stop|start|exec|port-forward) kinds="run group node" ;;
    scale) kinds="run group" ;;
    cp) kinds="group node" ;;
    wait|down) kinds="run" ;;
  esac
  case "${COMP_WORDS[COMP_CWORD-1]}" in
    -r|--run) kinds="run" ;;
    --tail|--timeout|--parallel|=|:|*[\<\>]) return ;;
    -n) [[ ${COMP_WORDS[1]} == exec ]] || return ;;
  esac
  [[ ${COMP_WORDS[1]} == exec && " ${COMP_WORDS[*]:2:COMP_CWORD-2} " == *" -- "* ]] && return
  [[ $COMP_CWORD -gt 1 && -n ${kinds-} && $word != -* ]] || return 0
  [[ ${XDG_STATE_HOME-} == /* ]] && state="$XDG_STATE_HOME" || state=~/.local/state
  for file in "$state"/cluster-reconciler/runs/*/names; do
    [[ -r $file ]] && read -r kind run < "$file" || continue
    files+=("$file")
    [[ " ${COMP_WORDS[*]:2:COMP_CWORD-2} " == *" $run "* ]] && chosen+=("$file")
  done
  [[ ${#chosen[@]} -gt 0 ]] && files=("${chosen[@]}") kinds="${kinds#run}"
  COMPREPLY=()
  compopt +o default +o bashdefault 2>/dev/null
  for file in "${files[@]}"; do
    while read -r kind name; do
      [[ $kinds == *"$kind"* && $name == "$word"* ]] || continue
      printf -v name %q "$name"
      if [[ ${COMP_WORDS[1]} == scale && $kind == group ]]; then
        name+="="
        compopt -o nospace 2>/dev/null
      fi
      COMPREPLY+=("$name")
    done < "$file"
  done
  if [[ ${COMP_WORDS[1]} == cp && $kinds != run ]]; then
    if [[ -z $word || ${#COMPREPLY[@]} -eq 0 ]] || compgen -f -- "$word" >/dev/null; then
      COMPREPLY=()
      compopt -o default 2>/dev/null
    else
      COMPREPLY=("${COMPREPLY[@]/%/:}")
      compopt -o nospace 2>/dev/null
    fi
  fi
}
complete -o bashdefault -o default -F _cluster_reconciler_names cluster-reconciler"""
