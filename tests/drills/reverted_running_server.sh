#!/bin/sh
# One of three servers is reverted, with its data directory, to an image that was taken while it ran. The first time
# only the host can notice that, because metad is down. The second time the volume is detached. Needs qemu-io.
. tests/drills/lib/damage.sh
create_cluster 1 3 64MiB
ubsctl volume create data --size 4MiB --replicas 3 --stride 3 --wait
locate data
attach_data
on_device() { timeout 300 qemu-io -f raw "$@" "$device"; }
write_pattern() { on_device -c "write -q -P $1 0 1M" -c flush; }
last_open_id() { cat "$dir/$server/lives"; }
has_advanced() { [ "$(last_open_id)" != "$1" ]; }
reverts_are() { [ "$(grep -c 'the store was reverted to an older state' "$dir/$server.log")" -ge "$1" ]; }

write_after_image() { # write_after_image PATTERN
    _pid=$(pid_of "$server")
    rm -rf "${work:?}/$server.copy"
    kill -STOP "$_pid"
    save_copy "$server"
    kill -CONT "$_pid"
    # The first round may record an ID that the image has, and the third shows that the second has ended.
    for _ in 1 2 3; do
        _before=$(last_open_id)
        write_pattern "$1"
        wait_for 60 "a new open ID" has_advanced "$_before"
    done
}
revert_server() {
    dev kill "$server"
    revert "$server"
    dev start "$server"
}
check_alone() { # check_alone PATTERN: reads from the reverted server only
    wait_until_healthy data
    _others=$(daemons | grep storaged | grep -vx "$server")
    for _other in $_others; do dev stop "$_other"; done
    on_device -r -c "read -q -P $1 0 1M"
    for _other in $_others; do dev start "$_other"; done
    wait_until_healthy data
}
write_pattern 1

say "only the host knows the lost writes"
member=$(daemons | grep metad)
dev stop "$member"
write_after_image 2
revert_server
wait_for 60 "the host's open ID" grep -q 'a host presented an open ID' "$dir/$server.log"
on_device -r -c 'read -q -P 2 0 1M'
dev start "$member"
wait_for 60 "the revert to be handled" reverts_are 1
check_alone 2

say "only metad knows the lost writes"
write_after_image 3
ubsctl volume detach data --wait --timeout 300
handled=$(grep -c 'the store was reverted to an older state' "$dir/$server.log")
revert_server
wait_for 60 "the revert to be handled" reverts_are $((handled + 1))
attach_data
check_alone 3
ubsctl meta fsck
echo "no old data after two reverts to an image of a running server" | tee "$work/summary"
