# Notes its start beside this script, and waits while NAME.waits is there.
# With NAME.fails-on-PROVIDER, it fails there. The loss of trial-N is N.
here=${0%/*} name=${name:-$CLUSTER_RECONCILER_NODE}
case $PWD in "$here"/lab-hosts/*) where=lab ;; *) where=shop ;; esac
if [ "$lr" ]; then
    mkdir -p plots
    echo "$lr" >model
    for step in 2 3; do echo "step $step: loss ${name#trial-}"; done
fi
if [ -e trials.json ]; then cp trials.json table.json; fi
echo "$name${WORD:+ $where $WORD}" >>"$here/ran"
while [ -e "$here/$name.waits" ] && [ -e "$0" ]; do sleep 0.2; done
[ ! -e "$here/$name.fails-on-$where" ]
