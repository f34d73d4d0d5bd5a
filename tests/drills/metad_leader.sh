#!/bin/sh
# The leader of metad hangs with its connections open. The storage servers must move to the new leader by themselves.
. tests/drills/words.sh
begin 3
leader=$(ubsctl meta members --no-headers | awk '$4 == "leader" { print $1 }')
pid=$(pid_of "metad$leader")
all=$UBS_METAD
UBS_METAD=$(echo "$all" | tr , '\n' | sed "${leader}d" | paste -s -d, -)

say "metad$leader, the leader, hangs"
kill -STOP "$pid"
began=$(now)
all_online() { [ "$(ubsctl server ls --timeout 3 | grep -c online)" = 3 ]; }
wait_for 60 "all servers to report to the new leader" all_online
# A volume becomes ready only if the servers' watches have moved too.
ubsctl volume create later --size 32MiB --wait --timeout 60
took=$(($(now) - began))

say "metad$leader continues"
kill -CONT "$pid"
UBS_METAD=$all
follows() { ubsctl cluster status | grep "^$leader .* follower"; }
wait_for 60 "metad$leader to follow" follows
end "the storage servers worked with a new leader $took s after the old one hung"
