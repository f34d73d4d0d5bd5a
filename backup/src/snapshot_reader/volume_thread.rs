//! Runs the replication client of one volume on a reactor in its own thread, which takes requests from async code.

use super::connector::Connector;
use super::ring;
use nvmf::initiator;
use reactor::{App, Completion, Driver, Mailbox, Token};
use tokio::sync::oneshot;
use volume::{GrantFault, VolumeEvent, Volumes, VolumesConfig};

const OWNER_VOLUMES: u8 = 1;
const OWNER_INITIATOR: u8 = 2;
const DOORBELL: Token = Token::of(3);

/// Turns the requests of a program into operations on its volume, and handles the volume's events.
pub trait Handler {
    type Request;

    fn on_request(&mut self, state: &mut ThreadState, io: &mut dyn Driver, request: Self::Request);

    /// Submits the requests that wait for a buffer, as long as buffers are free.
    fn submit_waiting(&mut self, state: &mut ThreadState, io: &mut dyn Driver);

    fn on_event(&mut self, state: &mut ThreadState, event: VolumeEvent);
}

/// The state that the thread shares with its [`Handler`].
#[derive(Debug)]
pub struct ThreadState {
    pub volumes: Volumes,
    /// Set by the handler. The thread then ends as soon as no operation is outstanding.
    pub finished: bool,
    connector: Connector,
}

impl ThreadState {
    /// Returns a clause for an error message that names a server that refused this program, or an empty string.
    pub fn refusal(&self) -> String {
        self.connector.refusal_by_any(&self.volumes)
    }
}

/// Receives the queue of the thread, or the reason why the thread could not start.
pub type Started<R> = oneshot::Sender<Result<Mailbox<R>, String>>;

/// Runs the reactor thread. Calls `open` to start attaching the volume, and serves requests until the handler has
/// finished. `slots` is the number of buffers of each size, and `requests_max` is the capacity of the queue.
pub fn serve<H: Handler>(
    connector: &Connector,
    host_id: [u8; 16],
    slots: [u32; 3],
    requests_max: usize,
    open: impl FnOnce(&mut Volumes, &mut dyn Driver) -> Result<(), GrantFault>,
    started: Started<H::Request>,
    handler: H,
) {
    let driver = ring::driver(slots).and_then(|mut driver| {
        let doorbell = driver.doorbell(DOORBELL).map_err(|e| e.to_string())?;
        Ok((driver, doorbell))
    });
    let (mut driver, doorbell) = match driver {
        Ok(driver) => driver,
        Err(reason) => return drop(started.send(Err(reason))),
    };
    let host_nqn = connector.host_nqn().to_owned();
    let volumes = Volumes::new(VolumesConfig {
        owner: OWNER_VOLUMES,
        initiator: initiator::Config::new(OWNER_INITIATOR, host_nqn, host_id),
        seed: u64::from_le_bytes(host_id[..8].try_into().expect("eight bytes")),
    });
    let requests = Mailbox::new(requests_max, doorbell);
    let mut thread = connector.start(&mut driver, |_| Thread {
        handler,
        state: ThreadState {
            volumes,
            finished: false,
            connector: connector.clone(),
        },
        requests: requests.clone(),
        events: Vec::new(),
    });
    let opened = thread.with_io(&mut driver, |app, io| open(&mut app.state.volumes, io));
    if let Err(fault) = opened {
        return drop(started.send(Err(fault.to_string())));
    }
    drop(started.send(Ok(requests)));
    driver.run(&mut thread);
}

struct Thread<H: Handler> {
    handler: H,
    state: ThreadState,
    requests: Mailbox<H::Request>,
    events: Vec<VolumeEvent>,
}

impl<H: Handler> App for Thread<H> {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        if completion.token.owner == DOORBELL.owner {
            while let Some(request) = self.requests.recv() {
                self.handler.on_request(&mut self.state, io, request);
            }
        } else {
            let volumes = &mut self.state.volumes;
            volumes.on_completion(io, completion, &mut self.events);
        }
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        loop {
            self.handler.submit_waiting(&mut self.state, io);
            self.state.volumes.on_iteration_end(io, &mut self.events);
            if self.events.is_empty() {
                return;
            }
            for event in self.events.drain(..) {
                self.handler.on_event(&mut self.state, event);
            }
        }
    }

    fn is_finished(&self) -> bool {
        self.state.finished && self.state.volumes.is_idle()
    }
}
