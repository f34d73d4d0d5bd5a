#!/bin/sh
# Runs csi-sanity against the controller and the node plugin together, with security required.
# vm: cluster build=ubs-csi-controller build=ubs-csi-node build=ubs-csi/play_kubernetes tool=blkid
# vm: file=tests/vm/guest/csi.sh:/usr/lib/ubs/csi.sh
# vm: limit=1500
. /usr/lib/ubs/prelude.sh
. /usr/lib/ubs/cluster.sh
. /usr/lib/ubs/csi.sh

new_cluster --metads 1 --secure
export UBS_IDENTITY="$dir/metad1/cluster.key"
ubsctl token csi | ubsctl join - --name sanity --identity /tmp/csi.pem
UBS_IDENTITY=/tmp/csi.pem
csi_up
UBS_IDENTITY=$dir/metad1/cluster.key
echo 'minInSync: "2"' > /tmp/attributes.yaml
csi-sanity --csi.endpoint=/run/clientd.sock --csi.controllerendpoint=/run/controller.sock \
    --csi.stagingdir=/tmp/csi-staging --csi.mountdir=/tmp/csi-mount --csi.testvolumesize=16777216 \
    --csi.testvolumeexpandsize=33554432 --csi.testvolumemutableparameters=/tmp/attributes.yaml \
    --ginkgo.no-color --ginkgo.succinct > /tmp/sanity.out 2>&1 || {
    grep -E '\[FAIL\]|Expected|rpc error|desc =' /tmp/sanity.out | head -n 60
    tail -n 40 /tmp/sanity.out
    fail "csi-sanity"
}
tail -n 5 /tmp/sanity.out
wait_for 60 "all volumes to be deleted" no_volumes
csi_down
cluster_down
