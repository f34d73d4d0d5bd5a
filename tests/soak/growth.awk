# Reads lines of "ROUND DAEMON DESCRIPTORS THREADS KIB", and exits with 1 if a daemon's use of a resource has grown.
# Caches fill during the first quarter of the rounds, so the last quarter is compared with the second one.
# A leak raises the lowest sample of a quarter, while a temporary peak does not.
function lowest(daemon, column, first, last,    round, found) {
    found = samples[first, daemon, column]
    for (round = first + 1; round <= last; round++)
        if (samples[round, daemon, column] < found) found = samples[round, daemon, column]
    return found
}
BEGIN {
    name[3] = "descriptors"; tolerance[3] = 2
    name[4] = "threads"; tolerance[4] = 8 # The kernel starts and stops the workers of io_uring.
    name[5] = "KiB of memory"; tolerance[5] = 4096
}
{
    rounds = $1
    daemons[$2] = 1
    for (column = 3; column <= 5; column++) samples[$1, $2, column] = $column + 0
}
END {
    if (rounds < 8) {
        print "leaks were NOT checked, because that takes at least 8 rounds"
        exit
    }
    quarter = int(rounds / 4)
    for (daemon in daemons) for (column = 3; column <= 5; column++) {
        early = lowest(daemon, column, quarter + 1, 2 * quarter)
        late = lowest(daemon, column, rounds - quarter + 1, rounds)
        grown = (late > early + tolerance[column])
        printf "%s: from %d to %d %s%s\n", daemon, early, late, name[column], (grown ? ": TOO MUCH GROWTH" : "")
        if (grown) failed = 1
    }
    exit failed + 0
}
