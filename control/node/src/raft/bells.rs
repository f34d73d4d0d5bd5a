//! Per-daemon watch channels: a commit wakes only the daemons whose desired state it changed.

use control_api::Reporter;
use control_state::Woken;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::watch;

/// A watch channel that gets a new number whenever one daemon's desired state may have changed.
pub(crate) type Bell = watch::Sender<u64>;

/// The channels of all daemons that are watching, or have watched. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Bells {
    of: Rc<RefCell<BTreeMap<Reporter, Rc<Bell>>>>,
    /// Signals all servers that a host or server was added or removed.
    pub(crate) admissions: Rc<Bell>,
    /// The last number that was sent on any channel.
    last: Rc<Cell<u64>>,
}

impl Default for Bells {
    fn default() -> Self {
        Self {
            of: Rc::default(),
            admissions: Rc::new(Bell::new(0)),
            last: Rc::default(),
        }
    }
}

impl Bells {
    /// Returns a daemon's channel, and creates it if needed. The caller must check that the daemon exists.
    pub(crate) fn of(&self, daemon: Reporter) -> Rc<Bell> {
        let mut all = self.of.borrow_mut();
        let new = || Rc::new(Bell::new(self.next()));
        Rc::clone(all.entry(daemon).or_insert_with(new))
    }

    fn next(&self) -> u64 {
        self.last.set(self.last.get() + 1);
        self.last.get()
    }

    /// Signals the daemons whose desired state a log entry may have changed.
    pub(super) fn ring(&self, woken: &Woken) {
        let all = self.of.borrow();
        let servers = woken.servers.iter().map(|id| Reporter::Server(*id));
        let hosts = woken.hosts.iter().map(|id| Reporter::Host(*id));
        for daemon in servers.chain(hosts) {
            if let Some(bell) = all.get(&daemon) {
                bell.send_replace(self.next());
            }
        }
        if woken.admissions {
            self.admissions.send_replace(self.next());
        }
    }

    /// Signals all daemons, and drops the channels that no watch is using.
    pub(super) fn ring_all(&self) {
        let mut all = self.of.borrow_mut();
        all.retain(|_, bell| Rc::strong_count(bell) > 1);
        for bell in all.values().chain([&self.admissions]) {
            bell.send_replace(self.next());
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::ServerId;

    #[test]
    fn a_commit_signals_only_the_affected_daemons() {
        let bells = Bells::default();
        let [first, second] = [1, 2].map(|id| bells.of(Reporter::Server(ServerId(id))));
        let mut woken = Woken {
            servers: [ServerId(1), ServerId(3)].into(),
            ..Woken::default()
        };
        let all = [&first, &second, &bells.admissions];
        let mut heard = all.map(|bell| bell.subscribe());
        let mut rang = || {
            heard.each_mut().map(|bell| {
                let rang = bell.has_changed().unwrap();
                bell.mark_unchanged();
                rang
            })
        };
        bells.ring(&woken);
        assert_eq!(rang(), [true, false, false]);
        woken.admissions = true;
        bells.ring(&woken);
        assert_eq!(rang(), [true, false, true]);
        bells.ring_all();
        assert_eq!(rang(), [true; 3]);
        assert_eq!(rang(), [false; 3]);
    }
}
