#!/usr/bin/env bash
# With the default options, one volume fills 80 % of three servers with four stores each.
. tests/drills/shared_cluster/common.sh
disks=4
create_cluster 1 3 512MiB
usable_mib=$(query '[.items[].sizeBytes] | add / 3 / 1048576 | floor' store ls)
ubsctl volume create data --size "${usable_mib}MiB" --wait
fill "$(attach data)" $((usable_mib * 80 / 100))
ubsctl events | grep VolumeWidened
