//! The engine of `ubs-bench target`: sends IO directly to a namespace of an NVMe/TCP target, with our initiator.

use super::{Engine, EngineEvent, IoRequest, OWNER_INITIATOR, Payload};
use crate::identity::IdentityOption;
use clap::Args;
use nvmf::initiator::{AssociationId, Config, Failure, Initiator, InitiatorEvent, Reply, Request};
use nvmf::proto::identify::{IdentifyNamespace, cns};
use reactor::{Completion, Driver};
use reactor_tls::Credentials;
use std::net::SocketAddr;
use zerocopy::FromBytes;

/// The `user` value of the initial Identify command.
const IDENTIFY: u64 = u64::MAX;

/// The namespace to test, and how to connect to it.
#[derive(Clone, Debug, Args)]
pub(crate) struct TargetOptions {
    /// Connect to the target at this address
    #[arg(value_name = "ADDRESS:PORT")]
    pub(crate) address: SocketAddr,
    /// Connect to the subsystem with this NQN
    #[arg(long)]
    pub(crate) nqn: String,
    #[command(flatten)]
    pub(crate) identity: IdentityOption,
    /// Use the namespace with this ID
    #[arg(long, default_value_t = 1)]
    pub(crate) nsid: u32,
    /// Identify as the host with this NQN
    #[arg(long, default_value = "nqn.2026-01.io.ublkstor:clientd:ubs-bench")]
    pub(crate) host_nqn: String,
    /// Open this many associations, each with one IO queue
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) connections: u32,
    /// Enable or disable header digests. They are enabled by default
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) hdgst: Option<bool>,
    /// Enable or disable data digests. They are enabled by default
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) ddgst: Option<bool>,
}

#[derive(Debug)]
pub(crate) struct TargetEngine {
    options: TargetOptions,
    initiator: Initiator,
    associations: Vec<AssociationId>,
    ready: u32,
    lost: u32,
    stopping: bool,
    events: Vec<InitiatorEvent>,
}

impl TargetEngine {
    /// Creates an engine for `iodepth` concurrent requests.
    pub(crate) fn new(options: TargetOptions, iodepth: u32) -> Self {
        let mut config = Config::new(OWNER_INITIATOR, options.host_nqn.clone(), [0xbe; 16]);
        let depth = iodepth.div_ceil(options.connections).clamp(2, 256);
        config.queue_depth = u16::try_from(depth).expect("clamped");
        config.header_digest = options.hdgst;
        config.data_digest = options.ddgst;
        Self {
            initiator: Initiator::new(config),
            options,
            associations: Vec::new(),
            ready: 0,
            lost: 0,
            stopping: false,
            events: Vec::new(),
        }
    }

    fn on_event(&mut self, io: &mut dyn Driver, event: InitiatorEvent, out: &mut Vec<EngineEvent>) {
        match event {
            InitiatorEvent::Ready { association, .. } => {
                self.ready += 1;
                if self.ready == self.options.connections {
                    let (nsid, cns) = (self.options.nsid, cns::NAMESPACE);
                    let identify = Request::Identify { nsid, cns };
                    let submitted = self.initiator.submit(io, association, IDENTIFY, identify);
                    submitted.expect("nothing is in flight");
                }
            }
            InitiatorEvent::Done {
                user: IDENTIFY,
                result,
                ..
            } => out.push(self.size(result)),
            InitiatorEvent::Done {
                user,
                request,
                result,
                ..
            } => {
                out.push(done(user, request, result));
            }
            InitiatorEvent::Lost { reason, .. } => {
                self.lost += 1;
                if !self.stopping {
                    let address = self.options.address;
                    out.push(EngineEvent::Failed(format!("{address}: {reason}")));
                } else if self.lost == self.options.connections {
                    out.push(EngineEvent::Stopped);
                }
            }
            InitiatorEvent::NamespacesChanged { .. } | InitiatorEvent::Stopping { .. } => {}
        }
    }

    fn size(&self, result: Result<Reply, Failure>) -> EngineEvent {
        let nsid = self.options.nsid;
        let reply = match result {
            Ok(reply) => reply,
            Err(failure) => {
                return EngineEvent::Failed(format!("cannot identify namespace {nsid}: {failure}"));
            }
        };
        let found = IdentifyNamespace::ref_from_bytes(&reply.data).expect("4096 bytes");
        let (size_blocks, shift) = (found.nsze.get(), found.lbaf0_lbads);
        match (size_blocks, shift) {
            // The NVMe specification has the target report size zero for an inactive namespace.
            (0, _) => EngineEvent::Failed(format!("there is no namespace {nsid}")),
            (size_blocks, 12) => EngineEvent::Ready { size_blocks },
            (_, shift) => EngineEvent::Failed(format!(
                "namespace {nsid} has blocks of 2^{shift} bytes; blocks of 4096 are needed"
            )),
        }
    }
}

fn done(user: u64, request: Request, result: Result<Reply, Failure>) -> EngineEvent {
    let payload = match request {
        Request::Read { into, .. } => Payload::Read(into),
        Request::Write { data, .. } => Payload::Write(data),
        Request::Flush { .. } => Payload::Flush,
        Request::WriteZeroes { .. }
        | Request::Deallocate { .. }
        | Request::Vendor { .. }
        | Request::Identify { .. } => unreachable!("never sent"),
    };
    EngineEvent::Done {
        slot: u32::try_from(user).expect("a slot"),
        payload,
        fault: result.err().map(|failure| failure.to_string()),
    }
}

impl Engine for TargetEngine {
    const NAME: &'static str = "target";

    fn credentials(&self) -> Credentials {
        self.options.identity.for_target()
    }

    fn connections(&self) -> u32 {
        self.options.connections
    }

    fn start(&mut self, io: &mut dyn Driver, _out: &mut Vec<EngineEvent>) {
        for _ in 0..self.options.connections {
            let to = self.options.address;
            let association = self.initiator.connect(io, to, &self.options.nqn);
            self.associations.push(association);
        }
    }

    fn submit(&mut self, io: &mut dyn Driver, io_request: IoRequest) -> Result<(), IoRequest> {
        let IoRequest {
            slot,
            lba,
            blocks,
            payload,
        } = io_request;
        let association = self.associations[(slot % self.options.connections) as usize];
        let (nsid, slba) = (self.options.nsid, lba);
        let request = match payload {
            Payload::Flush => Request::Flush { nsid },
            Payload::Read(into) => Request::Read {
                nsid,
                slba,
                blocks,
                into,
                tag: 0,
            },
            Payload::Write(data) => {
                let (fua, tag) = (false, 0);
                Request::Write {
                    nsid,
                    slba,
                    blocks,
                    fua,
                    data,
                    tag,
                }
            }
        };
        let submitted = self
            .initiator
            .submit(io, association, u64::from(slot), request);
        submitted.map_err(|request| {
            let EngineEvent::Done { payload, .. } =
                done(u64::from(slot), request, Ok(Reply::default()))
            else {
                unreachable!("every request has a payload")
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
        self.initiator.on_completion(io, completion, &mut events);
        for event in events.drain(..) {
            self.on_event(io, event, out);
        }
        self.events = events;
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver, _out: &mut Vec<EngineEvent>) {
        self.initiator.on_iteration_end(io);
    }

    fn stop(&mut self, io: &mut dyn Driver, out: &mut Vec<EngineEvent>) {
        self.stopping = true;
        for association in &self.associations {
            self.initiator.abort(io, *association);
        }
        if self.initiator.is_idle() {
            out.push(EngineEvent::Stopped);
        }
    }
}
