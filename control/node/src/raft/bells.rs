//! Who waits for news of his list is woken by those alone.

use control_api::Reporter;
use control_state::Woken;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::watch;

/// Rings when the list of one daemon may have changed; has another number then.
pub(crate) type Bell = watch::Sender<u64>;

/// Those of all daemons that somebody waits for, or has waited for. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Bells {
    of: Rc<RefCell<BTreeMap<Reporter, Rc<Bell>>>>,
    /// Rings for all servers: another host or server is known, or is not any more.
    pub(crate) admissions: Rc<Bell>,
    /// The last number.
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
    /// That of a daemon which exists.
    pub(crate) fn of(&self, daemon: Reporter) -> Rc<Bell> {
        let mut all = self.of.borrow_mut();
        let new = || Rc::new(Bell::new(self.next()));
        Rc::clone(all.entry(daemon).or_insert_with(new))
    }

    fn next(&self) -> u64 {
        self.last.set(self.last.get() + 1);
        self.last.get()
    }

    /// Rings for those whose list an entry of the log may have changed.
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

    /// Rings for everybody, and forgets who is gone.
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
    fn a_bell_rings_for_its_daemon_alone() {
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
