//! Views for the tests of this crate and of its users. Like `control_state::fixtures`, this module is always compiled.

use crate::admission::Admission;
use crate::listings::ClusterContext;
use control_api::{
    Liveness, Resilvers, S3ReplicaState, S3ReplicaView, SliceView, StoreReport, StoreView,
    VolumeHealth, VolumeReport, VolumeView,
};
use control_state::{AdminState, Phase, Pool};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use shardmap::map::{Layout, Shape, VolumeMap};
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{
    Epoch, Generation, MembershipSeq, Nsid, ReplicaId, ServerId, StoreId, VolumeId,
};
use uuid::Uuid;

/// A context without resilvers or stores.
pub const EMPTY_CLUSTER: ClusterContext<'static> = ClusterContext {
    resilvers: &Resilvers {
        version: 0,
        running: Vec::new(),
        history: Vec::new(),
    },
    stores: &[],
    now_unix_ms: 0,
    admission: &Admission {
        is_secure: false,
        lockouts: Vec::new(),
        unchecked: Vec::new(),
    },
};

pub fn volume(in_sync: [bool; 3]) -> VolumeView {
    let slices = (0u16..).zip(in_sync).map(|(i, in_sync)| SliceView {
        nsid: Nsid(u32::from(i) + 1),
        store: ReplicaId(u32::from(i) + 1),
        server: ServerId(u32::from(i) + 1),
        server_name: format!("s{}", i + 1),
        address: ([127, 0, 0, 1], 4420).into(),
        position: i,
        confirmed: true,
        size_blocks: 1 << 20,
        in_sync,
        leaving: false,
        joining: false,
        layer: ReplicaSet::FIRST,
        full: false,
        restore_blocked: false,
        recreation_obstacle: String::new(),
        hold: None,
        corrupt_blocks: 0,
        lost_blocks: 0,
        has_needed_blocks: false,
        liveness: if in_sync {
            Liveness::Online
        } else {
            Liveness::Offline
        },
    });
    let shape = Shape {
        shard_blocks: 16_384,
        stride: 3,
        replicas: 3,
        layout: Layout::Ring,
    };
    VolumeView {
        id: VolumeId([1; 16]),
        name: "v".into(),
        map: VolumeMap {
            size_blocks: 1 << 20,
            shape,
            stores: (1..=3).map(ReplicaId).collect(),
            replica_sets: Vec::new(),
            desired_replicas: 0,
            desired_stride_factor: 0,
            strides_apart: false,
        },
        set: 1,
        min_in_sync: 1,
        phase: Phase::Ready,
        desired_on: "h".into(),
        held_by: "h".into(),
        epoch: Epoch(1),
        seq: MembershipSeq(1),
        slices: slices.collect(),
        report: Some(VolumeReport {
            volume: VolumeId([1; 16]),
            health: VolumeHealth::Online,
            device: "/dev/ublkb0".into(),
            note: String::new(),
            full_stores: [].into(),
            rates: None,
            standby: false,
            clients: Vec::new(),
        }),
        holder_liveness: Liveness::Online,
        head: Generation(1),
        domain: "server".into(),
        ..VolumeView::default()
    }
}

/// Returns the detached volume `v`, which a storaged is rolling back.
pub fn rolling_back(in_sync: [bool; 3]) -> VolumeView {
    let mut v = volume(in_sync);
    v.phase = Phase::RollingBack;
    (v.held_by, v.desired_on) = (String::new(), String::new());
    (v.rolls_back_to, v.resilver_server) = ("good".into(), "s1".into());
    v.report.as_mut().unwrap().health = VolumeHealth::Degraded;
    v
}

pub fn store(used_percent: u64, metadata_percent: u8) -> StoreView {
    StoreView {
        id: StoreId(3),
        uuid: Uuid::nil(),
        server: ServerId(3),
        server_name: "s3".into(),
        size_bytes: 1 << 30,
        provisioned_bytes: 0,
        slices: 1,
        liveness: Liveness::Online,
        report: Some(StoreReport {
            store: StoreId(3),
            used_bytes: (1 << 30) * used_percent / 100 + 1,
            size_bytes: 1 << 30,
            metadata_percent,
            ..StoreReport::default()
        }),
        open_id: None,
        admin_state: AdminState::Active,
        address: None,
        replaced_in_s: None,
        slow: None,
        largest: Vec::new(),
        pending_adoptions: 0,
        pool: Pool::default(),
    }
}

/// Returns a volume whose third slice belongs to an S3 replica in this state.
pub fn with_s3_replica(state: S3ReplicaState) -> VolumeView {
    let mut v = volume([true; 3]);
    v.slices[2].layer = ReplicaSet::S3;
    v.s3_replica = Some(S3ReplicaView {
        bucket: "site".into(),
        state,
        gateways: vec![StoreId(3)],
        ..S3ReplicaView::default()
    });
    v
}

pub fn ms(time: &str) -> u64 {
    u64::try_from(time.parse::<Timestamp>().unwrap().as_millisecond()).unwrap()
}

/// Returns the rules of Europe/Berlin, so that the tests need no time zone database.
pub fn berlin() -> TimeZone {
    TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()
}
