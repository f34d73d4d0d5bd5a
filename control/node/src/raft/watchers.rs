//! Per-daemon watch channels: a commit wakes only the daemons whose desired state it changed.

use control_api::Reporter;
use control_state::Woken;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::watch;

/// A watch channel that gets a new number whenever one daemon's desired state may have changed.
pub(crate) type WatchChannel = watch::Sender<u64>;

/// The channels of all daemons that are watching, or have watched. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Watchers {
    of: Rc<RefCell<BTreeMap<Reporter, Rc<WatchChannel>>>>,
    /// Signals all servers that a host or server was added or removed.
    pub(crate) admissions: Rc<WatchChannel>,
    /// Signals that the security mode, the cluster keys or the revocations changed.
    pub(crate) security: Rc<WatchChannel>,
    /// The last number that was sent on any channel.
    last: Rc<Cell<u64>>,
}

impl Default for Watchers {
    fn default() -> Self {
        Self {
            of: Rc::default(),
            admissions: Rc::new(WatchChannel::new(0)),
            security: Rc::new(WatchChannel::new(0)),
            last: Rc::default(),
        }
    }
}

impl Watchers {
    /// Returns a daemon's channel, and creates it if needed. The caller must check that the daemon exists.
    pub(crate) fn of(&self, daemon: Reporter) -> Rc<WatchChannel> {
        let mut all = self.of.borrow_mut();
        let new = || Rc::new(WatchChannel::new(self.next()));
        Rc::clone(all.entry(daemon).or_insert_with(new))
    }

    fn next(&self) -> u64 {
        self.last.set(self.last.get() + 1);
        self.last.get()
    }

    /// Signals the daemons whose desired state a log entry may have changed.
    pub(super) fn notify(&self, woken: &Woken) {
        let all = self.of.borrow();
        let servers = woken.servers.iter().map(|id| Reporter::Server(*id));
        let hosts = woken.hosts.iter().map(|id| Reporter::Host(*id));
        for daemon in servers.chain(hosts) {
            if let Some(channel) = all.get(&daemon) {
                channel.send_replace(self.next());
            }
        }
        if woken.admissions {
            self.admissions.send_replace(self.next());
        }
        if woken.security {
            self.security.send_replace(self.next());
        }
    }

    /// Signals all daemons, and drops the channels that no watch is using.
    pub(super) fn notify_all(&self) {
        let mut all = self.of.borrow_mut();
        all.retain(|_, channel| Rc::strong_count(channel) > 1);
        for channel in all.values().chain([&self.admissions, &self.security]) {
            channel.send_replace(self.next());
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::ServerId;

    #[test]
    fn a_commit_signals_only_the_affected_daemons() {
        let watchers = Watchers::default();
        let [first, second] = [1, 2].map(|id| watchers.of(Reporter::Server(ServerId(id))));
        let mut woken = Woken {
            servers: [ServerId(1), ServerId(3)].into(),
            ..Woken::default()
        };
        let all = [&first, &second, &watchers.admissions];
        let mut receivers = all.map(|channel| channel.subscribe());
        let mut changed = || {
            receivers.each_mut().map(|channel| {
                let changed = channel.has_changed().unwrap();
                channel.mark_unchanged();
                changed
            })
        };
        watchers.notify(&woken);
        assert_eq!(changed(), [true, false, false]);
        woken.admissions = true;
        watchers.notify(&woken);
        assert_eq!(changed(), [true, false, true]);
        watchers.notify_all();
        assert_eq!(changed(), [true; 3]);
        assert_eq!(changed(), [false; 3]);
    }
}
