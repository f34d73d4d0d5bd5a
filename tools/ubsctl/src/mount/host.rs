//! The clientd of this machine: attaches a volume to it, and asks it for the volume's device.

use super::record::Record;
use crate::context::{Context, Globals};
use crate::identity::DaemonConfig;
use crate::volume::udev::wait_for_udev_link;
use control_api::host::{HeldVolume, HostClient, HostState, SOCKET};
use control_api::{VolumeHealth, VolumeView};
use control_state::{Content, VolumeChange};
use operations::Failure;
use shardmap::units::{Epoch, VolumeId};
use std::path::{Path, PathBuf};
use std::time::Duration;

const RUNTIME_DIR: &str = "/run/ublkstor/clientd";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Host {
    client: HostClient,
    pub(super) name: String,
}

/// A volume that has a block device on this machine.
pub(super) struct Attached {
    volume: VolumeId,
    epoch: Epoch,
    pub(super) device: PathBuf,
}

fn silent(error: impl std::fmt::Display) -> Failure {
    Failure::error(format!(
        "cannot talk to clientd on this machine: {error}; see `systemctl status clientd`"
    ))
}

async fn in_time<T>(request: impl Future<Output = std::io::Result<T>>) -> Result<T, Failure> {
    tokio::time::timeout(ANSWER_TIMEOUT, request)
        .await
        .map_err(silent)?
        .map_err(silent)
}

/// Returns the path of a LUKS mapping that is open. sysfs knows it before udev has created its link.
pub(super) fn mapped_device(name: &str) -> Option<PathBuf> {
    let is_it = |entry: &std::fs::DirEntry| {
        std::fs::read_to_string(entry.path().join("dm/name")).is_ok_and(|it| it.trim_end() == name)
    };
    let found = std::fs::read_dir("/sys/block")
        .ok()?
        .flatten()
        .find(is_it)?;
    Some(Path::new("/dev").join(found.file_name()))
}

impl Host {
    pub(super) async fn open(globals: &Globals) -> Result<Self, Failure> {
        let runtime_dir =
            DaemonConfig::read(&globals.daemon_config("clientd"))?.and_then(|it| it.runtime_dir);
        let socket = runtime_dir
            .unwrap_or_else(|| RUNTIME_DIR.into())
            .join(SOCKET);
        let client = in_time(HostClient::connect(&socket)).await?;
        Ok(Self {
            name: in_time(client.state(0)).await?.name,
            client,
        })
    }

    /// Like [`Self::open`], but refuses the clientd of another cluster.
    pub(super) async fn connect(context: &Context, globals: &Globals) -> Result<Self, Failure> {
        let host = Self::open(globals).await?;
        let (own, cluster) = (
            host.state().await?.cluster,
            context.client.cluster().await?.uuid,
        );
        if own != cluster {
            return Err(Failure::usage(format!(
                "this machine's clientd belongs to cluster {own}, not {cluster}; check --metad"
            )));
        }
        Ok(host)
    }

    pub(super) async fn state(&self) -> Result<HostState, Failure> {
        in_time(self.client.state(0)).await
    }

    pub(super) async fn held(&self, record: &Record) -> Result<Option<HeldVolume>, Failure> {
        let id = record.volume.map(|id| VolumeId(id.into_bytes()));
        Ok(self
            .state()
            .await?
            .volumes
            .into_iter()
            .find(|held| Some(held.report.volume) == id))
    }

    /// Returns the block device of the volume and its LUKS mapping, as far as they exist.
    pub(super) async fn devices_of(&self, record: &Record) -> Result<Vec<PathBuf>, Failure> {
        let device = self
            .held(record)
            .await?
            .map(|held| PathBuf::from(held.report.device));
        Ok(device
            .filter(|path| path.is_absolute())
            .into_iter()
            .chain(mapped_device(&record.mapping()))
            .collect())
    }

    /// Attaches the volume, unless it is attached here. With `may_format`, an empty volume stays marked as empty.
    pub(super) async fn attach(
        &self,
        context: &Context,
        volume: &VolumeView,
        may_format: bool,
    ) -> Result<Attached, Failure> {
        if volume.desired_on != self.name {
            let host = context.host(&self.name).await?.id;
            match may_format && volume.content == Content::Empty {
                true => {
                    context
                        .client
                        .change_volume(volume.id, VolumeChange::Publish(host))
                        .await?
                }
                false => context.client.request_attach(volume.id, host).await?,
            }
        }
        let (name, mut note) = (&volume.name, String::new());
        let attached = context
            .wait_for(self.until_attached(volume, &mut note))
            .await;
        let late = || {
            Failure::error(format!(
                "volume {name} has no device yet{note}; see `ubsctl volume explain {name}`"
            ))
        };
        let attached = attached.ok_or_else(late)??;
        wait_for_udev_link(&attached.device.to_string_lossy(), &volume.id.to_string()).await;
        Ok(attached)
    }

    async fn until_attached(
        &self,
        volume: &VolumeView,
        note: &mut String,
    ) -> Result<Attached, Failure> {
        let (name, mut version) = (&volume.name, 0);
        loop {
            let state = self.client.state(version).await.map_err(silent)?;
            version = state.version;
            let held = state
                .volumes
                .into_iter()
                .find(|held| held.report.volume == volume.id && held.wanted);
            let Some(HeldVolume { report, epoch, .. }) = held else {
                continue;
            };
            *note = if report.note.is_empty() {
                String::new()
            } else {
                format!(": {}", report.note)
            };
            match report.health {
                VolumeHealth::Failed if epoch != Epoch(0) => {
                    return Err(Failure::error(format!("volume {name} has failed{note}")));
                }
                VolumeHealth::Failed | VolumeHealth::Attaching | VolumeHealth::Detaching => {}
                VolumeHealth::Online | VolumeHealth::Degraded | VolumeHealth::Stalled
                    if report.device.is_empty() => {}
                VolumeHealth::Online | VolumeHealth::Degraded | VolumeHealth::Stalled
                    if report.device.starts_with('/') =>
                {
                    return Ok(Attached {
                        volume: volume.id,
                        epoch,
                        device: report.device.into(),
                    });
                }
                VolumeHealth::Online | VolumeHealth::Degraded | VolumeHealth::Stalled => {
                    return Err(Failure::error(format!(
                        "this machine serves volume {name} as an NBD export, which cannot be mounted; enable ublk or \
                         `nbd.devices` in clientd.toml (see `ubsctl doctor`)"
                    )));
                }
            }
        }
    }

    /// Asks metad whether no host was ever allowed to write to the volume.
    pub(super) async fn is_empty(&self, attached: &Attached) -> Result<bool, Failure> {
        in_time(self.client.may_format(attached.volume, attached.epoch)).await
    }

    pub(super) async fn record_content(
        &self,
        attached: &Attached,
        content: Content,
    ) -> Result<(), Failure> {
        if in_time(self.client.record(attached.volume, attached.epoch, content)).await? {
            return Ok(());
        }
        Err(Failure::error(
            "another command has detached the volume; see `ubsctl events`",
        ))
    }
}
