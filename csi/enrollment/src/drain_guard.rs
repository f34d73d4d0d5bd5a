//! Makes node drains and rolling updates wait while the cluster needs a pod.
//!
//! The guard writes the verdicts of [`drain_policy`] to labels of the pods, and keeps no other state. The chart's
//! PodDisruptionBudget and ValidatingAdmissionPolicy protect every pod whose label is not `yes`.

use crate::api::{Api, text};
use crate::drain_policy::{self, Action, App, Cluster, Pod, Rollout, Verdicts, WithoutRedundancy};
use crate::retry::{self, ErrorLog};
use anyhow::{Context as _, Result};
use control_api::Filter;
use control_api::client::{ClientConfig, MetadClient, MetadError};
use control_api::identity_file::IdentityFile;
use control_api::wall_clock::unix_ms;
use daemon::service;
use hyper::Method;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

const METAD_TIMEOUT_MS: u64 = 5_000;
/// The label for each action. If it is `no`, the annotation of the same name has the reason.
const LABELS: [(Action, &str); 2] = [
    (Action::Drain, "ublkstor.io/can-drain"),
    (Action::Restart, "ublkstor.io/can-restart"),
];
/// The annotation whose change wakes the DaemonSet controller.
const RENEWED: &str = "ublkstor.io/permission-renewed";
/// The label with which the DaemonSet controller identifies the template of a pod or a revision.
const TEMPLATE_HASH: &str = "controller-revision-hash";
const CORDONED_NODES: &str = "/api/v1/nodes?fieldSelector=spec.unschedulable%3Dtrue";
const POD_SELECTOR: &str = "labelSelector=app+in+(metad,storaged,ubs-drain-lock)";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Connect to these metad members (host:port, separated by commas).
    #[arg(long, env = "UBS_METAD", value_delimiter = ',', required = true)]
    metad: Vec<String>,
    /// Authenticate to metad with this identity file. Any role is sufficient.
    #[arg(long, env = "UBS_IDENTITY", value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Block or allow the drain of a node that a volume or metad needs even when everything is healthy.
    #[arg(long, value_enum, default_value = "block")]
    without_redundancy: WithoutRedundancy,
}

/// Runs until a signal requests a stop, and then withdraws all permissions.
pub(crate) async fn run(api: &Api, options: &Options) -> Result<()> {
    let identity = options
        .identity
        .as_deref()
        .map(IdentityFile::open)
        .transpose()?;
    let program = concat!("ubs-enroll/", env!("CARGO_PKG_VERSION"));
    let mut config = ClientConfig::new(options.metad.clone(), program);
    config.deadline_ms = METAD_TIMEOUT_MS;
    config.credentials = identity.as_ref().and_then(IdentityFile::credentials);
    let client = MetadClient::new(config);
    if let Some(identity) = identity {
        identity.spawn_renewal(&client);
    }
    let mut guard = Guard {
        api,
        client,
        namespace: api.namespace()?,
        policy: options.without_redundancy,
        is_idle: false,
        is_stopping: false,
    };
    let mut log = ErrorLog::default();
    let (mut stop, mut pause) = (std::pin::pin!(service::stop_requested()), Duration::ZERO);
    // A round is never interrupted, because its last permission could then arrive after the withdrawal.
    loop {
        tokio::select! {
            biased;
            signal = &mut stop => {
                signal?;
                break;
            }
            () = tokio::time::sleep(pause) => {
                log.check(guard.round().await);
            }
        }
        pause = retry::INTERVAL;
    }
    guard.is_stopping = true;
    guard
        .round()
        .await
        .context("cannot withdraw the permissions")
}

struct Guard<'a> {
    api: &'a Api,
    client: MetadClient,
    namespace: String,
    policy: WithoutRedundancy,
    /// The last round has removed all verdicts, so the pods need not be read until a drain or an update begins.
    is_idle: bool,
    /// This is the last round. No later one would withdraw a permission that has become wrong, so it withdraws all.
    is_stopping: bool,
}

impl Guard<'_> {
    async fn round(&mut self) -> Result<()> {
        let mut activity = Activity {
            cordoned: self.list(CORDONED_NODES).await?,
            metad: self.workload("statefulsets/metad").await?,
            storaged: self.workload("daemonsets/storaged").await?,
            storaged_revisions: Vec::new(),
        };
        self.is_idle &= activity.is_idle();
        if self.is_idle {
            return Ok(());
        }
        if rollout(&activity.storaged) != Rollout::Idle {
            let path = format!(
                "/apis/apps/v1/namespaces/{}/controllerrevisions",
                self.namespace
            );
            activity.storaged_revisions = self
                .list(&format!("{path}?labelSelector=app%3Dstoraged"))
                .await?;
        }
        let path = format!("/api/v1/namespaces/{}/pods", self.namespace);
        let objects = self.list(&format!("{path}?{POD_SELECTOR}")).await?;
        let pods: Vec<Pod> = objects.iter().filter_map(|pod| activity.pod(pod)).collect();
        // metad is asked last, so that it already misses the daemons whose pods no longer exist.
        let cluster = match pods.iter().any(Pod::needs_verdict) {
            true if self.is_stopping => Err("the drain guard has stopped".to_owned()),
            true => self
                .cluster()
                .await
                .map_err(|error| format!("cannot ask metad: {error}")),
            false => Err("metad was not asked".to_owned()),
        };
        let cluster = cluster.as_ref().map_err(String::as_str);
        let changes = drain_policy::changes(&pods, cluster, self.policy, unix_ms() / 1000);
        if changes.is_empty() {
            self.wake_daemon_set_controller(&path, &pods).await?;
        }
        for (pod, verdicts) in changes {
            // The subresource accepts labels. The right to patch the pod itself would include its image.
            let path = format!("{path}/{}/status", pod.name);
            self.api
                .request(Method::PATCH, &path, Some(&patch(pod, &verdicts)))
                .await?;
            for (action, verdict) in &verdicts {
                let (node, pod) = (pod.node.as_str(), pod.name.as_str());
                match verdict {
                    Ok(()) => tracing::info!(node, pod, ?action, "allowed"),
                    Err(reason) => tracing::info!(node, pod, ?action, "waiting: {reason}"),
                }
            }
        }
        self.is_idle = activity.is_idle();
        Ok(())
    }

    /// Makes the controller try again while a server may restart. It picks any outdated pod, and after each refusal it
    /// waits twice as long, unless one of its pods changes.
    async fn wake_daemon_set_controller(&self, path: &str, pods: &[Pod]) -> Result<()> {
        let mut servers = pods
            .iter()
            .filter(|pod| pod.app == App::Storaged && pod.is_running);
        if let Some(pod) = servers.find(|pod| pod.verdicts.get(&Action::Restart) == Some(&Ok(()))) {
            let metadata =
                json!({ "uid": pod.uid, "annotations": { RENEWED: unix_ms().to_string() } });
            let path = format!("{path}/{}/status", pod.name);
            self.api
                .request(Method::PATCH, &path, Some(&json!({ "metadata": metadata })))
                .await?;
        }
        Ok(())
    }

    async fn list(&self, path: &str) -> Result<Vec<Value>> {
        let mut list = self.api.request(Method::GET, path, None).await?;
        let items = list
            .as_mut()
            .and_then(|list| list.get_mut("items")?.as_array_mut());
        items
            .map(std::mem::take)
            .with_context(|| format!("Kubernetes has no list {path}"))
    }

    /// Returns null if the chart does not run this daemon.
    async fn workload(&self, name: &str) -> Result<Value> {
        let path = format!("/apis/apps/v1/namespaces/{}/{name}", self.namespace);
        Ok(self
            .api
            .request(Method::GET, &path, None)
            .await?
            .unwrap_or_default())
    }

    async fn cluster(&self) -> Result<Cluster, MetadError> {
        let replies = self.client.member_statuses().await;
        Ok(Cluster {
            members: replies.into_iter().flat_map(|(_, status)| status).collect(),
            servers: self.client.servers(Filter::default()).await?.list,
            stores: self.client.stores(Filter::default()).await?.list,
            volumes: self.client.volumes(Filter::default()).await?.list,
        })
    }
}

/// The objects that show whether a drain or a rolling update may be in progress.
struct Activity {
    cordoned: Vec<Value>,
    metad: Value,
    storaged: Value,
    /// The versions of storaged's template, during its update.
    storaged_revisions: Vec<Value>,
}

impl Activity {
    fn is_idle(&self) -> bool {
        self.cordoned.is_empty() && [&self.metad, &self.storaged].map(rollout) == [Rollout::Idle; 2]
    }

    /// Returns `None` for a pod that has no node yet.
    fn pod(&self, object: &Value) -> Option<Pod> {
        let metadata = &object["metadata"];
        let (name, node) = (
            text(&metadata["name"]),
            object["spec"]["nodeName"].as_str()?,
        );
        let (app, rollout) = match text(&metadata["labels"]["app"]) {
            "metad" => {
                let ordinal: u32 = name.strip_prefix("metad-")?.parse().ok()?;
                (
                    App::Metad(u64::from(ordinal) + 1),
                    self.rollout_of_member(ordinal.into()),
                )
            }
            "storaged" => (App::Storaged, self.rollout_of_server(object, node)),
            _ => (App::Lock, Rollout::Idle),
        };
        let verdicts = LABELS.into_iter().filter_map(|(action, key)| {
            Some(match metadata["labels"][key].as_str()? {
                "yes" => (action, Ok(())),
                _ => (action, Err(text(&metadata["annotations"][key]).to_owned())),
            })
        });
        Some(Pod {
            name: name.to_owned(),
            uid: text(&metadata["uid"]).to_owned(),
            app,
            node: node.to_owned(),
            is_running: object["status"]["phase"] == "Running"
                && metadata["deletionTimestamp"].is_null(),
            is_cordoned: self
                .cordoned
                .iter()
                .any(|one| one["metadata"]["name"] == node),
            rollout,
            verdicts: verdicts.collect(),
        })
    }

    fn rollout_of_server(&self, pod: &Value, node: &str) -> Rollout {
        let spec = &self.storaged["spec"];
        let affinity = &spec["template"]["spec"]["affinity"]["nodeAffinity"];
        let required = &affinity["requiredDuringSchedulingIgnoredDuringExecution"];
        let is_listed = elements(&required["nodeSelectorTerms"])
            .any(|term| term["matchFields"][0]["values"][0] == node);
        let is_ready = elements(&pod["status"]["conditions"])
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        let revisions = self.storaged_revisions.iter();
        let newest = revisions.max_by_key(|revision| number(&revision["revision"]));
        let is_current = newest.is_some_and(|newest| {
            newest["metadata"]["labels"][TEMPLATE_HASH] == pod["metadata"]["labels"][TEMPLATE_HASH]
        });
        if rollout(&self.storaged) == Rollout::Idle || is_listed && is_current {
            Rollout::Idle
        } else if is_listed && is_ready {
            Rollout::Updating
        } else {
            Rollout::Batch
        }
    }

    fn rollout_of_member(&self, ordinal: u64) -> Rollout {
        let spec = &self.metad["spec"];
        let first = number(&spec["ordinals"]["start"]);
        match (first..first + number(&spec["replicas"])).contains(&ordinal) {
            true => rollout(&self.metad),
            false => Rollout::Removing,
        }
    }
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Kubernetes omits a field that is 0.
fn number(field: &Value) -> u64 {
    field.as_u64().unwrap_or(0)
}

/// Returns whether the controller of a StatefulSet or a DaemonSet may want to delete a pod.
fn rollout(workload: &Value) -> Rollout {
    let (spec, status) = (&workload["spec"], |field: &str| {
        number(&workload["status"][field])
    });
    let has_work = status("observedGeneration") < number(&workload["metadata"]["generation"])
        || status("replicas") > status("updatedReplicas").min(number(&spec["replicas"]))
        || status("currentNumberScheduled") > status("updatedNumberScheduled")
        || status("numberMisscheduled") > 0;
    match has_work && spec["updateStrategy"]["type"] == "RollingUpdate" {
        true => Rollout::Updating,
        false => Rollout::Idle,
    }
}

/// A null removes a key. The UID keeps the patch from reaching a later pod of the same name.
fn patch(pod: &Pod, verdicts: &Verdicts) -> Value {
    let mut metadata = json!({ "uid": pod.uid, "labels": {}, "annotations": {} });
    for (action, key) in LABELS {
        let (label, reason) = match verdicts.get(&action) {
            None => (None, None),
            Some(Ok(())) => (Some("yes"), None),
            Some(Err(reason)) => (Some("no"), Some(reason)),
        };
        metadata["labels"][key] = json!(label);
        metadata["annotations"][key] = json!(reason);
    }
    json!({ "metadata": metadata })
}

#[cfg(test)]
mod test {
    use super::*;

    fn workload(status: &Value) -> Value {
        json!({ "spec": { "replicas": 3, "updateStrategy": { "type": "RollingUpdate" } }, "status": status })
    }

    #[test]
    fn a_workload_is_updating_while_it_has_outdated_or_surplus_pods() {
        for (status, expected) in [
            (
                json!({ "replicas": 3, "updatedReplicas": 3 }),
                Rollout::Idle,
            ),
            (json!({ "replicas": 3 }), Rollout::Updating),
            (
                json!({ "replicas": 5, "updatedReplicas": 5 }),
                Rollout::Updating,
            ),
            (
                json!({ "currentNumberScheduled": 3, "updatedNumberScheduled": 3 }),
                Rollout::Idle,
            ),
            (json!({ "currentNumberScheduled": 3 }), Rollout::Updating),
            (json!({ "numberMisscheduled": 1 }), Rollout::Updating),
        ] {
            assert_eq!(rollout(&workload(&status)), expected, "{status}");
        }
        assert_eq!(rollout(&Value::Null), Rollout::Idle);
    }

    #[test]
    fn current_servers_need_no_permission_and_unready_or_unlisted_ones_form_a_batch() {
        let metadata = |hash: &str| json!({ "labels": { TEMPLATE_HASH: hash } });
        let revisions = [(3, "new"), (2, "old")]
            .map(|(revision, hash)| json!({ "revision": revision, "metadata": metadata(hash) }));
        for (node, ready, hash, expected) in [
            ("a", "True", "old", Rollout::Updating),
            ("a", "False", "old", Rollout::Batch),
            ("a", "False", "new", Rollout::Idle),
            ("b", "True", "new", Rollout::Batch),
        ] {
            let status = json!({ "currentNumberScheduled": 3 });
            let mut storaged = workload(&status);
            storaged["spec"]["template"]["spec"]["affinity"]["nodeAffinity"] = json!({
                "requiredDuringSchedulingIgnoredDuringExecution": {
                    "nodeSelectorTerms": [{ "matchFields": [{ "values": ["a"] }] }],
                },
            });
            let activity = Activity {
                cordoned: Vec::new(),
                metad: Value::Null,
                storaged,
                storaged_revisions: revisions.to_vec(),
            };
            let status = json!({ "conditions": [{ "type": "Ready", "status": ready }] });
            let pod = json!({ "metadata": metadata(hash), "status": status });
            assert_eq!(activity.rollout_of_server(&pod, node), expected);
        }
    }

    #[test]
    fn the_verdicts_of_a_pod_are_written_as_they_are_read() {
        let activity = Activity {
            cordoned: vec![json!({ "metadata": { "name": "a" } })],
            metad: workload(&Value::Null),
            storaged: Value::Null,
            storaged_revisions: Vec::new(),
        };
        let [(_, drain), (_, restart)] = LABELS;
        let object = json!({
            "metadata": {
                "name": "metad-3",
                "uid": "u",
                "labels": { "app": "metad", drain: "no", restart: "yes" },
                "annotations": { drain: "why" },
            },
            "spec": { "nodeName": "a" },
            "status": { "phase": "Running" },
        });
        let pod = activity.pod(&object).unwrap();
        assert_eq!((pod.app, pod.rollout), (App::Metad(4), Rollout::Removing));
        assert!(pod.is_running && pod.is_cordoned);
        let expected = json!({
            "uid": "u",
            "labels": { drain: "no", restart: "yes" },
            "annotations": { drain: "why", restart: null },
        });
        assert_eq!(patch(&pod, &pod.verdicts)["metadata"], expected);
    }
}
