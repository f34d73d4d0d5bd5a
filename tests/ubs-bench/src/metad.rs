//! Connects `ubs-bench volume` to metad, to attach the volume, change its in-sync set and take snapshots. The requests
//! run on a separate thread, so that the IO event loop never waits for an RPC.

use crate::engine::VolumeOptions;
use anyhow::{Context, Result, anyhow};
use control_api::client::{MetadClient, MetadError};
use control_api::{Filter, Reporter};
use control_state::{HostId, NewHost};
use reactor::Mailbox;
use reactor_tls::Credentials;
use shardmap::generations::{SnapshotReport, VolumeGenerations};
use shardmap::grant::{MembershipRequest, SliceAddress};
use shardmap::units::{Epoch, Generation, VolumeId};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc;
use uuid::Uuid;
use volume::{AttachGrant, MetadAnswer, VolumeOptions as Knobs};

const REQUESTS_MAX: usize = 64;
/// The number of times that an attach is retried while the volume's slices are missing or another host is detaching.
const ATTEMPTS_MAX: u32 = 50;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) enum MetadMessage {
    /// The response to [`Request::Membership`].
    Answer(MetadAnswer),
    /// The volume's current head generation and snapshots.
    Generations(VolumeGenerations),
    /// The current addresses of a volume's slices.
    Slices(VolumeId, Vec<SliceAddress>),
}

/// A request from the reactor to the metad thread.
#[derive(Debug)]
pub(crate) enum Request {
    /// Changes the in-sync set. The response arrives through the mailbox.
    Membership(MembershipRequest),
    /// Reports the progress of a snapshot. There is no response.
    Snapshot(SnapshotReport),
    /// Detaches the volume. The thread then exits.
    Detach(Epoch),
}

#[derive(Debug)]
pub(crate) struct Attachment {
    pub(crate) grant: AttachGrant,
    slices: Vec<SliceAddress>,
    pub(crate) host: HostId,
    pub(crate) host_nqn: String,
    pub(crate) host_id: [u8; 16],
    pub(crate) credentials: Credentials,
}

#[derive(Debug)]
pub(crate) struct Metad {
    requests: mpsc::Sender<Request>,
    thread: Option<JoinHandle<()>>,
}

impl Metad {
    /// Starts the thread, which attaches the volume. It first registers a host, unless `registered` names one.
    pub(crate) fn attach(
        options: &VolumeOptions,
        registered: Option<HostId>,
        mailbox: Mailbox<MetadMessage>,
    ) -> Result<(Self, Attachment)> {
        let (requests, requests_rx) = mpsc::channel(REQUESTS_MAX);
        let (attachment, attachment_rx) = std::sync::mpsc::sync_channel(1);
        let options = options.clone();
        let body = move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            let runtime = runtime.expect("a runtime of one thread");
            let set = tokio::task::LocalSet::new();
            set.block_on(
                &runtime,
                serve(options, registered, attachment, requests_rx, mailbox),
            );
        };
        let thread = std::thread::Builder::new()
            .name("metad".into())
            .spawn(body)?;
        let grant = attachment_rx.recv().context("the metad thread died")??;
        Ok((
            Self {
                requests,
                thread: Some(thread),
            },
            grant,
        ))
    }

    /// Queues a request for the thread. If the queue is full, the request is dropped and its sender has to retry.
    pub(crate) fn send(&self, request: Request) {
        if let Err(why) = self.requests.try_send(request) {
            tracing::warn!(%why, "dropped a request to metad");
        }
    }

    /// Reports the detach to metad, and waits for the thread to finish.
    pub(crate) fn detach(&mut self, epoch: Epoch) {
        self.send(Request::Detach(epoch));
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::warn!("the metad thread panicked");
        }
    }
}

async fn serve(
    options: VolumeOptions,
    registered: Option<HostId>,
    attachment: std::sync::mpsc::SyncSender<Result<Attachment>>,
    mut requests: mpsc::Receiver<Request>,
    mailbox: Mailbox<MetadMessage>,
) {
    let client = options.identity.client(&options.metad);
    let attached = attach(&client, &options, registered).await;
    let ours = attached.as_ref().ok();
    let ours = ours.map(|attachment| {
        (
            attachment.grant.volume,
            attachment.host,
            attachment.slices.clone(),
        )
    });
    if attachment.send(attached).is_err() {
        return;
    }
    let Some((volume, host, slices)) = ours else {
        return;
    };
    // Health reports stop when this function returns. Only the first thread sends them, because metad would treat a
    // second reporter as a clone of the machine.
    let reporter = registered.is_none().then_some(Reporter::Host(host));
    let _reports = reporter.map(|host| client.reporter(host));
    // The task ends when this function returns.
    tokio::task::spawn_local(follow_slices(
        client.clone(),
        volume,
        host,
        slices,
        mailbox.clone(),
    ));
    if let Some(every) = options.snapshot_every {
        let (client, mailbox) = (client.clone(), mailbox.clone());
        // The task ends when this function returns.
        tokio::task::spawn_local(async move {
            let every = Duration::from_secs_f64(every);
            if let Err(why) = take_snapshots(&client, volume, host, every, &mailbox).await {
                tracing::warn!(%why, "stopped taking snapshots");
            }
        });
    }
    while let Some(request) = requests.recv().await {
        match request {
            Request::Membership(change) => {
                let answer = client.change_membership(&change).await;
                send(
                    &mailbox,
                    MetadMessage::Answer(MetadAnswer::of(change, answer.ok())),
                );
            }
            Request::Snapshot(report) => {
                client.record_snapshot(report).await; // the client logs any failure
            }
            Request::Detach(epoch) => return detach(&client, volume, epoch).await,
        }
    }
}

fn send(mailbox: &Mailbox<MetadMessage>, message: MetadMessage) {
    if mailbox.send(message).is_err() {
        tracing::warn!("the reactor's mailbox is full");
    }
}

/// Watches the addresses of the volume's slices, and forwards each change to the reactor.
async fn follow_slices(
    client: MetadClient,
    volume: VolumeId,
    host: HostId,
    mut slices: Vec<SliceAddress>,
    mailbox: Mailbox<MetadMessage>,
) {
    let mut after = 0;
    loop {
        let desired = match client.watch_attachments(host, after).await {
            Ok(desired) => desired,
            Err(why) => return tracing::warn!(%why, "stopped following the addresses of stores"),
        };
        after = desired.index;
        let ours = desired.volumes.into_iter().find(|v| v.volume == volume);
        let Some(ours) = ours else { return };
        if ours.slices != slices {
            slices.clone_from(&ours.slices);
            send(&mailbox, MetadMessage::Slices(volume, ours.slices));
        }
    }
}

/// Takes a snapshot at every interval, and forwards the new generations to the reactor. When the snapshot is complete,
/// deletes the previous snapshot of this run.
async fn take_snapshots(
    client: &MetadClient,
    volume: VolumeId,
    host: HostId,
    every: Duration,
    mailbox: &Mailbox<MetadMessage>,
) -> Result<(), MetadError> {
    let run = Uuid::new_v4().simple();
    let mut due = tokio::time::interval(every);
    let (mut made, mut after) = (0u64, 0);
    let mut previous = None;
    loop {
        due.tick().await;
        made += 1;
        let name = format!("{run}-{made}");
        client.create_snapshot([volume].into(), name).await?;
        let mut created: Option<Generation> = None;
        loop {
            let desired = client.watch_attachments(host, after).await?;
            after = desired.index;
            let ours = desired.volumes.into_iter().find(|v| v.volume == volume);
            let Some(ours) = ours else { return Ok(()) };
            let pending = ours.generations.pending();
            send(mailbox, MetadMessage::Generations(ours.generations));
            // Only one snapshot can be pending, and only this host can complete it.
            created = created.or(pending);
            if let (Some(created), None) = (created, pending) {
                if let Some(older) = previous.replace(created) {
                    client.delete_snapshot(volume, older).await?;
                }
                break;
            }
        }
    }
}

async fn detach(client: &MetadClient, volume: VolumeId, epoch: Epoch) {
    if let Err(why) = client.request_detach(volume).await {
        tracing::warn!(%why, "cannot request the detach from metad");
    }
    if let Err(why) = client.detach(volume, epoch).await {
        tracing::warn!(%why, "cannot report the detach to metad");
    }
}

fn knobs(options: &VolumeOptions) -> Knobs {
    Knobs {
        resend_bytes_max: match options.no_resend {
            true => 0,
            false => volume::limits::RESEND_BYTES_DEFAULT,
        },
        ..Knobs::default()
    }
}

async fn attach(
    client: &MetadClient,
    options: &VolumeOptions,
    registered: Option<HostId>,
) -> Result<Attachment> {
    // The same name gives the same identity, so that repeated runs do not accumulate hosts.
    let uuid = Uuid::from_u128(name_hash(&options.host));
    let host_nqn = format!("nqn.2026-01.io.ublkstor:clientd:{uuid}");
    let new = NewHost {
        uuid,
        name: options.host.clone(),
        host_nqn: host_nqn.clone(),
    };
    let host = match registered {
        Some(host) => host,
        None => client
            .register_host(new)
            .await
            .context("cannot register the host with metad")?,
    };
    let filter = Filter {
        name: options.volume.clone(),
        version: 0,
    };
    let found = client.volumes(filter).await?.list;
    let volume = found.first().map(|view| view.id);
    let volume = volume.ok_or_else(|| anyhow!("there is no volume \"{}\"", options.volume))?;
    client.request_attach(volume, host).await?;
    let host_client = options.identity.host_client(&options.metad, uuid);
    let client = host_client.as_ref().unwrap_or(client);
    let credentials = crate::identity::for_cluster(client).await?;
    let mut attempts = 0;
    let grant = loop {
        match client.attach(volume, host).await {
            Ok(grant) => break grant,
            Err(why) if attempts >= ATTEMPTS_MAX => {
                return Err(why).context("cannot attach the volume");
            }
            Err(_) => attempts += 1,
        }
        tokio::time::sleep(ATTEMPT_PAUSE).await;
    };
    Ok(Attachment {
        slices: grant.slices.clone(),
        grant: AttachGrant::new(grant, knobs(options)),
        host,
        host_nqn,
        host_id: uuid.into_bytes(),
        credentials,
    })
}

/// Computes the 128-bit FNV-1a hash of a name.
fn name_hash(name: &str) -> u128 {
    name.bytes()
        .fold(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d, |hash, byte| {
            (hash ^ u128::from(byte)).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b)
        })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_host_identity_is_derived_from_the_name() {
        assert_eq!(name_hash("a"), name_hash("a"));
        assert_ne!(name_hash("a"), name_hash("b"));
    }
}
