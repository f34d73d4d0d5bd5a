//! Chooses the number of reactors of a storage server with `reactors = "auto"` (ADR 0074).

/// This bounds the ports that a firewall must allow, and the associations for which a host needs buffers.
const REACTORS_MAX: usize = 8;

/// Every second core is left to the kernel's network processing and to other programs.
const CORES_PER_REACTOR: usize = 2;

/// The arenas take at most one in this many bytes of the memory.
const ARENAS_DIVISOR: u64 = 16;

/// Returns one reactor for each store as far as the machine allows, and at least one. `arena_bytes` is the size of one
/// arena, and may be zero because the configuration is checked later.
pub fn choose(stores: usize, cores: usize, memory_bytes: u64, arena_bytes: u64) -> usize {
    let arenas = memory_bytes / ARENAS_DIVISOR / arena_bytes.max(1);
    let arenas = usize::try_from(arenas).unwrap_or(usize::MAX);
    let count = stores.min(cores / CORES_PER_REACTOR).min(arenas);
    count.clamp(1, REACTORS_MAX)
}

#[cfg(test)]
mod test {
    use super::*;

    const ARENA_BYTES: u64 = 64 << 20;

    #[test]
    fn each_store_gets_a_reactor_as_far_as_the_cores_allow() {
        for (stores, cores, expected) in [(4, 1, 1), (4, 6, 3), (4, 64, 4), (24, 64, 8)] {
            assert_eq!(choose(stores, cores, 64 << 30, ARENA_BYTES), expected);
        }
    }

    #[test]
    fn the_memory_limits_the_reactors() {
        let counts = [0, 3, 64].map(|gib| choose(24, 64, gib << 30, ARENA_BYTES));
        assert_eq!(counts, [1, 3, 8]);
        assert_eq!(choose(24, 64, 1 << 30, 0), 8);
    }
}
