//! Decides what volume a restore creates, and checks that the cluster can hold it. Nothing is changed yet.

use super::Overrides;
use super::space::{self, ByStore, Footprint};
use crate::format::BackupReader;
use crate::jobs::{JobError, Observer};
use bucket::Bucket;
use control_api::client::MetadClient;
use control_api::{Filter, PlanView, StoreView};
use control_state::{Command, NewVolume, Pool, RefusalCode};
use shardmap::level::Level;
use shardmap::units::VolumeId;
use std::collections::BTreeMap;
use std::time::Duration;
use uuid::Uuid;

/// Stores report their usage every few seconds, so a volume that was just deleted may still count. A restore that does
/// not fit is checked again this many times before it is refused.
const RECHECKS: u32 = 10;
const RECHECK_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// This process writes the data before the volume is used.
    Full,
    /// The storage servers fetch the data while the volume is used.
    Instant,
}

#[derive(Debug)]
pub struct Plan {
    pub volume: NewVolume,
    pub labels: BTreeMap<String, String>,
    /// Where metad would place the volume now.
    pub placement: PlanView,
    /// Always known for [`Mode::Full`].
    pub(super) footprint: Option<Footprint>,
}

/// Plans the restore of a backup into a new volume called `name`.
///
/// # Errors
/// The cluster cannot place such a volume, or its stores lack the space ([`JobError::Unsafe`]).
pub async fn plan(
    client: &MetadClient,
    reader: &BackupReader<'_, impl Bucket>,
    name: &str,
    overrides: &Overrides,
    mode: Mode,
    observer: &impl Observer,
) -> Result<Plan, JobError> {
    let level = client.cluster().await?.level;
    if level < Level(12) {
        return Err(JobError::Unsafe(
            "the cluster is still at level 11; finish the upgrade first (`ubsctl upgrade check`)"
                .into(),
        ));
    }
    let stored = &reader.record().volume;
    let mut volume = overrides.volume(stored, VolumeId(Uuid::new_v4().into_bytes()), name)?;
    let labels = overrides.labels(stored);
    super::check_labels(&labels)?;
    if overrides.pool.is_none() {
        check_recorded_pool(client, &volume.pool).await?;
    }
    if level < Level(14)
        && stored
            .options
            .iops_max
            .or(stored.options.bytes_per_s_max)
            .is_some()
    {
        volume.iops_max = overrides.iops_max.unwrap_or(0);
        volume.bytes_per_s_max = overrides.bytes_per_s_max.unwrap_or(0);
        observer.warning(&format!(
            "{name} does not get the limits on IOPS and bandwidth that the backup records; set them with `ubsctl \
             volume set` after `ubsctl upgrade finish`"
        ));
    }
    let create = Command::CreateVolume(volume.clone());
    client.check_level(&create).await?;
    let placement = plan_placement(client, &volume, overrides, observer).await?;
    let requested_stride = volume.stride.replace(placement.shape.stride);
    if stored.options.domain.is_none() && overrides.domain.is_none() {
        observer.warning(&format!(
            "this backup does not record the failure domain, the minimum of in-sync replicas or the labels of its \
             volume; {name} gets the defaults of `volume create` unless you give --domain, --min-in-sync or --label"
        ));
    }
    let mut plan = Plan {
        volume,
        labels,
        placement,
        footprint: None,
    };
    check_space(client, reader, &mut plan, mode).await?;
    if requested_stride.is_none_or(|stride| stride == 0) {
        plan.volume.stride = None; // metad repeats its choice, and the stride stays automatic
    }
    Ok(plan)
}

/// Fails if all stores are in other pools. Only the operator knows which of them has suitable disks.
async fn check_recorded_pool(client: &MetadClient, pool: &Pool) -> Result<(), JobError> {
    let pools = client.pools().await?;
    let names: Vec<&str> = pools.iter().map(|view| view.pool.name()).collect();
    if names.is_empty() || names.contains(&pool.name()) {
        return Ok(());
    }
    Err(JobError::NotFound(format!(
        "the volume was in pool {pool}, which has no stores in this cluster; pass --pool with one of: {}",
        names.join(", ")
    )))
}

/// Asks metad for a placement. The recorded stride affects performance, not redundancy, so it is dropped if this
/// cluster is too small for it.
async fn plan_placement(
    client: &MetadClient,
    volume: &NewVolume,
    overrides: &Overrides,
    observer: &impl Observer,
) -> Result<PlanView, JobError> {
    let recorded = volume.stride.filter(|_| overrides.stride.is_none());
    let error = match client.plan_volume(volume.clone()).await {
        Ok(placement) => return Ok(placement),
        Err(error) => error,
    };
    let (
        Some(recorded),
        Some(RefusalCode::TooFewServers | RefusalCode::NoRoom | RefusalCode::Invalid),
    ) = (recorded, error.refusal())
    else {
        return Err(error.into());
    };
    let any_stride = NewVolume {
        stride: None,
        ..volume.clone()
    };
    let placement = client.plan_volume(any_stride).await?;
    observer.warning(&format!(
        "the volume had stride {recorded}, which this cluster cannot place now; {} gets stride {}, and `ubsctl volume \
         set --stride` can widen it later",
        volume.name, placement.shape.stride
    ));
    Ok(placement)
}

async fn check_space(
    client: &MetadClient,
    reader: &BackupReader<'_, impl Bucket>,
    plan: &mut Plan,
    mode: Mode,
) -> Result<(), JobError> {
    let placement = &plan.placement;
    let shape = placement.shape;
    let by_store = |footprint: &Footprint| {
        let store_at = |position: u16| placement.stores[usize::from(position)];
        footprint.by_store(|shard| shape.positions_of(shard).map(store_at))
    };
    // Reading all maps of a large backup takes minutes, so an instant restore tries cheaper upper bounds first.
    if mode == Mode::Instant {
        let usage = Usage::read(client).await?;
        let mut provisioned = ByStore::new();
        for (store, bytes) in placement.stores.iter().zip(&placement.slice_bytes) {
            *provisioned.entry(*store).or_default() += bytes;
        }
        if usage.shortage(&provisioned).is_none() {
            return Ok(());
        }
        match Footprint::upper_bound(reader, shape).await {
            Ok(bound) if usage.shortage(&by_store(&bound)).is_none() => return Ok(()),
            Err(error) if !error.is_object_error() => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }
    }
    let footprint = Footprint::exact(reader, shape).await?;
    let (needs, mut rechecks) = (by_store(&footprint), 0);
    while let Some(shortage) = Usage::read(client).await?.shortage(&needs) {
        if rechecks == RECHECKS {
            return Err(JobError::Unsafe(format!(
                "there is not enough free space to restore {}: {shortage}; {}",
                plan.volume.name,
                space::REMEDY
            )));
        }
        rechecks += 1;
        tokio::time::sleep(RECHECK_PAUSE).await;
    }
    plan.footprint = Some(footprint);
    Ok(())
}

/// The usage of the stores, and the bytes that running instant restores have yet to write to them.
struct Usage {
    stores: Vec<StoreView>,
    pending: ByStore,
}

impl Usage {
    async fn read(client: &MetadClient) -> Result<Self, JobError> {
        let mut pending = ByStore::new();
        let running = client.resilvers(Filter::default()).await?.running;
        if !running.is_empty() {
            let mut volumes = client.volumes(Filter::default()).await?.list;
            volumes.retain(|volume| !volume.restores_from.is_empty());
            for report in running.iter().map(|view| &view.report) {
                if volumes.iter().any(|volume| volume.id == report.volume) {
                    let left = report.total_bytes.saturating_sub(report.done_bytes);
                    *pending.entry(report.store.real_id()).or_default() += left;
                }
            }
        }
        let stores = client.stores(Filter::default()).await?.list;
        Ok(Self { stores, pending })
    }

    fn shortage(&self, needs: &ByStore) -> Option<String> {
        space::shortage(needs, &self.pending, &self.stores)
    }
}
