//! A volume that a program uses now and then: its reactor has a thread of its own, which takes orders from others.

use super::ring;
use nvmf::initiator;
use reactor::{App, Completion, Driver, Mailbox, Token};
use tokio::sync::oneshot;
use volume::{GrantFault, VolumeEvent, Volumes, VolumesConfig};

const ROOM_VOLUMES: u8 = 1;
const ROOM_INITIATOR: u8 = 2;
const BELL: Token = Token::of(3);

/// What a program wants of its volume.
pub trait Clerk {
    type Order;

    fn on_order(&mut self, desk: &mut Desk, io: &mut dyn Driver, order: Self::Order);

    /// Begins what waits for memory, as far as there is some.
    fn feed(&mut self, desk: &mut Desk, io: &mut dyn Driver);

    fn on_event(&mut self, desk: &mut Desk, event: VolumeEvent);
}

/// What a [`Clerk`] works with.
#[derive(Debug)]
pub struct Desk {
    pub volumes: Volumes,
    /// Nothing more is wanted of it.
    pub over: bool,
}

/// How orders reach the thread, or one sentence why it has ended.
pub type Started<O> = oneshot::Sender<Result<Mailbox<O>, String>>;

/// The thread: serves orders, so many at a time, until the volume is let go. `open` begins with it.
pub fn serve<C: Clerk>(
    (host_nqn, host_id): (String, [u8; 16]),
    (slots, orders_max): ([u32; 3], usize),
    open: impl FnOnce(&mut Volumes, &mut dyn Driver) -> Result<(), GrantFault>,
    started: Started<C::Order>,
    clerk: C,
) {
    let driver = ring::driver(slots).and_then(|mut driver| {
        let bell = driver.doorbell(BELL).map_err(|e| e.to_string())?;
        Ok((driver, bell))
    });
    let (mut driver, bell) = match driver {
        Ok(driver) => driver,
        Err(why) => return drop(started.send(Err(why))),
    };
    let mut volumes = Volumes::new(VolumesConfig {
        room: ROOM_VOLUMES,
        initiator: initiator::Config::new(ROOM_INITIATOR, host_nqn, host_id),
        seed: u64::from_le_bytes(host_id[..8].try_into().expect("eight bytes")),
    });
    if let Err(fault) = open(&mut volumes, &mut driver) {
        return drop(started.send(Err(fault.to_string())));
    }
    let orders = Mailbox::new(orders_max, bell);
    drop(started.send(Ok(orders.clone())));
    driver.run(&mut Office {
        clerk,
        desk: Desk {
            volumes,
            over: false,
        },
        orders,
        events: Vec::new(),
    });
}

struct Office<C: Clerk> {
    clerk: C,
    desk: Desk,
    orders: Mailbox<C::Order>,
    events: Vec<VolumeEvent>,
}

impl<C: Clerk> App for Office<C> {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        if completion.token.room == BELL.room {
            while let Some(order) = self.orders.recv() {
                self.clerk.on_order(&mut self.desk, io, order);
            }
        } else {
            let volumes = &mut self.desk.volumes;
            volumes.on_completion(io, completion, &mut self.events);
        }
    }

    fn on_turn_end(&mut self, io: &mut dyn Driver) {
        loop {
            self.clerk.feed(&mut self.desk, io);
            self.desk.volumes.on_turn_end(io, &mut self.events);
            if self.events.is_empty() {
                return;
            }
            for event in self.events.drain(..) {
                self.clerk.on_event(&mut self.desk, event);
            }
        }
    }

    fn is_finished(&self) -> bool {
        self.desk.over && self.desk.volumes.is_idle()
    }
}
