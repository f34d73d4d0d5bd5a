//! Decides how many volumes and ublk devices a host takes (ADR 0089).

use shardmap::level::Level;

/// The most volumes that a host can be configured for. metad accepts a report of 4 096, which leaves space for
/// those that wait.
pub const VOLUMES_MAX: u32 = 4000;
const VOLUMES_DEFAULT: u32 = 1000;

/// The maximum number of in-flight requests of all ublk devices together: 1 024 devices with the default queue.
pub const UBLK_REQUESTS_MAX: u32 = 128 * 1024;
/// The number that every host allows, and the limit of release 0.4.
const UBLK_REQUESTS_MIN: u32 = 16 * 1024;
/// An estimate of the memory that the kernel and clientd keep for each request of a device, even while it is idle.
const BYTES_PER_UBLK_REQUEST: u64 = 2048;
/// The requests take at most one in this many bytes of the memory.
const UBLK_REQUESTS_DIVISOR: u64 = 16;

/// Below this level, release 0.4 may be reinstalled, and must be able to take over all volumes.
const RAISED_SINCE: Level = Level(15);

/// Returns the limit of release 0.4, in which each volume reserves one of the `large_buffers` of its reactor.
fn volumes_of_arenas(reactors: usize, large_buffers: u32) -> u32 {
    let reactors = u32::try_from(reactors).unwrap_or(u32::MAX);
    large_buffers.saturating_sub(1).saturating_mul(reactors)
}

/// Returns the default for `volumes_max`. It is no lower than what the same configuration allowed in release 0.4.
pub fn default_volumes(reactors: usize, large_buffers: u32) -> u32 {
    volumes_of_arenas(reactors, large_buffers).clamp(VOLUMES_DEFAULT, VOLUMES_MAX)
}

/// Returns the number of in-flight ublk requests that this much memory allows.
pub fn ublk_requests(memory_bytes: u64) -> u32 {
    let requests = memory_bytes / UBLK_REQUESTS_DIVISOR / BYTES_PER_UBLK_REQUEST;
    let requests = u32::try_from(requests).unwrap_or(u32::MAX);
    requests.clamp(UBLK_REQUESTS_MIN, UBLK_REQUESTS_MAX)
}

/// Returns how many of the `allowed` ublk requests new devices may use at this level.
pub fn usable_ublk_requests(level: Level, allowed: u32) -> u32 {
    match level < RAISED_SINCE {
        true => allowed.min(UBLK_REQUESTS_MIN),
        false => allowed,
    }
}

/// The number of volumes above which a host postpones a new attach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeLimit {
    pub(super) volumes: usize,
    remedy: &'static str,
}

impl VolumeLimit {
    pub const fn configured(volumes_max: u32) -> Self {
        Self {
            volumes: volumes_max as usize,
            remedy: "raise volumes_max in clientd.toml and restart clientd",
        }
    }

    /// Returns the limit at this level, for a host whose reactors each have `large_buffers` of 128 KiB.
    pub fn at(level: Level, volumes_max: u32, reactors: usize, large_buffers: u32) -> Self {
        let earlier = volumes_of_arenas(reactors, large_buffers);
        if level >= RAISED_SINCE || volumes_max <= earlier {
            return Self::configured(volumes_max);
        }
        Self {
            volumes: earlier as usize,
            remedy: "run `ubsctl upgrade finish` and attach the volume again",
        }
    }

    pub(super) fn refusal(self) -> String {
        let Self { volumes, remedy } = self;
        format!(
            "this host has reached its limit of {volumes} volumes; detach a volume, or {remedy}"
        )
    }
}
