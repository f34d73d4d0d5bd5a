//! Images of the cluster's state in a bucket: sent by the leader, looked for by who would begin a cluster.

use bucket::config::{BucketConfig, ConfigError};
use bucket::images::core::{Ask, Done, ImageId, Shipper};
use bucket::images::{Known, images, known, seal};
use bucket::s3::S3;
use bucket::{Bucket as _, Fault, Patient};
use bytes::Bytes;
use control_api::Stage;
use control_api::wall_clock::unix_ms;
use control_node::{Image, Node};
use shardmap::units::Moment;
use std::cell::Cell;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// Without an answer for so long, people are told.
const PATIENCE: Duration = Duration::from_secs(60);
/// Between two looks at a bucket that keeps a cluster from being begun.
const LOOK_AGAIN: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Unusable {
    #[error("{0}")]
    File(#[from] ConfigError),
    #[error("bucket {name}: {source}; install the system's certificates (ca-certificates)")]
    Client { name: String, source: io::Error },
}

#[derive(Debug)]
pub(crate) struct Images {
    pub(crate) name: String,
    pub(crate) bucket: Patient<S3>,
    began: Instant,
    /// Since when there is a change that no image has, if this member leads.
    behind_since: Cell<Option<Moment>>,
}

impl Images {
    /// Reads the bucket's file, beside the configuration of the daemon.
    pub(crate) fn open(config: &Path, name: &str) -> Result<Self, Unusable> {
        let beside = config.parent().unwrap_or(Path::new("."));
        let file = BucketConfig::load(&beside.join("buckets"), name)?;
        let name = name.to_owned();
        match S3::new(&file) {
            Ok(client) => Ok(Self {
                name,
                bucket: Patient::new(client, PATIENCE),
                began: Instant::now(),
                behind_since: Cell::new(None),
            }),
            Err(source) => Err(Unusable::Client { name, source }),
        }
    }

    fn now(&self) -> Moment {
        Moment(u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    /// Age of the oldest change that no image has, in seconds; zero if this member does not lead.
    pub(crate) fn lag_s(&self) -> f64 {
        let since = self.behind_since.get();
        let ns = since.map_or(0, |since| self.now().since_ns(since));
        Duration::from_nanos(ns).as_secs_f64()
    }

    /// The clusters that have images here.
    pub(crate) async fn known(&self) -> Result<Vec<Known>, Fault> {
        let name_in = |content: &Bytes| Some(Image::open(content).ok()?.facts().name);
        known(&self.bucket, name_in).await
    }

    /// Lets a blank member begin a cluster only if there has been none of its name. Ends when that is known, or when the
    /// member takes part in one.
    pub(crate) async fn look_before_it_begins(&self, node: &Node, cluster: &str) {
        while node.facts().stage == Stage::Blank {
            let found = self.known().await;
            let found = found.map(|known| known.into_iter().find(|known| known.name == cluster));
            let why = match found {
                Ok(None) => break,
                Ok(Some(known)) => format!(
                    "bucket {} has images of cluster {cluster} ({}): bring it back with `metad --restore {cluster}`, or \
                     give a new cluster another cluster_name",
                    self.name, known.cluster
                ),
                Err(fault) => format!(
                    "cannot see whether bucket {} has images of cluster {cluster}: {fault}",
                    self.name
                ),
            };
            node.allow_beginning(Err(why));
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        node.allow_beginning(Ok(()));
    }

    /// Sends images as long as this member leads, whenever it does. Never ends.
    pub(crate) async fn send(&self, node: &Rc<Node>, member: u64) {
        loop {
            if node.leads() {
                self.lead(node, member).await;
                self.behind_since.set(None);
            }
            tokio::select! {
                () = node.status_changed() => {}
                () = node.applied_after(node.applied_index()) => {}
            }
        }
    }

    async fn lead(&self, node: &Rc<Node>, member: u64) {
        let mut index = node.applied_index();
        let mut shipper = Shipper::new(self.now(), index);
        let mut last = None;
        while node.leads() {
            self.behind_since.set(shipper.behind_since());
            let next = shipper.next(self.now());
            let work = async {
                match next {
                    Ok(ask) => Some((ask, self.carry_out(ask, &mut last, node, member).await)),
                    Err(None) => std::future::pending().await,
                    Err(Some(at)) => {
                        tokio::time::sleep_until((self.began + Duration::from_nanos(at.0)).into())
                            .await;
                        None
                    }
                }
            };
            tokio::pin!(work);
            let done = loop {
                tokio::select! {
                    done = &mut work => break done,
                    () = node.applied_after(index) => {
                        index = node.applied_index();
                        shipper.committed(self.now(), index);
                        self.behind_since.set(shipper.behind_since());
                        if next.is_err() {
                            break None;
                        }
                    }
                    () = node.status_changed(), if next.is_err() => break None,
                }
            };
            if let Some((ask, done)) = done
                && let Some(text) = shipper.done(self.now(), ask, done)
            {
                node.note(format!("bucket {}: {text}", self.name)).await;
            }
        }
    }

    async fn carry_out(
        &self,
        ask: Ask,
        last: &mut Option<(ImageId, Uuid, Bytes)>,
        node: &Node,
        member: u64,
    ) -> Result<Done, Fault> {
        if ask == Ask::Send || last.is_none() {
            *last = Some(make(node, member).await?);
        }
        let (image, cluster, object) = last.as_ref().expect("just made, or before");
        match ask {
            Ask::Send | Ask::SendAgain => {
                self.bucket
                    .put(&image.object(*cluster), object.clone())
                    .await?;
                Ok(Done::Sent(*image))
            }
            Ask::List => images(&self.bucket, *cluster).await.map(Done::Listed),
            Ask::Delete(old) => {
                self.bucket.delete(&old.object(*cluster)).await?;
                Ok(Done::Deleted)
            }
        }
    }
}

async fn make(node: &Node, member: u64) -> Result<(ImageId, Uuid, Bytes), Fault> {
    let made = node.image().await;
    let made = made.map_err(|e| Fault::refused(e.to_string(), "it is tried again"))?;
    let image = ImageId {
        lineage: made.lineage,
        index: made.index,
        at_unix_s: unix_ms() / 1_000,
        level: made.level,
        member,
    };
    Ok((image, made.cluster, seal(made.cluster, &made.bytes)))
}
