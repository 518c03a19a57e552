# Notes its start beside this script. Then it waits while NAME.waits is there, and a service goes on.
# A trial's loss is its rank, plus 10 on hard data. From rank 3 on, a trial never ends by itself.
here=${0%/*} name=$CLUSTER_RECONCILER_NODE
echo "$name" >>"$here/ran"
case $PWD in "$here"/lab-hosts/*) exit 1 ;; esac
if grep -qs typo code; then exit 1; fi
ls >files
if [ "$rank" ]; then
    if [ "$data" = hard ]; then echo "epoch 0.5: loss 1$rank"; else echo "epoch 0.5: loss $rank"; fi
    if [ "$rank" -ge 3 ]; then exec sleep 1000; fi
fi
while [ -e "$here/$name.waits" ] && [ -e "$0" ]; do sleep 0.2; done
if [ "$1" = serve ]; then echo serving && exec sleep 1000; fi
