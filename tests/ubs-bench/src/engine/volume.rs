//! The engine of `ubs-bench volume`: attaches a volume through metad, and sends IO to the volume core without a block
//! device.

use super::{Engine, EngineEvent, IoRequest, OWNER_INITIATOR, OWNER_LOAD, OWNER_VOLUMES, Payload};
use crate::identity::IdentityOption;
use crate::metad::{Metad, MetadMessage, Request};
use crate::options::parse_seconds;
use anyhow::{Context, Result};
use clap::Args;
use nvmf::initiator;
use reactor::{Completion, Driver, Mailbox, Token, UringDriver};
use reactor_tls::Credentials;
use shardmap::generations::SnapshotStep;
use shardmap::grant::MembershipRequest;
use shardmap::units::{BlockRange, Blocks, Lba};
use volume::{
    AttachGrant, HostBuffer, HostOp, HostRequest, TraceEvent, VolumeEvent, Volumes, VolumesConfig,
};

/// The capacity of the mailbox from the metad thread to the reactor.
const MAILBOX_CAPACITY: usize = 16;

/// The volume to test, and how to attach it.
#[derive(Clone, Debug, Args)]
pub(crate) struct VolumeOptions {
    /// Connect to these metad members; one that is running is enough
    #[arg(
        long,
        required = true,
        value_name = "ADDRESS:PORT",
        value_delimiter = ','
    )]
    pub(crate) metad: Vec<String>,
    #[command(flatten)]
    pub(crate) identity: IdentityOption,
    /// Use the volume with this name. It must be detached, and writes overwrite its data
    #[arg(long)]
    pub(crate) volume: String,
    /// Register as a client host with this name
    #[arg(long, default_value = "ubs-bench")]
    pub(crate) host: String,
    /// Take a snapshot at this interval in seconds, and delete the previous one
    #[arg(long, value_parser = parse_pause)]
    pub(crate) snapshot_every: Option<f64>,
    /// Disable header and data digests, which release 0.3 did not use by default
    #[arg(long)]
    pub(crate) no_digests: bool,
    /// Retain no unflushed writes, like clientd with `volume.resend_bytes_max = 0`
    #[arg(long)]
    pub(crate) no_resend: bool,
}

fn parse_pause(text: &str) -> Result<f64, String> {
    let pause = parse_seconds(text)?;
    if pause < 0.01 {
        return Err(format!("\"{text}\": the interval must be at least 0.01 s"));
    }
    Ok(pause)
}

#[derive(Debug)]
pub(crate) struct VolumeEngine {
    grant: AttachGrant,
    credentials: Credentials,
    volumes: Volumes,
    metad: Metad,
    mailbox: Mailbox<MetadMessage>,
    detached: bool,
    events: Vec<VolumeEvent>,
}

impl VolumeEngine {
    pub(crate) fn new(options: &VolumeOptions, driver: &mut UringDriver) -> Result<Self> {
        let token = Token::of(OWNER_LOAD);
        let doorbell = driver.doorbell(token).context("cannot create a doorbell")?;
        let mailbox = Mailbox::new(MAILBOX_CAPACITY, doorbell);
        let (metad, attachment) = Metad::attach(options, None, mailbox.clone())?;
        let mut initiator =
            initiator::Config::new(OWNER_INITIATOR, attachment.host_nqn, attachment.host_id);
        if options.no_digests {
            (initiator.header_digest, initiator.data_digest) = (Some(false), Some(false));
        }
        let config = VolumesConfig {
            owner: OWNER_VOLUMES,
            initiator,
            seed: 1,
        };
        Ok(Self {
            grant: attachment.grant,
            credentials: attachment.credentials,
            volumes: Volumes::new(config),
            metad,
            mailbox,
            detached: false,
            events: Vec::new(),
        })
    }

    fn on_event(&mut self, event: VolumeEvent, out: &mut Vec<EngineEvent>) {
        match event {
            VolumeEvent::HostDone {
                id, result, buffer, ..
            } => {
                let payload = match buffer {
                    HostBuffer::Read(into) => Payload::Read(into),
                    HostBuffer::Write(data) => Payload::Write(data),
                    HostBuffer::None => Payload::Flush,
                    HostBuffer::Changes(_) => unreachable!("the load never sends this request"),
                };
                let slot = u32::try_from(id).expect("a slot");
                let fault = result.err().map(|fault| fault.to_string());
                out.push(EngineEvent::Done {
                    slot,
                    payload,
                    fault,
                });
            }
            VolumeEvent::Attached { .. } => {
                let size_blocks = self.grant.map.size_blocks;
                out.push(EngineEvent::Ready { size_blocks });
            }
            VolumeEvent::AttachFailed { reason, .. } => {
                self.detached = true;
                out.push(EngineEvent::Failed(format!("cannot attach: {reason}")));
            }
            VolumeEvent::AskMetad(MembershipRequest { found: Some(_), .. }) => {
                let reason = "metad was restored and the volume is not verified; attach it once";
                out.push(EngineEvent::Failed(reason.into()));
            }
            VolumeEvent::AskMetad(request) => self.metad.send(Request::Membership(request)),
            VolumeEvent::Detached { .. } => self.detached = true,
            VolumeEvent::Failed { reason, .. } => {
                out.push(EngineEvent::Failed(format!("the volume failed: {reason}")));
            }
            VolumeEvent::Transition {
                what: TraceEvent::StartRs { .. },
                ..
            } => out.push(EngineEvent::ResilverBegan),
            VolumeEvent::Resilvered { record, .. } => out.push(EngineEvent::ResilverEnded {
                bytes_missed: record.bytes_missed,
                bytes_moved: record.bytes_moved,
            }),
            VolumeEvent::Snapshot(report) => {
                self.metad.send(Request::Snapshot(report));
                if matches!(report.step, SnapshotStep::Complete { .. }) {
                    out.push(EngineEvent::SnapshotEnded);
                }
            }
            // The benchmark keeps no state beyond its run.
            VolumeEvent::SaveTakeoverState { .. }
            | VolumeEvent::Released { .. }
            | VolumeEvent::Reachability { .. }
            | VolumeEvent::WaitsForSpace { .. }
            | VolumeEvent::Progress { .. }
            | VolumeEvent::Transition { .. } => {}
        }
    }

    fn take_events(&mut self, mut events: Vec<VolumeEvent>, out: &mut Vec<EngineEvent>) {
        let was_detached = self.detached;
        for event in events.drain(..) {
            self.on_event(event, out);
        }
        self.events = events;
        if self.detached && !was_detached {
            // Report the detach to metad before exiting, so that the next run finds the volume free.
            self.metad.detach(self.grant.epoch);
            out.push(EngineEvent::Stopped);
        }
    }
}

impl Engine for VolumeEngine {
    const NAME: &'static str = "volume";

    fn credentials(&self) -> Credentials {
        self.credentials.clone()
    }

    fn connections(&self) -> u32 {
        1
    }

    fn start(&mut self, io: &mut dyn Driver, out: &mut Vec<EngineEvent>) {
        if let Err(fault) = self.volumes.attach(io, &self.grant) {
            out.push(EngineEvent::Failed(fault.to_string()));
        }
    }

    fn submit(&mut self, io: &mut dyn Driver, io_request: IoRequest) -> Result<(), IoRequest> {
        let IoRequest {
            slot,
            lba,
            blocks,
            payload,
        } = io_request;
        let range = BlockRange::new(Lba(lba), Blocks(blocks)).expect("inside the volume");
        let op = match payload {
            Payload::Read(into) => HostOp::Read { range, into },
            Payload::Write(data) => HostOp::Write {
                range,
                data,
                fua: false,
            },
            Payload::Flush => HostOp::Flush,
        };
        let id = u64::from(slot);
        let request = HostRequest {
            volume: self.grant.volume,
            id,
            op,
        };
        self.volumes.submit(io, request).map_err(|refused| {
            let payload = match refused.request.op {
                HostOp::Read { into, .. } => Payload::Read(into),
                HostOp::Write { data, .. } => Payload::Write(data),
                HostOp::Flush => Payload::Flush,
                HostOp::Discard { .. }
                | HostOp::Zero { .. }
                | HostOp::MarkLost { .. }
                | HostOp::Changes { .. } => {
                    unreachable!("the load never sends this request")
                }
            };
            IoRequest {
                slot,
                lba,
                blocks,
                payload,
            }
        })
    }

    fn on_completion(
        &mut self,
        io: &mut dyn Driver,
        completion: Completion,
        out: &mut Vec<EngineEvent>,
    ) {
        let mut events = std::mem::take(&mut self.events);
        self.volumes.on_completion(io, completion, &mut events);
        self.take_events(events, out);
    }

    fn on_doorbell(&mut self, io: &mut dyn Driver, out: &mut Vec<EngineEvent>) {
        while let Some(message) = self.mailbox.recv() {
            match message {
                MetadMessage::Answer(answer) => self.volumes.on_metad(io, answer),
                MetadMessage::Generations(generations) => {
                    if generations.pending().is_some() {
                        out.push(EngineEvent::SnapshotBegan);
                    }
                    let volume = self.grant.volume;
                    self.volumes.set_generations(io, volume, generations);
                }
                MetadMessage::Slices(volume, slices) => {
                    self.volumes.set_slices(io, volume, slices);
                }
            }
        }
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver, out: &mut Vec<EngineEvent>) {
        let mut events = std::mem::take(&mut self.events);
        self.volumes.on_iteration_end(io, &mut events);
        self.take_events(events, out);
    }

    fn stop(&mut self, io: &mut dyn Driver, out: &mut Vec<EngineEvent>) {
        if self.detached || !self.volumes.detach(io, self.grant.volume) {
            self.metad.detach(self.grant.epoch);
            out.push(EngineEvent::Stopped);
        }
    }
}
