//! Bounds on what unauthenticated peers can occupy: connections, and lines of the log.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;

/// The maximum number of unauthenticated connections that are served at once.
const SLOTS_MAX: usize = 64;
/// The maximum number of those from one address.
const SLOTS_PER_ADDRESS_MAX: usize = 32;
/// The maximum number of connections that wait for their first byte or for a slot.
const WAITING_MAX: usize = 1024;
/// The maximum number of connections that a follower relays. The other half of its connections stays available.
const RELAYS_MAX: usize = crate::server::CONNECTIONS_MAX / 2;
/// The maximum number of those from one address.
const RELAYS_PER_ADDRESS_MAX: usize = 64;
/// The number of remembered addresses of members.
const MEMBER_ADDRESSES_MAX: usize = 16;
/// The interval between two log lines about one address.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of addresses that are logged in one such interval.
const LOGGED_ADDRESSES_MAX: usize = 256;

/// A semaphore for each key. It exists only while it is in use.
#[derive(Debug)]
pub(super) struct Quota<K> {
    permits: usize,
    of: RefCell<BTreeMap<K, Weak<Semaphore>>>,
    /// The size of the map at which its unused entries are removed.
    prune_at: Cell<usize>,
}

impl<K: Ord> Quota<K> {
    pub(super) const fn new(permits: usize) -> Self {
        Self {
            permits,
            of: RefCell::new(BTreeMap::new()),
            prune_at: Cell::new(0),
        }
    }

    pub(super) fn of(&self, key: K) -> Arc<Semaphore> {
        let mut all = self.of.borrow_mut();
        if let Some(semaphore) = all.get(&key).and_then(Weak::upgrade) {
            return semaphore;
        }
        if all.len() >= self.prune_at.get() {
            all.retain(|_, semaphore| semaphore.strong_count() > 0);
            self.prune_at.set(2 * all.len());
        }
        let semaphore = Arc::new(Semaphore::new(self.permits));
        all.insert(key, Arc::downgrade(&semaphore));
        semaphore
    }
}

/// The slots for unauthenticated connections, and the connections that wait for one.
#[derive(Debug)]
pub(super) struct Slots {
    all: Arc<Semaphore>,
    by_address: Quota<IpAddr>,
    /// Separate slots for each address of a member. They do not count towards `all`.
    by_member: Quota<IpAddr>,
    /// The newest is last.
    member_addresses: RefCell<VecDeque<IpAddr>>,
    /// By connection ID, which increases. Dropping a sender closes its connection.
    waiting: RefCell<BTreeMap<u64, oneshot::Sender<()>>>,
}

/// Removes a connection from those that wait.
struct Waiting<'a>(&'a Slots, u64);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.borrow_mut().remove(&self.1);
    }
}

impl Slots {
    pub(super) fn new() -> Self {
        Self {
            all: Arc::new(Semaphore::new(SLOTS_MAX)),
            by_address: Quota::new(SLOTS_PER_ADDRESS_MAX),
            by_member: Quota::new(SLOTS_PER_ADDRESS_MAX),
            member_addresses: RefCell::default(),
            waiting: RefCell::default(),
        }
    }

    pub(super) fn add_member(&self, address: IpAddr) {
        let address = address.to_canonical();
        let mut known = self.member_addresses.borrow_mut();
        known.retain(|other| *other != address);
        known.push_back(address);
        if known.len() > MEMBER_ADDRESSES_MAX {
            known.pop_front();
        }
    }

    pub(super) fn is_member(&self, address: IpAddr) -> bool {
        let known = self.member_addresses.borrow();
        known.contains(&address.to_canonical())
    }

    /// Counts a connection as waiting until `ready` completes. Fails if too many newer connections wait, so that silent
    /// peers cannot keep others out.
    pub(super) async fn wait<T>(
        &self,
        id: u64,
        ready: impl Future<Output = T>,
    ) -> Result<T, String> {
        let (keep, evicted) = oneshot::channel();
        let _waiting = Waiting(self, id);
        self.waiting.borrow_mut().insert(id, keep);
        if self.waiting.borrow().len() > WAITING_MAX {
            self.waiting.borrow_mut().pop_first();
        }
        tokio::select! {
            biased;
            ready = ready => Ok(ready),
            _ = evicted => Err(format!("{WAITING_MAX} newer connections are waiting to be authenticated")),
        }
    }

    /// Waits for a slot. The claim to be a member counts only if the connection comes from a member's address.
    pub(super) async fn acquire(
        &self,
        address: IpAddr,
        claims_to_be_member: bool,
    ) -> Vec<OwnedSemaphorePermit> {
        let address = address.to_canonical();
        let is_member = claims_to_be_member && self.is_member(address);
        let needed = match is_member {
            true => vec![self.by_member.of(address)],
            false => vec![self.by_address.of(address), Arc::clone(&self.all)],
        };
        let mut permits = Vec::new();
        for semaphore in needed {
            permits.push(semaphore.acquire_owned().await.expect("it is never closed"));
        }
        permits
    }
}

/// Bounds the connections that a follower relays, whose callers it does not authenticate.
#[derive(Debug)]
pub(crate) struct Relays {
    all: Arc<Semaphore>,
    by_address: Quota<IpAddr>,
}

impl Relays {
    pub(super) fn new() -> Self {
        Self {
            all: Arc::new(Semaphore::new(RELAYS_MAX)),
            by_address: Quota::new(RELAYS_PER_ADDRESS_MAX),
        }
    }

    pub(crate) fn try_acquire(&self, address: IpAddr) -> Result<[OwnedSemaphorePermit; 2], String> {
        let own = self
            .by_address
            .of(address.to_canonical())
            .try_acquire_owned();
        let own = own.map_err(|_| {
            format!(
                "this member already relays {RELAYS_PER_ADDRESS_MAX} connections from its address"
            )
        })?;
        let shared = Arc::clone(&self.all).try_acquire_owned();
        let shared =
            shared.map_err(|_| format!("this member already relays {RELAYS_MAX} connections"))?;
        Ok([own, shared])
    }
}

/// Remembers when each address was last logged.
#[derive(Debug, Default)]
pub(super) struct Throttle(RefCell<BTreeMap<IpAddr, Instant>>);

impl Throttle {
    pub(super) fn allows(&self, address: IpAddr, now: Instant) -> bool {
        let mut logged = self.0.borrow_mut();
        logged.retain(|_, at| now < *at + LOG_INTERVAL);
        let is_allowed = !logged.contains_key(&address) && logged.len() < LOGGED_ADDRESSES_MAX;
        if is_allowed {
            logged.insert(address, now);
        }
        is_allowed
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use futures::FutureExt as _;

    fn address(last: u8) -> IpAddr {
        [127, 0, 0, last].into()
    }

    #[test]
    fn other_peers_cannot_take_the_slots_of_a_member() {
        let slots = Slots::new();
        slots.add_member(address(9));
        let take = |from, as_member| slots.acquire(address(from), as_member).now_or_never();
        let take_all = |from| {
            std::iter::from_fn(|| take(from, true))
                .take(100)
                .collect::<Vec<_>>()
        };
        let (first, second) = (take_all(1), take_all(2));
        assert_eq!((first.len(), second.len()), (32, 32));
        assert!(take(3, false).is_none() && take(9, false).is_none());
        assert!(take(9, true).is_some());
        drop(first);
        assert!(take(3, false).is_some() && take(2, false).is_none());
    }

    #[test]
    fn the_oldest_waiting_connection_makes_way() {
        let slots = Slots::new();
        let wait = |id| Box::pin(slots.wait(id, std::future::pending::<()>()));
        let mut all: Vec<_> = (0..).map(wait).take(WAITING_MAX + 1).collect();
        assert!(all.iter_mut().all(|one| one.now_or_never().is_none()));
        let closed = all.iter_mut().map(|one| one.now_or_never().is_some());
        let closed: Vec<usize> = (0..)
            .zip(closed)
            .filter(|(_, is)| *is)
            .map(|(i, _)| i)
            .collect();
        assert_eq!(closed, [0]);
        drop(all);
        assert!(slots.waiting.borrow().is_empty());
    }

    #[test]
    fn an_address_is_logged_once_a_minute() {
        let (throttle, now) = (Throttle::default(), Instant::now());
        assert!(throttle.allows(address(1), now) && throttle.allows(address(2), now));
        assert!(!throttle.allows(address(1), now + LOG_INTERVAL / 2));
        assert!(throttle.allows(address(1), now + LOG_INTERVAL));
    }
}
