//! The arguments of the commands that register daemons and stores, create volumes and set the cluster's limits.

use crate::durable_checksums::DurableChecksums;
use crate::model::Domain;
use crate::pool::Pool;
use crate::reservation::Reservation;
use serde::{Deserialize, Serialize};
use shardmap::device::SectorSize;
use shardmap::level::Since;
use shardmap::map::Layout;
use shardmap::units::{ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use ubs_capnp::Wire;
use uuid::Uuid;

/// Changes to the [`crate::SpaceLimits`]. A field that is `None` keeps its value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSpaceLimits {
    /// The limit on provisioned space, in percent of a store's size.
    pub overcommit_percent: Option<u32>,
    /// The usage, in percent, at which a store stops receiving new slices.
    pub high_water_percent: Option<u32>,
    /// How long deleted volumes stay in the trash, in seconds.
    #[serde(with = "Since::<12>")]
    pub keep_deleted_s: Option<u64>,
    /// How long a store may be offline before its replicas are replaced, in seconds.
    #[serde(with = "Since::<12>")]
    pub replace_after_s: Option<u64>,
    /// Whether volumes are rebalanced until the stores are evenly filled.
    #[serde(with = "Since::<12>")]
    pub even_out: Option<bool>,
}

/// The registration of a storage server, sent by its storaged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct NewServer {
    /// The cluster that the server's data directory belongs to, or `None` if it has not joined one yet.
    pub cluster: Option<Uuid>,
    pub uuid: Uuid,
    /// Unique name.
    pub name: String,
    pub address: SocketAddr,
    pub subsystem_nqn: String,
    /// Failure-domain and other labels.
    pub labels: BTreeMap<String, String>,
}

/// A store as its superblock describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct NewStore {
    pub cluster: Uuid,
    pub server: ServerId,
    pub uuid: Uuid,
    /// Usable size in bytes.
    pub size_bytes: u64,
    /// The store's own address, if it differs from its server's.
    #[serde(with = "Since::<12>")]
    pub address: Option<SocketAddr>,
    /// The pool that `storaged.toml` gives the store.
    #[serde(with = "Since::<14>")]
    pub pool: Pool,
}

/// The registration of a host. A clientd registers itself, and the operator adds a standard NVMe host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct NewHost {
    pub uuid: Uuid,
    /// Unique name.
    pub name: String,
    pub host_nqn: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct NewVolume {
    /// The volume's ID, chosen by the client.
    pub id: VolumeId,
    /// Unique name.
    pub name: String,
    /// Size in bytes, a multiple of 4096.
    pub size_bytes: u64,
    pub replicas: u8,
    /// Shard size in bytes, a power of two.
    pub shard_bytes: u64,
    pub layout: Layout,
    /// The number of stores to spread the volume over. `None` means one per failure domain, up to twice the number of
    /// replicas. See also [`crate::limits::STRIDE_WIDEST`].
    pub stride: Option<u16>,
    /// IO is held while a shard has fewer in-sync replicas than this. The range is `1..=replicas`.
    pub min_in_sync: u8,
    /// The failure domain that must differ between the replicas of a shard.
    pub domain: Domain,
    /// Whether the volume is a single slice that standard NVMe hosts may use without a session.
    pub open_access: bool,
    /// Stores that must not receive new slices now, because they are suspect or too full. The leader fills this in.
    pub avoid: BTreeSet<StoreId>,
    #[serde(with = "Since::<13>")]
    pub sector_size: SectorSize,
    /// The bucket of the volume's S3 replica, or empty if it has none.
    #[serde(with = "Since::<13>")]
    pub s3_replica: String,
    /// Whether the volume keeps a replica that is much slower than the others, such as a distant one.
    #[serde(with = "Since::<14>")]
    pub keep_slow_replicas: bool,
    #[serde(with = "Since::<14>")]
    pub reservation: Reservation,
    #[serde(with = "Since::<15>")]
    pub durable_checksums: DurableChecksums,
    /// Whether a minority of the replicas may start out of sync, if too few stores are available for all of them.
    #[serde(with = "Since::<14>")]
    pub allow_degraded: bool,
    /// Stores that can take only such replicas, because they do not answer. The leader fills this in.
    #[serde(with = "Since::<14>")]
    pub offline: BTreeSet<StoreId>,
    #[serde(with = "Since::<14>")]
    pub pool: Pool,
    /// The name of the server that must hold its only full replica, or empty. Later moves ignore it.
    #[serde(with = "Since::<14>")]
    pub server: String,
    /// The limit on operations per second, or 0 if there is none.
    #[serde(with = "Since::<14>")]
    pub iops_max: u64,
    /// The limit on bytes per second, or 0 if there is none.
    #[serde(with = "Since::<14>")]
    pub bytes_per_s_max: u64,
}

impl NewVolume {
    /// Describes a volume with the default settings: three replicas on different servers.
    pub fn new(id: VolumeId, name: impl Into<String>, size_bytes: u64) -> Self {
        Self {
            id,
            name: name.into(),
            size_bytes,
            replicas: 3,
            shard_bytes: 64 << 20,
            layout: Layout::Ring,
            stride: None,
            min_in_sync: 1,
            domain: Domain::Server,
            open_access: false,
            avoid: BTreeSet::new(),
            sector_size: SectorSize::default(),
            s3_replica: String::new(),
            keep_slow_replicas: false,
            reservation: Reservation::None,
            durable_checksums: DurableChecksums::Unset,
            allow_degraded: false,
            offline: BTreeSet::new(),
            pool: Pool::default(),
            server: String::new(),
            iops_max: 0,
            bytes_per_s_max: 0,
        }
    }
}
