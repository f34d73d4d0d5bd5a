//! Sends given commands to one slice with the real NVMe/TCP initiator, and records the answers.

use nvmf::initiator::{AssociationId, Config, Failure, Initiator, InitiatorEvent, Request};
use nvmf::proto::host::LostReason;
use nvmf::proto::status::Status;
use reactor::{App, Completion, Driver};
use shardmap::dirty::RegionSet;
use shardmap::units::{BLOCK_BYTES, Epoch, Generation, Nsid, VolumeId};
use slice::wire::Opener;
use std::collections::VecDeque;
use std::net::SocketAddr;

/// The Identify command that describes the controller.
const CNS_CONTROLLER: u8 = 1;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum ProbeCommand {
    Identify,
    ShowTicket(Vec<u8>),
    ReadGenerations,
    /// Reads the first block of a snapshot.
    Read(Generation),
    Open(VolumeId, Epoch),
    Flush,
    BeginGeneration(Generation),
    CompleteGeneration(Generation),
    AddMarks(RegionSet),
    Close,
}

#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) command: ProbeCommand,
    /// The server must refuse the command.
    pub(super) is_forbidden: bool,
}

/// Uses one association, and sends one command at a time.
pub(super) struct Probe {
    initiator: Initiator,
    association: AssociationId,
    nsid: Nsid,
    is_ready: bool,
    in_flight: Option<Attempt>,
    pub(super) queued: VecDeque<Attempt>,
    pub(super) answers: Vec<(Attempt, Result<(), Status>)>,
    pub(super) lost: Option<LostReason>,
}

impl Probe {
    pub(super) fn connect(
        io: &mut dyn Driver,
        config: Config,
        (address, subsystem_nqn): (SocketAddr, &str),
        nsid: Nsid,
    ) -> Self {
        let mut initiator = Initiator::new(config);
        Self {
            association: initiator.connect(io, address, subsystem_nqn),
            initiator,
            nsid,
            is_ready: false,
            in_flight: None,
            queued: VecDeque::new(),
            answers: Vec::new(),
            lost: None,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none() && self.queued.is_empty()
    }

    /// Allows the commands that have no answer yet to succeed.
    pub(super) fn allow_pending(&mut self) {
        let pending = self.in_flight.iter_mut().chain(&mut self.queued);
        pending.for_each(|attempt| attempt.is_forbidden = false);
    }

    fn request_of(&self, io: &dyn Driver, command: &ProbeCommand) -> Request {
        let nsid = self.nsid.0;
        let frame_of = |command: slice::Command<(), ()>| command.frame().expect("a vendor command");
        let frame = match command {
            ProbeCommand::Identify => {
                let cns = CNS_CONTROLLER;
                return Request::Identify { nsid: 0, cns };
            }
            ProbeCommand::Flush => return Request::Flush { nsid },
            ProbeCommand::Read(generation) => {
                return Request::Read {
                    nsid,
                    slba: 0,
                    blocks: 1,
                    into: io.arena().take(BLOCK_BYTES).expect("one buffer is free"),
                    tag: generation.0,
                };
            }
            ProbeCommand::ShowTicket(ticket) => slice::show_ticket::encode_request(ticket),
            ProbeCommand::ReadGenerations => frame_of(slice::Command::ReadGenerations),
            ProbeCommand::BeginGeneration(it) => frame_of(slice::Command::BeginGeneration(*it)),
            ProbeCommand::CompleteGeneration(it) => {
                frame_of(slice::Command::CompleteGeneration(*it))
            }
            ProbeCommand::AddMarks(it) => frame_of(slice::Command::AddMarks(it.clone())),
            ProbeCommand::Close => frame_of(slice::Command::CloseSlice),
            ProbeCommand::Open(volume, epoch) => {
                let mut frame = frame_of(slice::Command::OpenSlice { epoch: *epoch });
                let opener = Opener {
                    volume: *volume,
                    ticket: [0; 32],
                    known: None,
                };
                opener.add_to(&mut frame);
                frame
            }
        };
        Request::Vendor { nsid, frame }
    }

    fn on_event(&mut self, event: InitiatorEvent) {
        match event {
            InitiatorEvent::Ready { .. } => self.is_ready = true,
            InitiatorEvent::Done { result, .. } => {
                let attempt = self.in_flight.take().expect("a command was sent");
                match result {
                    Ok(_) => self.answers.push((attempt, Ok(()))),
                    Err(Failure::Status(status)) => self.answers.push((attempt, Err(status))),
                    Err(Failure::ConnectionLost) => self.is_ready = false,
                }
            }
            InitiatorEvent::Lost { reason, .. } => {
                (self.is_ready, self.lost) = (false, Some(reason))
            }
            InitiatorEvent::NamespacesChanged { .. } | InitiatorEvent::Stopping { .. } => {}
        }
    }
}

impl App for Probe {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        let mut events = Vec::new();
        self.initiator.on_completion(io, completion, &mut events);
        events.into_iter().for_each(|event| self.on_event(event));
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        if let Some(next) = self.queued.front()
            && self.is_ready
            && self.in_flight.is_none()
        {
            let request = self.request_of(io, &next.command);
            // The initiator returns the request if the association is ending.
            if self
                .initiator
                .submit(io, self.association, 0, request)
                .is_ok()
            {
                self.in_flight = self.queued.pop_front();
            }
        }
        self.initiator.on_iteration_end(io);
    }

    fn is_finished(&self) -> bool {
        false
    }
}
