# Notes its start beside this script. It then waits while NAME.waits is there, and writes its values.
here=${0%/*} name=$CLUSTER_RECONCILER_NODE
echo "$name" >>"$here/ran"
while [ -e "$here/$name.waits" ] && [ -e "$0" ]; do sleep 0.2; done
echo "$flags $seed" >result
