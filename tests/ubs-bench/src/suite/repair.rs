//! Benchmarks T25 and T26: the speed of a resilver, and the application's latency beside a slow or stopping server.
//!
//! The volume stays attached through clientd. All figures come from the application and the stores, not from clientd.

mod application;
mod fixture;
mod resilver_rate;
mod slow_server;

use super::plan::Plan;
use super::report::Budget;
pub(super) use application::Application;
pub(super) use fixture::poll;

pub(super) fn resilver_rate(plan: &Plan) -> Budget {
    let against = "an idle host; the same load without a resilver";
    Budget::measured("T25", "resilver rate", against, resilver_rate::rows(plan))
}

pub(super) fn slow_server(plan: &Plan) -> Budget {
    let (what, against) = ("slow or stopping server", "the same load before");
    Budget::measured("T26", what, against, slow_server::rows(plan))
}
