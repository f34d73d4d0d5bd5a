//! A one-shot NVMe/TCP client: it connects to a target, sends one command and disconnects. It is for programs
//! that do nothing else in the meantime.

use super::{AssociationId, Config, Failure, Initiator, InitiatorEvent, Reply, Request};
use crate::proto::host::LostReason;
use crate::proto::status::Status;
use reactor::{App, Completion, Driver};
use std::net::SocketAddr;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OneShotError {
    /// The association could not be set up or was lost. The command may or may not have been executed.
    #[error("does not answer ({0:?})")]
    Lost(LostReason),
    #[error("refused it with status {0}")]
    Refused(Status),
}

impl OneShotError {
    /// Returns whether a message was corrupted in transit, so that a retry is likely to succeed.
    pub fn is_digest_error(self) -> bool {
        match self {
            Self::Lost(reason) => reason.is_digest_error(),
            Self::Refused(status) => status == Status::TRANSIENT_TRANSPORT,
        }
    }
}

/// A reactor app that runs until its one command completes. The timeouts in its [`Config`] bound the wait.
#[derive(Debug)]
pub struct OneShot {
    initiator: Initiator,
    owner: u8,
    association: AssociationId,
    /// The request, held until the association is ready.
    request: Option<Request>,
    result: Option<Result<Reply, OneShotError>>,
    events: Vec<InitiatorEvent>,
}

impl OneShot {
    pub fn begin(
        io: &mut dyn Driver,
        config: Config,
        (address, subsystem_nqn): (SocketAddr, &str),
        request: Request,
    ) -> Self {
        let owner = config.owner;
        let mut initiator = Initiator::new(config);
        let association = initiator.connect(io, address, subsystem_nqn);
        Self {
            initiator,
            owner,
            association,
            request: Some(request),
            result: None,
            events: Vec::new(),
        }
    }

    /// Returns the command's result. Panics if the reactor has not finished.
    pub fn result(self) -> Result<Reply, OneShotError> {
        self.result
            .expect("the reactor runs until there is a result")
    }

    fn on_event(&mut self, io: &mut dyn Driver, event: InitiatorEvent) {
        match event {
            InitiatorEvent::Ready { association, .. } => {
                if let Some(request) = self.request.take() {
                    let taken = self.initiator.submit(io, association, 0, request);
                    assert!(taken.is_ok(), "a new association accepts one command");
                }
            }
            InitiatorEvent::Done { result, .. } => {
                self.result = match result {
                    Ok(reply) => Some(Ok(reply)),
                    Err(Failure::Status(status)) => Some(Err(OneShotError::Refused(status))),
                    // The `Lost` event that follows has the reason.
                    Err(Failure::ConnectionLost) => return,
                };
                self.initiator.abort(io, self.association);
            }
            InitiatorEvent::Lost { reason, .. } => {
                self.result.get_or_insert(Err(OneShotError::Lost(reason)));
            }
            InitiatorEvent::NamespacesChanged { .. } | InitiatorEvent::Stopping { .. } => {}
        }
    }
}

impl App for OneShot {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        assert_eq!(
            completion.token.owner, self.owner,
            "the completion belongs to another owner"
        );
        let mut events = std::mem::take(&mut self.events);
        self.initiator.on_completion(io, completion, &mut events);
        for event in events.drain(..) {
            self.on_event(io, event);
        }
        self.events = events;
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.initiator.on_iteration_end(io);
    }

    fn is_finished(&self) -> bool {
        self.result.is_some() && self.initiator.is_idle()
    }
}
