//! Registers ubsctl as a host in metad for the duration of one command, such as an import or an export.
//!
//! It lets ubsctl attach a volume. Its heartbeats also show other processes, on any machine,
//! whether the command is still running.

use crate::cluster::{Cluster, named, not_found};
use backup::jobs::JobError;
use control_api::client::{MetadClient, ReportHandle};
use control_api::{HostView, Liveness, Reporter};
use control_state::{CLIENTD_NQN_PREFIX, HostId, NewHost, RefusalCode};
use std::time::Duration;
use uuid::Uuid;

const LIVENESS_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct TemporaryHost {
    pub id: HostId,
    pub uuid: Uuid,
    pub name: String,
    pub nqn: String,
    client: MetadClient,
    _heartbeats: ReportHandle,
}

impl TemporaryHost {
    pub async fn register(
        cluster: Cluster<'_>,
        uuid: Uuid,
        name: String,
    ) -> Result<Self, JobError> {
        let client = cluster.client.clone();
        let nqn = format!("{CLIENTD_NQN_PREFIX}{uuid}");
        let new = NewHost {
            uuid,
            name: name.clone(),
            host_nqn: nqn.clone(),
        };
        let id = client.register_host(new).await?;
        Ok(Self {
            _heartbeats: client.reporter(Reporter::Host(id)),
            id,
            uuid,
            name,
            nqn,
            client,
        })
    }

    /// Waits for the first heartbeat. Until then metad reports the host as offline, so the command
    /// must not create anything that another process could take for a leftover.
    pub(crate) async fn until_online(&self, cluster: Cluster<'_>) -> Result<(), JobError> {
        let online = async || {
            let found = cluster.client.hosts(named(&self.name)).await?.list;
            let host = found.first().ok_or_else(|| not_found("host", &self.name))?;
            Ok((host.liveness == Liveness::Online).then_some(()))
        };
        cluster.poll("metad to receive a heartbeat", online).await
    }

    pub async fn remove(self) -> Result<(), JobError> {
        remove(&self.client, self.id).await
    }
}

async fn remove(client: &MetadClient, host: HostId) -> Result<(), JobError> {
    match client.remove_host(host).await {
        Err(error) if error.refusal() != Some(RefusalCode::NotFound) => Err(error.into()),
        _ => Ok(()),
    }
}

/// The host names of all runs of one command on one volume: `COMMAND-CHECKSUM-UUID`.
#[derive(Debug)]
pub struct RunNames {
    prefix: String,
}

/// Whether a run of a command is still alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunState {
    Running,
    /// metad has declared its host offline.
    Dead,
    /// There is no such host.
    Unregistered,
}

impl RunNames {
    pub fn new(command: &str, volume: &str) -> Self {
        let checksum = crc_fast::crc32_iscsi(volume.as_bytes());
        Self {
            prefix: format!("{command}-{checksum:08x}-"),
        }
    }

    pub fn name(&self, run: Uuid) -> String {
        format!("{}{}", self.prefix, run.simple())
    }

    pub fn contains(&self, name: &str) -> bool {
        let run = name.strip_prefix(&self.prefix).map(Uuid::try_parse);
        matches!(run, Some(Ok(run)) if self.name(run) == name)
    }

    /// Removes the hosts of dead runs. Delete what they created first.
    pub async fn remove_dead_hosts(&self, cluster: Cluster<'_>) -> Result<(), JobError> {
        let mut hosts = cluster.client.hosts(named("")).await?.list;
        hosts.retain(|host| self.contains(&host.name) && host.liveness == Liveness::Offline);
        for host in hosts {
            if run_state(cluster, &host.name).await? == RunState::Dead {
                remove(cluster.client, host.id).await?;
            }
        }
        Ok(())
    }
}

/// Finds out whether the run with this host name is alive. A lost connection does not prove that it
/// is dead, so this waits until its heartbeats resume or metad declares it offline.
pub async fn run_state(cluster: Cluster<'_>, host: &str) -> Result<RunState, JobError> {
    let watch = async {
        let (mut previous, mut announced) = (None, false);
        loop {
            let found = cluster.client.hosts(named(host)).await?.list;
            let current = found.first().map(|host: &HostView| host.liveness);
            if let Some(state) = decide(previous, current) {
                return Ok::<_, JobError>(state);
            }
            if current != Some(Liveness::Offline) && !announced {
                announced = true;
                cluster.observer.notice(&format!(
                    "an earlier run ({host}) has stopped responding; waiting until metad \
                     declares it offline, which takes 30 s by default"
                ));
            }
            previous = current;
            tokio::time::sleep(LIVENESS_POLL_INTERVAL).await;
        }
    };
    let what = format!("metad to declare host {host} offline");
    cluster.with_timeout(&what, watch).await
}

/// Evaluates two consecutive polls. One "offline" is not enough, because a host is also offline
/// between its registration and its first heartbeat.
const fn decide(previous: Option<Liveness>, current: Option<Liveness>) -> Option<RunState> {
    match (previous, current) {
        (_, None) => Some(RunState::Unregistered),
        (_, Some(Liveness::Online)) => Some(RunState::Running),
        (Some(Liveness::Offline), Some(Liveness::Offline)) => Some(RunState::Dead),
        (_, Some(Liveness::Offline | Liveness::Suspect | Liveness::Unknown)) => None,
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use Liveness::{Offline, Online, Suspect, Unknown};

    #[test]
    fn a_run_is_dead_only_after_two_offline_polls() {
        assert_eq!(decide(Some(Offline), Some(Offline)), Some(RunState::Dead));
        assert_eq!(decide(Some(Offline), Some(Online)), Some(RunState::Running));
        assert_eq!(decide(None, None), Some(RunState::Unregistered));
        assert_eq!(decide(None, Some(Offline)), None);
        assert_eq!(decide(Some(Suspect), Some(Suspect)), None);
        assert_eq!(decide(Some(Unknown), Some(Unknown)), None);
    }

    #[test]
    fn run_names_match_only_their_own_command_and_volume() {
        let names = RunNames::new("export", "a");
        let name = names.name(Uuid::from_u128(7));
        control_state::check_name("host", &name).unwrap();
        assert!(names.contains(&name));
        assert!(!names.contains(&format!("{name}-keep")));
        assert!(!names.contains("export-monday"));
        assert!(!RunNames::new("export", "b").contains(&name));
        assert!(!RunNames::new("import", "a").contains(&name));
    }
}
