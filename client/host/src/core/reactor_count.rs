//! Chooses how many reactors a host with `reactors = "auto"` starts, and how many of them get volumes (ADR 0074).

use shardmap::level::Level;

const REACTORS_MAX: usize = 4;

/// Most cores are left to the programs that use the volumes.
const CORES_PER_REACTOR: usize = 4;

/// The arenas take at most one in this many bytes of the memory.
const ARENAS_DIVISOR: u64 = 16;

/// The hosts divide this many associations with each target among themselves. A target reserves more, because volumes
/// stay on their reactors when the cluster grows.
pub const ASSOCIATIONS_MAX: u32 = 800;

/// The same at level 14, where a server may run release 0.4. That is half of those that its targets reserve.
const LEVEL_14_ASSOCIATIONS_MAX: u32 = 32;

/// Returns the number of reactors to start, which is at least one. `arena_bytes` is the size of one arena, and may be
/// zero because the configuration is checked later.
pub fn choose(cores: usize, memory_bytes: u64, arena_bytes: u64, may_lock_all: bool) -> usize {
    // Under a limit on locked memory, a further reactor could keep clientd from starting and taking over its devices.
    let most = if may_lock_all { REACTORS_MAX } else { 1 };
    let arenas = memory_bytes / ARENAS_DIVISOR / arena_bytes.max(1);
    let arenas = usize::try_from(arenas).unwrap_or(usize::MAX);
    (cores / CORES_PER_REACTOR).min(arenas).clamp(1, most)
}

/// Returns the default number of threads that encrypt large writes. Each connection uses one at a time, so a volume
/// with three replicas can use three. On a small machine they would only compete with the reactor.
pub fn encryption_threads(cores: usize, reactors: usize) -> usize {
    match cores {
        ..4 => 0,
        _ => (3 * reactors).min(cores / 2).min(64),
    }
}

/// Returns how many of the `started` reactors take new attachments, for a cluster with this many hosts and a host with
/// this many volumes. Each reactor has `large_buffers` of 128 KiB. A reactor without volumes has no associations.
pub fn usable(
    started: usize,
    large_buffers: u32,
    level: Level,
    hosts: u32,
    volumes: usize,
) -> usize {
    // Until the upgrade is finished, the one reactor of release 0.3 must be able to take over all volumes.
    let associations = match level.0 {
        ..14 => return 1,
        14 => LEVEL_14_ASSOCIATIONS_MAX,
        _ => ASSOCIATIONS_MAX,
    };
    let share = (associations / hosts.max(1)) as usize;
    // After the cluster has grown, a restart must still find up to two large buffers for each volume.
    let needed = 2 * volumes / large_buffers as usize + 1;
    share.max(needed).min(started)
}

#[cfg(test)]
mod test {
    use super::*;

    const ARENA_BYTES: u64 = 64 << 20;

    #[test]
    fn the_reactors_follow_the_cores_unless_locked_memory_is_limited() {
        let counts = [2, 8, 128].map(|cores| choose(cores, 64 << 30, ARENA_BYTES, true));
        assert_eq!(counts, [1, 2, 4]);
        assert_eq!(choose(128, 64 << 30, ARENA_BYTES, false), 1);
    }

    #[test]
    fn the_encryption_threads_follow_the_reactors_and_leave_half_the_cores() {
        let machines = [(3, 1), (4, 1), (8, 1), (8, 2), (128, 4), (512, 64)];
        let counts = machines.map(|(cores, reactors)| encryption_threads(cores, reactors));
        assert_eq!(counts, [0, 2, 3, 4, 12, 64]);
    }

    #[test]
    fn the_memory_limits_the_reactors() {
        let counts = [0, 3, 64].map(|gib| choose(128, gib << 30, ARENA_BYTES, true));
        assert_eq!(counts, [1, 3, 4]);
        assert_eq!(choose(128, 1 << 30, 0, true), 4);
    }

    #[test]
    fn a_larger_cluster_uses_fewer_reactors_unless_the_volumes_need_them() {
        let usable = |hosts, volumes| usable(4, 256, Level(14), hosts, volumes);
        assert_eq!(
            [1, 8, 9, 16, 17, 256].map(|hosts| usable(hosts, 10)),
            [4, 4, 3, 2, 1, 1]
        );
        assert_eq!(
            [0, 127, 128, 999].map(|volumes| usable(256, volumes)),
            [1, 1, 2, 4]
        );
    }

    #[test]
    fn each_of_200_hosts_uses_four_reactors_once_all_servers_accept_that() {
        let counts =
            [17, 200, 201, 400, 401, 4000].map(|hosts| usable(4, 256, Level(15), hosts, 10));
        assert_eq!(counts, [4, 4, 3, 2, 1, 1]);
    }

    #[test]
    fn one_reactor_is_used_until_the_upgrade_is_finished() {
        assert_eq!(usable(4, 256, Level(13), 1, 10), 1);
    }
}
