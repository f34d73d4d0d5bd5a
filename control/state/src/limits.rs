//! Every bound of the replicated state, with its reason.

use std::ops::RangeInclusive;

/// Servers of a cluster: what one listing and one placement may scan.
pub const SERVERS_MAX: usize = 1024;
/// Stores of a cluster.
pub const STORES_MAX: usize = 8192;
pub const HOSTS_MAX: usize = 4096;
/// Snapshots of a cluster: about 100 bytes each in memory and in every snapshot of the state, and
/// listed with their slices to the storageds.
pub const SNAPSHOTS_CLUSTER_MAX: usize = 200_000;
/// Volumes of one `CreateSnapshot`: each makes three commands and events, while the writes of all wait.
pub const SNAPSHOT_GROUP_MAX: usize = 64;
/// Clones of clones: a read looks through so many slices for a block that nobody wrote, and stores allow no
/// more parents.
pub const PARENTS_MAX: usize = 8;
/// Volumes of a cluster: the state lives in memory on every member (about 1 KiB each).
pub const VOLUMES_MAX: usize = 50_000;
/// Members of metad that vote: more make each command slower, and no loss is likelier to be survived.
pub const MEMBERS_MAX: usize = 5;
/// Members of metad that are remembered, also those that have left.
pub const MEMBERS_NOTED_MAX: usize = 64;
/// Ids of members of metad: for consensus they have their life in the upper bits.
pub const MEMBER_ID_RANGE: RangeInclusive<u64> = 1..=(1 << 48) - 1;
pub const ADDRESS_BYTES_MAX: usize = 260;
/// Longest name of a server, host, volume, label key or value, in bytes.
pub const NAME_BYTES_MAX: usize = 63;
/// Longest NQN (NVM Express Base §4.7: 223 bytes).
pub const NQN_BYTES_MAX: usize = 223;
pub const LABELS_MAX: usize = 16;
/// Clients whose last replies are remembered; the longest silent one is forgotten first.
pub const CLIENTS_MAX: usize = 1024;
/// Replies remembered per client, so that a repeat is known ([`Sequence`](super::Sequence)).
pub const REPLIES_PER_CLIENT_MAX: usize = 64;
/// Commands one client may have in flight.
pub const CLIENT_IN_FLIGHT_MAX: usize = 32;
/// Events remembered; older ones are gone and a reader is told so by their indexes.
pub const EVENTS_MAX: usize = 4096;
/// Text of a noted event, in bytes.
pub const NOTE_BYTES_MAX: usize = 512;
/// Slices of a store of which its storaged says how much they hold: of the rest, the average is known.
pub const HELD_SLICES_MAX: usize = 256;
/// Buckets that a volume is backed up to.
pub const BACKUPS_MAX: usize = 8;
/// Shortest time from one backup to the next that is made by itself, in seconds.
pub const BACKUP_EVERY_S_MIN: u64 = 60;
/// Named schedules of a cluster. They are listed in one answer.
pub const SCHEDULES_MAX: usize = 1024;
/// Schedules that select by label. Each can add a run record to every volume.
pub const LABEL_SCHEDULES_MAX: usize = 32;
/// Schedules that select one particular volume.
pub const VOLUME_SCHEDULES_MAX: usize = 8;
/// The longest schedule name, in bytes. The names of its snapshots add a timestamp to it.
pub const SCHEDULE_NAME_BYTES_MAX: usize = 40;
/// The sum of the retention tiers of a snapshot schedule: half of the snapshots that a volume can have.
pub const RETAINED_SNAPSHOTS_MAX: u64 = 500;
/// The sum of the retention tiers of a backup schedule. Pruning reads the description of every backup.
pub const RETAINED_BACKUPS_MAX: u64 = 10_000;
/// How long a scheduler keeps a run without renewing its lease, in milliseconds.
pub const RUN_LEASE_MS: u64 = 120_000;
/// Text that says where a backup is, in bytes.
pub const BACKUP_BYTES_MAX: usize = 512;
/// Smallest volume: one write-intent region, in bytes.
pub const VOLUME_BYTES_MIN: u64 = 4 * 1024 * 1024;
/// Largest volume, in bytes (16 TiB at the default shard; the map allows 16 PiB).
pub const VOLUME_BYTES_MAX: u64 = 1 << 50;
/// Namespace ids left out after a restore: more than can have been minted since the backup.
pub const NSIDS_SKIPPED: u32 = 1 << 20;
/// How long after a restore of metad no timer deletes what existed before it, in seconds. The operator needs the time
/// to repeat lost commands, even if the restore happens before a holiday.
pub const RESTORE_HOLD_S: u64 = 7 * 24 * 3600;
/// Thin promises a store may make, in percent of its size, unless the cluster says otherwise.
pub const OVERCOMMIT_PERCENT_DEFAULT: u32 = 250;
/// What an operator may choose for it. Above a hundredfold a promise means nothing.
pub const OVERCOMMIT_PERCENT_RANGE: RangeInclusive<u32> = 10..=10_000;
/// How full a store may be and still be given new slices, in percent, unless the cluster says otherwise:
/// the rest is for growth of what it has, for resilvers and for snapshots.
pub const HIGH_WATER_PERCENT_DEFAULT: u32 = 85;
/// What an operator may choose for it.
pub const HIGH_WATER_PERCENT_RANGE: RangeInclusive<u32> = 1..=100;
/// Longest time that an operator may choose for anything, in seconds: ten years.
pub const TIME_S_MAX: u64 = 3650 * 24 * 3600;
/// Longest time that a server may be said to be worked on, in seconds: nothing of it is replaced meanwhile.
pub const PAUSE_S_MAX: u64 = 7 * 24 * 3600;
/// How long a store may be away until others take its place, in seconds, unless the cluster says otherwise: longer
/// than a server needs to start, or somebody to change a part of it.
pub const REPLACE_AFTER_S_DEFAULT: u64 = 3600;

const _: () = assert!(REPLIES_PER_CLIENT_MAX > CLIENT_IN_FLIGHT_MAX);
const _: () = assert!(VOLUME_BYTES_MIN.is_multiple_of(shardmap::units::REGION_BYTES));
