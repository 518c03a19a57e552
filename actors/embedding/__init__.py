"""The clusters that programs embed: `Cluster` and `AsyncCluster`."""
