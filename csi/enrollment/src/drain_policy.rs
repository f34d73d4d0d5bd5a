//! Decides which pods a node drain may evict, and which a rolling update may restart. It performs no IO.
//!
//! This module only determines which daemons count as stopped. The guards of `control_health` decide whether the
//! cluster can run without them, as they do for `ubsctl server can-stop`.

use control_api::{MemberStatus, ServerView, StoreView, VolumeView};
use control_health::copies::fewest_for_io;
use control_health::guards::{quorum, stop};
use shardmap::units::ServerId;
use std::collections::{BTreeMap, BTreeSet};

/// A cordon does not show whether a drain follows. Cordoned nodes that exclude each other therefore get the permission
/// alternately, each for this long. `kubectl drain` retries every 5 s. The same holds for the servers of a rolling
/// update, among which the DaemonSet controller chooses.
const ROTATION_S: u64 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum App {
    /// The member of metad with this ID.
    Metad(u64),
    Storaged,
    /// An idle pod that a drain must evict in place of storaged, because a drain skips the pods of DaemonSets.
    Lock,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Action {
    Drain,
    Restart,
}

/// A permission, or the reason to wait.
pub(crate) type Verdict = Result<(), String>;
/// An action without a verdict is not allowed.
pub(crate) type Verdicts = BTreeMap<Action, Verdict>;

/// What the pod's StatefulSet or DaemonSet is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rollout {
    /// The controller has no reason to delete the pod.
    Idle,
    /// The controller deletes one such pod at a time, as long as they are all ready.
    Updating,
    /// The DaemonSet controller deletes all such pods at once: they are not ready, or their nodes are no longer listed.
    Batch,
    /// The operator has scaled the StatefulSet down, so that it no longer includes the pod.
    Removing,
}

#[derive(Clone, Debug)]
pub(crate) struct Pod {
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) app: App,
    pub(crate) node: String,
    /// False if the pod has not started yet, or is being deleted.
    pub(crate) is_running: bool,
    pub(crate) is_cordoned: bool,
    pub(crate) rollout: Rollout,
    /// The verdicts that the pod carries now.
    pub(crate) verdicts: Verdicts,
}

impl Pod {
    pub(crate) fn needs_verdict(&self) -> bool {
        self.awaits_drain() || self.is_running && self.rollout != Rollout::Idle
    }

    fn awaits_drain(&self) -> bool {
        self.is_running && self.is_cordoned && self.app != App::Storaged
    }
}

/// metad's view of the cluster. A server has the name of its node.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) members: Vec<MemberStatus>,
    pub(crate) servers: Vec<ServerView>,
    pub(crate) stores: Vec<StoreView>,
    pub(crate) volumes: Vec<VolumeView>,
}

/// Whether to wait for a volume, or a single metad, that needs a node even when everything is healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum WithoutRedundancy {
    Block,
    Allow,
}

/// Returns the pods whose verdicts must change, with the new ones. `cluster` is an error if metad has not answered.
pub(crate) fn changes<'a>(
    pods: &'a [Pod],
    cluster: Result<&'a Cluster, &str>,
    policy: WithoutRedundancy,
    unix_s: u64,
) -> Vec<(&'a Pod, Verdicts)> {
    let mut plan = cluster.map(|cluster| Plan::new(pods, cluster));
    let mut drains = BTreeMap::new();
    for node in drain_order(pods, unix_s) {
        let verdict = match &mut plan {
            Ok(plan) => plan.drain(node, policy),
            Err(error) => Err((*error).to_owned()),
        };
        drains.insert(node, verdict);
    }
    let mut changed = Vec::new();
    for pod in restart_order(pods, unix_s) {
        let mut new = Verdicts::new();
        if pod.awaits_drain() {
            new.insert(Action::Drain, drains[pod.node.as_str()].clone());
        }
        let restart = match (pod.rollout, &mut plan) {
            (Rollout::Idle, _) => None,
            (Rollout::Removing, _) => Some(Ok(())),
            (Rollout::Updating | Rollout::Batch, Ok(plan)) => Some(plan.restart(pod)),
            (Rollout::Updating | Rollout::Batch, Err(error)) => Some(Err((*error).to_owned())),
        };
        new.extend(restart.map(|verdict| (Action::Restart, verdict)));
        changed.push((pod, new));
    }
    postpone_permissions(&mut changed);
    changed.retain(|(pod, new)| pod.verdicts != *new);
    changed
}

fn drain_order(pods: &[Pod], unix_s: u64) -> Vec<&str> {
    let waiting = pods.iter().filter(|pod| pod.awaits_drain());
    let nodes: BTreeSet<&str> = waiting.map(|pod| pod.node.as_str()).collect();
    rotated(nodes, unix_s)
}

/// Returns the running pods. A batch comes first, because the controller deletes no other server until it is replaced.
fn restart_order(pods: &[Pod], unix_s: u64) -> Vec<&Pod> {
    let running = pods.iter().filter(|pod| pod.is_running);
    let (servers, mut order): (Vec<_>, Vec<_>) =
        running.partition(|pod| pod.app == App::Storaged && pod.rollout == Rollout::Updating);
    order.extend(rotated(servers, unix_s));
    order
}

fn rotated<T>(items: impl IntoIterator<Item = T>, unix_s: u64) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    let first = unix_s / ROTATION_S % items.len().max(1) as u64;
    items.rotate_left(usize::try_from(first).expect("at most the length"));
    items
}

/// Kubernetes may use a permission just before it is withdrawn. A round that withdraws one therefore grants none, and
/// the next round sees which pods are left.
fn postpone_permissions(changed: &mut [(&Pod, Verdicts)]) {
    let permits = |all: &Verdicts, action: &Action| matches!(all.get(action), Some(Ok(())));
    let withdraws = changed.iter().any(|(pod, new)| {
        let mut actions = pod.verdicts.keys();
        actions.any(|action| permits(&pod.verdicts, action) && !permits(new, action))
    });
    if withdraws {
        for (pod, new) in changed {
            new.retain(|action, verdict| verdict.is_err() || permits(&pod.verdicts, action));
        }
    }
}

struct Plan<'a> {
    pods: &'a [Pod],
    cluster: &'a Cluster,
    /// The nodes that may go down at any moment, although their daemons may still be running.
    released: BTreeSet<&'a str>,
    /// The nodes whose lock pod does not run, so that nothing would hold their drain.
    unlocked: BTreeSet<&'a str>,
    /// The nodes whose storaged may be deleted.
    restarting: BTreeSet<&'a str>,
}

impl<'a> Plan<'a> {
    fn new(pods: &'a [Pod], cluster: &'a Cluster) -> Self {
        let has_lock = |node: &str| {
            pods.iter()
                .any(|pod| pod.app == App::Lock && pod.is_running && pod.node == node)
        };
        let servers = pods.iter().filter(|pod| pod.app == App::Storaged);
        let unlocked = servers.filter(|pod| !has_lock(&pod.node));
        let drained = unlocked.clone().filter(|pod| pod.is_cordoned);
        let mut released: BTreeSet<&str> = drained.map(|pod| pod.node.as_str()).collect();
        let in_maintenance = cluster
            .servers
            .iter()
            .filter(|s| s.maintenance_until_unix_ms > 0);
        released.extend(in_maintenance.map(|server| server.name.as_str()));
        Self {
            pods,
            cluster,
            released,
            unlocked: unlocked.map(|pod| pod.node.as_str()).collect(),
            restarting: BTreeSet::new(),
        }
    }

    /// A node that may be drained counts as stopped in all later decisions.
    fn drain(&mut self, node: &'a str, policy: WithoutRedundancy) -> Verdict {
        let objection = self.volume_objection(node, policy, &BTreeSet::new());
        self.verdict(objection.or_else(|| self.quorum_objection(node, policy)))?;
        if let Some(reason) = self.volume_objection(node, policy, &self.unlocked) {
            let nodes = Vec::from_iter(self.unlocked.difference(&self.released).copied());
            return Err(format!(
                "{reason}; these nodes count as stopped, because their pod ubs-drain-lock is not running: {}",
                nodes.join(", ")
            ));
        }
        self.released.insert(node);
        Ok(())
    }

    /// A server that may restart counts as stopped in later decisions, because the DaemonSet controller deletes all that
    /// become unready at once. An update does not wait for redundancy that will never exist.
    fn restart(&mut self, pod: &'a Pod) -> Verdict {
        self.verdict(match pod.app {
            App::Metad(_) => self.quorum_objection(&pod.node, WithoutRedundancy::Allow),
            App::Storaged => {
                self.volume_objection(&pod.node, WithoutRedundancy::Allow, &self.restarting)
            }
            App::Lock => None,
        })?;
        if pod.app == App::Storaged {
            self.restarting.insert(pod.node.as_str());
        }
        Ok(())
    }

    fn verdict(&self, objection: Option<String>) -> Verdict {
        match objection {
            None => Ok(()),
            Some(reason) if self.released.is_empty() => Err(reason),
            Some(reason) => Err(format!(
                "{reason}; these nodes count as stopped, because they are cordoned or in maintenance mode: {}",
                Vec::from_iter(self.released.iter().copied()).join(", ")
            )),
        }
    }

    /// Returns whether a pod keeps running if `node` stops. metad notices a deleted pod only after it has ended.
    fn remains(&self, pod: &Pod, node: &str) -> bool {
        pod.is_running && pod.node != node && !self.released.contains(pod.node.as_str())
    }

    /// The servers of the released nodes and of the nodes in `others` count as stopped too.
    fn volume_objection(
        &self,
        node: &str,
        policy: WithoutRedundancy,
        others: &BTreeSet<&'a str>,
    ) -> Option<String> {
        let servers = &self.cluster.servers;
        let own = [servers.iter().find(|server| server.name == node)?.id];
        if let Some(reason) = stop::adoption_objection(&self.cluster.stores, &own) {
            return Some(reason);
        }
        let mut nodes: BTreeSet<&str> = self.released.union(others).copied().collect();
        let pods = self.pods.iter();
        let ending = pods.filter(|pod| pod.app == App::Storaged && !pod.is_running);
        nodes.extend(ending.map(|pod| pod.node.as_str()));
        let stopped = servers.iter().filter(|s| nodes.contains(s.name.as_str()));
        let stopped: Vec<ServerId> = stopped.map(|server| server.id).chain(own).collect();
        stop::affected(&self.cluster.volumes, &own).find_map(|volume| {
            let reason = stop::objection(volume, &stopped)?;
            match always_needs(volume, own[0]) {
                true => without_redundancy(&reason, policy),
                false => Some(reason),
            }
        })
    }

    fn quorum_objection(&self, node: &str, policy: WithoutRedundancy) -> Option<String> {
        let is_own = |pod: &Pod| matches!(pod.app, App::Metad(_)) && pod.node == node;
        if !self.pods.iter().any(is_own) {
            return None;
        }
        // Kubernetes knows the node of each member, so no member has to be matched with a server. A member that stops
        // gets an ID that no voter has, because its status may be the leader's, which lists the voters.
        let mut members = Vec::new();
        for mut status in self.cluster.members.iter().cloned() {
            let app = App::Metad(status.info.id);
            if self
                .pods
                .iter()
                .any(|pod| pod.app == app && !self.remains(pod, node))
            {
                status.info.id = 0;
            }
            members.push(quorum::Member {
                status,
                addresses: Vec::new(),
            });
        }
        let reason = quorum::objection(&members, &[], true)?;
        let is_alone = |status: &MemberStatus| status.role == "leader" && status.voters.len() == 1;
        match self.cluster.members.iter().any(is_alone) {
            true => without_redundancy(&reason, policy),
            false => Some(reason),
        }
    }
}

/// Returns whether the volume would need the server even if all its other replicas were usable.
fn always_needs(volume: &VolumeView, server: ServerId) -> bool {
    let mut repaired = volume.clone();
    for slice in &mut repaired.slices {
        slice.in_sync = true;
    }
    fewest_for_io(&repaired, |slice| slice.server != server)
        < usize::from(volume.min_in_sync.max(1))
}

fn without_redundancy(reason: &str, policy: WithoutRedundancy) -> Option<String> {
    (policy == WithoutRedundancy::Block).then(|| {
        format!(
            "{reason}; waiting does not help: add a replica, or accept the outage with the Helm value \
             drainGuard.withoutRedundancy=allow"
        )
    })
}

#[cfg(test)]
mod test;
