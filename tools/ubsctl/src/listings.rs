//! Fetches metad's lists of servers, stores, volumes and other objects once, as the input for `ubsctl status` and
//! `ubsctl doctor`.

use crate::admission::Admission;
use crate::context::Context;
use crate::failure::Failure;
use crate::lookup::named;
use backup::schedule::core::{Task, tasks};
use backup::schedule::{Observation, find_zone};
use control_api::client::MetadError;
use control_api::{
    ClusterView, Filter, HostView, MemberStatus, MemberView, ResilverView, Resilvers, ServerView,
    StoreView, VolumeView,
};
use control_state::{EventRecord, RefusalCode};
use shardmap::level::Level;
use std::time::{Duration, Instant};

/// A configured address of metad, and the status that the member at this address reports.
pub(crate) type MemberReply = (String, Result<MemberStatus, MetadError>);

/// Fails if no member has answered and one has refused the identity, which must not be mistaken for a lost quorum.
pub(crate) fn check_access(replies: &[MemberReply]) -> Result<(), Failure> {
    let mut errors = replies
        .iter()
        .filter_map(|(_, status)| status.as_ref().err());
    match errors.find(|error| error.refusal() == Some(RefusalCode::Forbidden)) {
        Some(denial) if replies.iter().all(|(_, status)| status.is_err()) => {
            Err(denial.clone().into())
        }
        Some(_) | None => Ok(()),
    }
}

/// The cluster state, besides the volume itself, that is needed to explain a volume's health.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterContext<'a> {
    pub(crate) resilvers: &'a Resilvers,
    pub(crate) stores: &'a [StoreView],
    pub(crate) admission: &'a Admission,
}

/// metad's listings. They come from separate requests, so they are not one atomic snapshot.
#[derive(Debug)]
pub(crate) struct Listings {
    pub(crate) cluster: ClusterView,
    /// The members as the leader sees them. Empty below level 12, where the leader cannot report them.
    pub(crate) members: Vec<MemberView>,
    pub(crate) servers: Vec<ServerView>,
    pub(crate) stores: Vec<StoreView>,
    pub(crate) hosts: Vec<HostView>,
    pub(crate) volumes: Vec<VolumeView>,
    pub(crate) resilvers: Resilvers,
    pub(crate) schedules: Observation,
    pub(crate) admission: Admission,
    /// The events, which explain late backups below level 13. Empty if they are not needed.
    pub(crate) events: Vec<EventRecord>,
}

impl Listings {
    pub(crate) async fn fetch(context: &Context) -> Result<Self, Failure> {
        let client = &context.client;
        let volumes = client.volumes(named("")).await?.list;
        let named_schedules = client.schedules().await?;
        let schedules = Observation {
            tasks: tasks(&named_schedules, &volumes, find_zone),
            leader_unix_ms: named_schedules.now_unix_ms,
        };
        let needs_events = |task: &Task| !task.is_leased && task.is_due(schedules.leader_unix_ms);
        let events = match schedules.tasks.iter().any(needs_events) {
            true => client.events(0, false).await?,
            false => Vec::new(),
        };
        let cluster = client.cluster().await?;
        let members = match cluster.level >= Level(12) {
            true => client.members().await?,
            false => Vec::new(),
        };
        Ok(Self {
            cluster,
            members,
            servers: client.servers(named("")).await?.list,
            stores: client.stores(named("")).await?.list,
            hosts: client.hosts(named("")).await?.list,
            volumes,
            resilvers: client.resilvers(named("")).await?,
            schedules,
            admission: Admission::fetch(context).await?,
            events,
        })
    }

    pub(crate) fn cluster_context(&self) -> ClusterContext<'_> {
        ClusterContext {
            resilvers: &self.resilvers,
            stores: &self.stores,
            admission: &self.admission,
        }
    }

    /// Returns the running resilvers that make no progress during `within`.
    pub(crate) async fn stuck_resilvers(
        &self,
        context: &Context,
        within: Duration,
    ) -> Result<Vec<ResilverView>, Failure> {
        let mut still = self.resilvers.running.clone();
        let deadline = Instant::now() + within;
        let mut version = self.resilvers.version;
        while !still.is_empty() {
            let filter = Filter {
                name: String::new(),
                version,
            };
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(seen) = tokio::time::timeout(left, context.client.resilvers(filter)).await
            else {
                break;
            };
            let seen = seen?;
            version = seen.version;
            still.retain(|r| seen.running.iter().any(|now| now.report == r.report));
        }
        Ok(still)
    }
}
