# Notes its start and its code beside this script. A job then waits while NAME.waits is there.
# A service with broken code never becomes ready. Any other serves until NAME.crashes appears.
here=${0%/*} name=$CLUSTER_RECONCILER_NODE
echo "$name $(cat code)" >>"$here/ran"
if [ "$1" = serve ]; then
    if ! grep -q broken code; then echo serving; fi
    while [ -e "$0" ] && ! rm "$here/$name.crashes" 2>/dev/null; do sleep 0.2; done
    exit 1
fi
while [ -e "$here/$name.waits" ] && [ -e "$0" ]; do sleep 0.2; done
echo "$name $(cat code)" >result
echo "$name is done"
