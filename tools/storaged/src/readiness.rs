//! Answers `/readyz`. Each request asks metad for the missing replicas, and [`Readiness`] decides. Without requests,
//! nothing runs.

use control_api::client::{MetadClient, MetadError};
use control_api::{Filter, HealthSummary, Liveness, Question, SliceView, VolumeView};
use control_health::assessment::{Cause, assess};
use control_health::copies::{has_problem, in_sync_replicas};
use shardmap::level::Level;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use storaged_core::readiness::{LocalStatus, MissingReplica, Readiness, ReplicaState};
use tokio::sync::Notify;

/// How long a request waits for metad before it gets the last known state. The default timeout of a Kubernetes probe is
/// one second.
const METAD_WAIT: Duration = Duration::from_millis(700);
/// The first level at which metad answers [`Question::Health`].
const HEALTH_SINCE: Level = Level(13);

pub(crate) struct ReadinessProbe {
    client: MetadClient,
    readiness: RefCell<Readiness>,
    /// A query to metad is in flight. Requests share it, and it continues after they have timed out.
    is_querying: Cell<bool>,
    answered: Notify,
    /// The lineage and log index at which no replica was missing. A replica cannot fall out of sync without a new log
    /// entry, so a quiet cluster is not listed again.
    complete_at: Cell<Option<(u16, u64)>>,
}

impl ReadinessProbe {
    pub(crate) fn new(client: MetadClient) -> Rc<Self> {
        Rc::new(Self {
            client,
            readiness: RefCell::default(),
            is_querying: Cell::new(false),
            answered: Notify::new(),
            complete_at: Cell::new(None),
        })
    }

    /// Returns the client, which the control loop shares.
    pub(crate) const fn client(&self) -> &MetadClient {
        &self.client
    }

    pub(crate) fn on_local_status(&self, status: LocalStatus) {
        self.readiness.borrow_mut().on_local_status(status);
    }

    /// Returns why the server is ready, or why it is not.
    pub(crate) async fn evaluate(self: &Rc<Self>) -> Result<String, String> {
        self.readiness.borrow().check_local()?;
        let answered = self.answered.notified();
        if !self.is_querying.replace(true) {
            tokio::task::spawn_local(Rc::clone(self).refresh());
        }
        let is_current = tokio::time::timeout(METAD_WAIT, answered).await.is_ok();
        self.readiness.borrow().evaluate(is_current)
    }

    async fn refresh(self: Rc<Self>) {
        match self.query().await {
            Ok(missing) => {
                self.readiness.borrow_mut().on_missing_replicas(&missing);
                self.answered.notify_waiters();
            }
            Err(error) => tracing::warn!(%error, "cannot get the state of the replicas from metad"),
        }
        self.is_querying.set(false);
    }

    async fn query(&self) -> Result<Vec<MissingReplica>, MetadError> {
        let cluster = self.client.cluster().await?;
        let position = Some((cluster.lineage, cluster.applied_index));
        // A store fails without a log entry.
        let all_stores_work = self.readiness.borrow().local_status().problem.is_none();
        if all_stores_work && self.complete_at.get() == position {
            return Ok(Vec::new());
        }
        let volumes = self.unhealthy_volumes(cluster.level).await?;
        let missing: Vec<_> = volumes.iter().flat_map(missing_replicas).collect();
        self.complete_at
            .set(position.filter(|_| missing.is_empty()));
        Ok(missing)
    }

    /// Returns at least the volumes that are not healthy. Lists all volumes only if the summary is not enough.
    async fn unhealthy_volumes(&self, level: Level) -> Result<Vec<VolumeView>, MetadError> {
        if level >= HEALTH_SINCE {
            let summary: HealthSummary = self.client.query(Question::Health).await?;
            if u64::from(summary.degraded + summary.unavailable) <= summary.worst.len() as u64 {
                return Ok(summary.worst);
            }
        }
        Ok(self.client.volumes(Filter::default()).await?.list)
    }
}

/// Lists the replicas that a volume needs and cannot use. A replica that moves while the volume has all its replicas is
/// not needed. Neither is an S3 replica that is being created or cannot use its bucket, because that may take any time.
fn missing_replicas(volume: &VolumeView) -> Vec<MissingReplica> {
    let is_view = !volume.shows.is_empty();
    let Some(health) = assess(volume).filter(|_| !volume.is_deleted() && !is_view) else {
        return Vec::new();
    };
    let may_answer = |s: &SliceView| !s.layer.is_s3() && s.liveness < Liveness::Suspect;
    let lacks_replica = in_sync_replicas(volume, may_answer).any(|n| n < health.wanted.into());
    let bucket_works = (volume.s3_replica.as_ref()).is_some_and(|s3| !has_problem(s3));
    let missing = volume.slices.iter().filter_map(|slice| {
        let state = match (slice.liveness, slice.in_sync) {
            (Liveness::Suspect | Liveness::Offline, _) => ReplicaState::Offline,
            (Liveness::Online | Liveness::Unknown, false) => ReplicaState::OutOfSync,
            (Liveness::Unknown, true) => ReplicaState::Unreported,
            (Liveness::Online, true) => return None,
        };
        let is_needed = match slice.layer.is_s3() {
            true => bucket_works && !slice.joining && !slice.leaving,
            false => lacks_replica || state == ReplicaState::Unreported,
        };
        is_needed.then(|| MissingReplica {
            volume: volume.name.clone(),
            server: slice.server,
            state,
            has_source: health.cause != Some(Cause::NoReplica),
        })
    });
    missing.collect()
}
