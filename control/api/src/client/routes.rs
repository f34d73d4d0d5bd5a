//! Chooses between the direct path to the leader and a follower that relays the connection. It performs no IO.
//!
//! The client uses a relay only after the direct path has failed, and the direct path again after the relay has failed.
//! The search for a new leader therefore does not become longer if the old one is dead.

use crate::MemberAddress;
use crate::relay::{Relay, Route};
use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(super) struct Routes {
    /// The route of the next connection. Without one, the client asks the members in rotation.
    next: Option<Route>,
    /// The relayed route to the leader of the last redirect, until a leader has answered.
    fallback: Option<Route>,
    /// The address whose direct path has failed last.
    failed: Option<String>,
    /// When the client began to use a relay, or last tried the direct path since.
    probed_at: Option<Instant>,
}

impl Routes {
    pub(super) const fn take_next(&mut self) -> Option<Route> {
        self.next.take()
    }

    pub(super) fn set_next(&mut self, route: Route) {
        self.next = Some(route);
    }

    /// Handles the name of the leader. `follower` is the address at which the client has reached the member that sent
    /// it, or the relay to that member.
    pub(super) fn on_redirect(&mut self, leader: MemberAddress, follower: String) {
        let direct = Route::direct(leader.address);
        self.fallback = (follower != direct.address).then(|| Route {
            relay: Some(Relay {
                address: follower,
                leader: leader.id,
            }),
            ..direct.clone()
        });
        let has_failed = self.failed.as_ref() == Some(&direct.address);
        let relayed = self.fallback.clone().filter(|_| has_failed);
        self.next = Some(relayed.unwrap_or(direct));
    }

    /// Handles a connection that could not be opened, has broken or has timed out.
    pub(super) fn on_failure(&mut self, route: &Route) {
        if route.relay.is_some() {
            (self.failed, self.fallback) = (None, None);
            return;
        }
        self.failed = Some(route.address.clone());
        if let Some(relayed) = self.fallback.take_if(|f| f.address == route.address) {
            self.next = Some(relayed);
        }
    }

    /// Handles the first answer of the leader on a connection.
    pub(super) fn on_leader_found(&mut self, route: &Route, now: Instant) {
        self.fallback = None;
        self.failed = route.relay.as_ref().map(|_| route.address.clone());
        self.probed_at = route.relay.as_ref().map(|_| now);
    }

    /// Returns true once in each interval while the client uses a relay.
    pub(super) fn take_probe(&mut self, now: Instant, interval: Duration) -> bool {
        let is_due = self.probed_at.is_some_and(|at| now >= at + interval);
        if is_due {
            self.probed_at = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Returns the route that follows a redirect to `l:1`.
    fn redirect(routes: &mut Routes, follower: &str) -> Route {
        let address = "l:1".to_owned();
        routes.on_redirect(MemberAddress { id: 3, address }, follower.to_owned());
        routes.take_next().unwrap()
    }

    #[test]
    fn the_direct_path_and_the_relay_alternate_while_both_fail() {
        let mut routes = Routes::default();
        for follower in ["f:1", "g:1"] {
            let direct = redirect(&mut routes, follower);
            assert_eq!(direct, Route::direct("l:1"));
            routes.on_failure(&direct);
            let relayed = routes.take_next().unwrap();
            assert_eq!((&*relayed.address, relayed.first_hop()), ("l:1", follower));
            routes.on_failure(&relayed);
            assert_eq!(routes.take_next(), None);
        }
    }

    #[test]
    fn a_leader_whose_connection_has_timed_out_is_reached_through_a_follower_at_once() {
        let mut routes = Routes::default();
        let direct = redirect(&mut routes, "f:1");
        routes.on_leader_found(&direct, Instant::now());
        routes.on_failure(&direct);
        assert_eq!(routes.take_next(), None, "the leader may have changed");
        assert_eq!(redirect(&mut routes, "g:1").first_hop(), "g:1");
        assert_eq!(redirect(&mut routes, "l:1"), direct, "it is its own relay");
    }

    #[test]
    fn the_direct_path_is_probed_only_while_a_relay_is_in_use() {
        let (mut routes, start) = (Routes::default(), Instant::now());
        let interval = Duration::from_secs(30);
        let at = |s| start + Duration::from_secs(s);
        routes.on_failure(&Route::direct("l:1"));
        let relayed = redirect(&mut routes, "f:1");
        routes.on_leader_found(&relayed, start);
        let probes = [29, 30, 59, 60].map(|s| routes.take_probe(at(s), interval));
        assert_eq!(probes, [false, true, false, true]);
        routes.on_leader_found(&Route::direct("l:1"), at(61));
        assert!(!routes.take_probe(at(1_000), interval));
        assert_eq!(redirect(&mut routes, "f:1").relay, None);
    }
}
