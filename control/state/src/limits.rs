//! Defines the limits that metad enforces, such as the maximum numbers of servers, volumes and snapshots, and gives the
//! reason for each.

use std::ops::RangeInclusive;

/// The maximum number of servers. It bounds the cost of one listing and one placement.
pub const SERVERS_MAX: usize = 1024;
/// The maximum number of stores in a cluster.
pub const STORES_MAX: usize = 8192;
pub const HOSTS_MAX: usize = 4096;
/// The maximum number of snapshots in a cluster. Each takes about 100 bytes in memory and in every Raft snapshot, and
/// is sent to the storageds with its slices.
pub const SNAPSHOTS_CLUSTER_MAX: usize = 200_000;
/// The maximum number of volumes in a group snapshot. Each adds three commands and events, and the writes of all
/// volumes wait meanwhile.
pub const SNAPSHOT_GROUP_MAX: usize = 64;
/// The maximum depth of clones of clones. A read of an unwritten block searches this many parent slices, and stores
/// allow no more.
pub const PARENTS_MAX: usize = 8;
/// The maximum number of volumes. Every member holds the state in memory, at about 1 KiB per volume.
pub const VOLUMES_MAX: usize = 50_000;
/// The maximum number of slices that the format of a store allows.
pub const STORE_SLICES_MAX: usize = 16_384;
/// The slices of a store that new clones leave for repairs and moves.
pub const SPARE_SLICES: usize = 384;
/// The maximum number of voting metad members. More would slow every command for no practical gain in fault tolerance.
pub const MEMBERS_MAX: usize = 5;
/// The maximum number of metad members on record, including removed ones.
pub const MEMBERS_NOTED_MAX: usize = 64;
/// The valid IDs of metad members. A Raft node ID holds the member's incarnation in the bits above them.
pub const MEMBER_ID_RANGE: RangeInclusive<u64> = 1..=(1 << 48) - 1;
pub const ADDRESS_BYTES_MAX: usize = 260;
/// Longest name of a server, host, volume, label key or value, in bytes.
pub const NAME_BYTES_MAX: usize = 63;
/// Longest NQN (NVM Express Base §4.7: 223 bytes).
pub const NQN_BYTES_MAX: usize = 223;
pub const LABELS_MAX: usize = 16;
/// The number of clients whose recent replies are remembered. The least recently active one is evicted first.
pub const CLIENTS_MAX: usize = 1024;
/// The number of replies remembered per client, to recognise retries ([`Sequence`](super::Sequence)).
pub const REPLIES_PER_CLIENT_MAX: usize = 64;
/// The maximum number of commands that one client may have in flight.
pub const CLIENT_IN_FLIGHT_MAX: usize = 32;
/// The number of events that are kept. A reader detects dropped events by a gap in their indexes.
pub const EVENTS_MAX: usize = 4096;
/// The maximum length of the text of a `Note` event, in bytes.
pub const NOTE_BYTES_MAX: usize = 512;
/// The number of slices per store whose usage a storaged reports individually. For the rest, only the average is known.
pub const HELD_SLICES_MAX: usize = 256;
/// The maximum number of buckets that a volume is backed up to.
pub const BACKUPS_MAX: usize = 8;
/// The shortest interval between scheduled backups, in seconds.
pub const BACKUP_EVERY_S_MIN: u64 = 60;
/// The maximum number of named schedules. They are listed in one answer.
pub const SCHEDULES_MAX: usize = 1024;
/// The maximum number of schedules that select by label. Each can add a run record to every volume.
pub const LABEL_SCHEDULES_MAX: usize = 32;
/// The maximum number of schedules that select one particular volume.
pub const VOLUME_SCHEDULES_MAX: usize = 8;
/// The longest schedule name, in bytes. The names of its snapshots add a timestamp to it.
pub const SCHEDULE_NAME_BYTES_MAX: usize = 40;
/// The maximum sum of the retention tiers of a snapshot schedule: half of the snapshots that a volume can have.
pub const RETAINED_SNAPSHOTS_MAX: u64 = 500;
/// The maximum sum of the retention tiers of a backup schedule. Pruning reads the description of every backup.
pub const RETAINED_BACKUPS_MAX: u64 = 10_000;
/// How long a scheduler keeps a run without renewing its lease, in milliseconds.
pub const RUN_LEASE_MS: u64 = 120_000;
/// The maximum length of a backup's location, in bytes.
pub const BACKUP_BYTES_MAX: usize = 512;
/// The interval of the backup schedule that an S3 replica adds, in seconds.
pub const S3_BACKUP_EVERY_S: u64 = 300;
/// The number of backups that this schedule retains.
pub const S3_BACKUPS_KEPT: u32 = 24;
/// An S3 slice holds only the writes since the last backup, so its provisioned size is divided by this.
pub const S3_RESERVATION_DIVISOR: u64 = 10;
/// The maximum length of the description of an S3 replica's problem, in bytes: a gateway's name and its report.
pub const S3_PROBLEM_BYTES_MAX: usize = 1024;
/// Smallest volume: one write-intent region, in bytes.
pub const VOLUME_BYTES_MIN: u64 = 4 * 1024 * 1024;
/// Largest volume, in bytes (16 TiB at the default shard; the map allows 16 PiB).
pub const VOLUME_BYTES_MAX: u64 = 1 << 50;
/// The number of namespace IDs skipped after a restore. It exceeds the number that can have been assigned since the
/// backup.
pub const NSIDS_SKIPPED: u32 = 1 << 20;
/// How long automatic deletion is suspended after a restore of metad for everything that existed before it, in seconds.
/// The operator needs the time to repeat lost commands, even if the restore happens before a holiday.
pub const RESTORE_HOLD_S: u64 = 7 * 24 * 3600;
/// The default limit on provisioned space, in percent of a store's size.
pub const OVERCOMMIT_PERCENT_DEFAULT: u32 = 250;
/// The valid overcommit limits. A limit above a hundredfold would be meaningless.
pub const OVERCOMMIT_PERCENT_RANGE: RangeInclusive<u32> = 10..=10_000;
/// The default usage, in percent, at which a store stops receiving new slices. The rest is reserved for the growth of
/// existing slices, for resilvers and for snapshots.
pub const HIGH_WATER_PERCENT_DEFAULT: u32 = 85;
/// The valid high-water marks.
pub const HIGH_WATER_PERCENT_RANGE: RangeInclusive<u32> = 1..=100;
/// The longest duration that the operator may set for anything, in seconds: ten years.
pub const TIME_S_MAX: u64 = 3650 * 24 * 3600;
/// The longest maintenance mode, in seconds. It is limited because the server's replicas are not replaced meanwhile.
pub const MAINTENANCE_S_MAX: u64 = 7 * 24 * 3600;
/// The default time that a store may be offline before its replicas are replaced, in seconds. It is longer than a
/// reboot or the exchange of a hardware part takes.
pub const REPLACE_AFTER_S_DEFAULT: u64 = 3600;
/// The maximum number of named identities: all servers and hosts, and thousands of people and programs.
pub const IDENTITIES_MAX: usize = 16_384;
/// The maximum number of revoked UUIDs. A rotation of the cluster key shortens the list.
pub const REVOCATIONS_MAX: usize = 65_536;
/// The number of revocations that one command recovers from a server after a restore of metad.
pub const REVOCATIONS_PER_COMMAND_MAX: usize = 256;
/// The maximum length of an identity's public key, in bytes.
pub const PUBLIC_KEY_BYTES_MAX: usize = 64;
/// The lowest limit on a volume's operations per second. Below it, a full queue could outlast a guest's IO timeout.
pub const IOPS_LIMIT_MIN: u64 = 100;
/// The lowest limit on a volume's bytes per second, for the same reason.
pub const BYTES_PER_S_LIMIT_MIN: u64 = 8 << 20;
/// As a requested stride, selects the widest one that the volume's pool allows. Available from level 14.
pub const STRIDE_WIDEST: u16 = u16::MAX;
/// The widest stride that [`STRIDE_WIDEST`] selects. Each store costs every attachment a connection.
pub const WIDEST_STRIDE_MAX: u16 = 12;

const _: () = assert!(REPLIES_PER_CLIENT_MAX > CLIENT_IN_FLIGHT_MAX);
const _: () = assert!(VOLUME_BYTES_MIN.is_multiple_of(shardmap::units::REGION_BYTES));
