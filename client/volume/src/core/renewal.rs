//! Decides when the client replaces its association with a server, because the association no longer matches the
//! security policy. This module performs no IO.
//!
//! The replacement is connected while the old association still carries IO. The old one is closed only if the new one
//! is closer to the policy, so a server that has no certificate yet costs no pause. The volumes then reopen their
//! slices as after any lost connection, and the next server follows when they have done so.
//!
//! ```text
//! Idle ──association is outdated──► Connecting ──replacement is better──► Reopening ──slices are open──► Idle
//!                                       └──replacement failed or is no better──► Idle, with a backoff for the server
//! ```

use shardmap::units::Moment;
use std::collections::BTreeMap;

/// The initial and the maximum backoff after a renewal that achieved nothing, in milliseconds.
const RETRY_MS: (u64, u64) = (250, 8_000);
/// How long the next server waits at most for the slices of the previous one to be reopened.
const REOPEN_TIMEOUT_MS: u64 = 2_000;
/// The interval at which the slices are checked during that wait.
const REOPEN_POLL_MS: u64 = 20;

/// The security that a program with a certificate wants for its associations. It must agree with the credentials of the
/// program's reactor, which perform the handshakes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathPolicy {
    /// Plaintext associations are closed at once.
    pub required: bool,
    pub encrypt: bool,
    /// A number that changes whenever the program's own certificate does.
    pub certificate: u64,
    /// The highest revoked certificate serial, by the UUID of the server.
    pub revoked: BTreeMap<[u8; 16], u64>,
}

/// The part of the policy that was in force when an association was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Offer {
    encrypt: bool,
    certificate: u64,
}

/// The result of a successful handshake with a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProvedServer {
    pub(crate) uuid: [u8; 16],
    pub(crate) serial: u64,
    pub(crate) encrypted: bool,
}

/// How an association is protected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Protection {
    pub(crate) offer: Option<Offer>,
    /// `None` for plaintext.
    pub(crate) peer: Option<ProvedServer>,
}

/// How well an association matches the policy, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Conformance {
    Forbidden,
    Plaintext,
    OldCertificate,
    OtherWire,
    Current,
}

impl PathPolicy {
    fn conformance(&self, protection: Protection) -> Conformance {
        let Some(peer) = protection.peer else {
            return match self.required {
                true => Conformance::Forbidden,
                false => Conformance::Plaintext,
            };
        };
        let revoked = self.revoked.get(&peer.uuid);
        if revoked.is_some_and(|serial| peer.serial <= *serial) {
            return Conformance::Forbidden;
        }
        let offer = protection.offer;
        let Some(offer) = offer.filter(|offer| offer.certificate == self.certificate) else {
            return Conformance::OldCertificate;
        };
        // An association that is clear although this end asked for encryption lies within one machine.
        if peer.encrypted == self.encrypt || (self.encrypt && offer.encrypt) {
            Conformance::Current
        } else {
            Conformance::OtherWire
        }
    }
}

/// A server whose association is ready and in use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Connected {
    pub(crate) server: usize,
    pub(crate) protection: Protection,
    /// Every volume that will reopen a slice on the server has a ticket.
    pub(crate) has_tickets: bool,
    /// Another server has refused the ticket of such a volume, so this one would probably refuse it too.
    pub(crate) has_refused_ticket: bool,
    /// An in-sync replica on the server has no session.
    pub(crate) is_reopening: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Connect a second association to the server. Ends in [`Renewal::on_replacement`].
    Connect(usize),
    /// Close the server's association, because the policy forbids it.
    Close(usize),
    /// Call [`Renewal::advance`] again at this time.
    WakeAt(Moment),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    Connecting(usize),
    Reopening {
        server: usize,
        until: Moment,
    },
}

#[derive(Clone, Copy, Debug)]
struct Backoff {
    pause_ms: u64,
    until: Moment,
}

#[derive(Debug, Default)]
pub(crate) struct Renewal {
    /// `None` while the program has no certificate.
    policy: Option<PathPolicy>,
    stage: Stage,
    backoffs: BTreeMap<usize, Backoff>,
}

impl Renewal {
    pub(crate) const fn has_policy(&self) -> bool {
        self.policy.is_some()
    }

    pub(crate) fn set_policy(&mut self, policy: PathPolicy) {
        if self.policy.as_ref() != Some(&policy) {
            self.backoffs.clear();
        }
        self.policy = Some(policy);
    }

    /// Returns the offer of an association that is started now.
    pub(crate) fn offer(&self) -> Option<Offer> {
        self.policy.as_ref().map(|policy| Offer {
            encrypt: policy.encrypt,
            certificate: policy.certificate,
        })
    }

    pub(crate) fn forbids(&self, protection: Protection) -> bool {
        let policy = self.policy.as_ref();
        policy.is_some_and(|policy| policy.conformance(protection) == Conformance::Forbidden)
    }

    /// Returns what to do now. The caller must call it again when the policy, a ticket or an association has changed.
    pub(crate) fn advance(&mut self, now: Moment, connected: &[Connected]) -> Vec<Action> {
        let forbidden = connected.iter().filter(|c| self.forbids(c.protection));
        let mut actions: Vec<Action> = forbidden.map(|c| Action::Close(c.server)).collect();
        match self.stage {
            Stage::Connecting(_) => {}
            Stage::Reopening { server, until } if now < until && !is_open(server, connected) => {
                actions.push(Action::WakeAt(now.plus_ms(REOPEN_POLL_MS)));
            }
            Stage::Reopening { .. } | Stage::Idle => {
                self.stage = Stage::Idle;
                actions.extend(self.begin_next(now, connected));
            }
        }
        actions
    }

    /// Begins the renewal of the server that has waited longest.
    fn begin_next(&mut self, now: Moment, connected: &[Connected]) -> Option<Action> {
        let policy = self.policy.as_ref()?;
        let is_outdated = |c: &&Connected| match policy.conformance(c.protection) {
            _ if c.has_refused_ticket => false,
            // A volume without a ticket could not reopen its slice on an authenticated association.
            Conformance::Plaintext => c.has_tickets,
            Conformance::OldCertificate | Conformance::OtherWire => true,
            Conformance::Forbidden | Conformance::Current => false,
        };
        let due = |server| self.backoffs.get(&server).map_or(Moment(0), |b| b.until);
        let outdated = connected.iter().filter(is_outdated);
        let (due, server) = outdated.map(|c| (due(c.server), c.server)).min()?;
        if due > now {
            return Some(Action::WakeAt(due));
        }
        self.stage = Stage::Connecting(server);
        Some(Action::Connect(server))
    }

    /// Ends an [`Action::Connect`]. `new` is `None` if the replacement failed. Returns true if the caller must close
    /// the old association and use the new one, and false if it must close the new one.
    pub(crate) fn on_replacement(
        &mut self,
        now: Moment,
        old: Protection,
        new: Option<Protection>,
    ) -> bool {
        let (Stage::Connecting(server), Some(policy)) = (self.stage, &self.policy) else {
            return false; // an accepted replacement was lost before it was used
        };
        if new.is_some_and(|new| policy.conformance(new) > policy.conformance(old)) {
            self.backoffs.remove(&server);
            let until = now.plus_ms(REOPEN_TIMEOUT_MS);
            self.stage = Stage::Reopening { server, until };
            return true;
        }
        let previous = self.backoffs.get(&server);
        let pause_ms = previous.map_or(RETRY_MS.0, |b| RETRY_MS.1.min(2 * b.pause_ms));
        let until = now.plus_ms(pause_ms);
        self.backoffs.insert(server, Backoff { pause_ms, until });
        self.stage = Stage::Idle;
        false
    }
}

/// Returns whether the server's old association has been replaced and its slices are open.
fn is_open(server: usize, connected: &[Connected]) -> bool {
    let mut all = connected.iter();
    all.any(|c| c.server == server && !c.is_reopening)
}

#[cfg(test)]
mod test;
