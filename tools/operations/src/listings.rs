//! Fetches metad's lists of servers, stores, volumes and other objects once, as the input for `ubsctl status` and
//! `ubsctl doctor`.

use crate::Failure;
use crate::Session;
use backup::schedule::find_zone;
use control_api::{Filter, ResilverView};
use control_health::listings::Listings;
use control_health::members::MemberReply;
use control_state::RefusalCode;
use std::time::{Duration, Instant};

/// Fails if no member has answered and one has refused the identity, which must not be mistaken for a lost quorum.
pub fn check_access(replies: &[MemberReply]) -> Result<(), Failure> {
    let mut errors = replies
        .iter()
        .filter_map(|(_, status)| status.as_ref().err());
    match errors.find(|error| error.refusal() == Some(RefusalCode::Forbidden)) {
        Some(denial) if replies.iter().all(|(_, status)| status.is_err()) => {
            Err(denial.clone().into())
        }
        Some(_) | None => Ok(()),
    }
}

pub async fn fetch_listings(session: &Session) -> Result<Listings, Failure> {
    Ok(Listings::new(session.client.listings().await?, find_zone))
}

/// Returns the running resilvers that make no progress during `within`.
pub async fn stuck_resilvers(
    listings: &Listings,
    session: &Session,
    within: Duration,
) -> Result<Vec<ResilverView>, Failure> {
    let mut still = listings.resilvers.running.clone();
    let deadline = Instant::now() + within;
    let mut version = listings.resilvers.version;
    while !still.is_empty() {
        let filter = Filter {
            name: String::new(),
            version,
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let Ok(seen) = tokio::time::timeout(left, session.client.resilvers(filter)).await else {
            break;
        };
        let seen = seen?;
        version = seen.version;
        still.retain(|r| seen.running.iter().any(|now| now.report == r.report));
    }
    Ok(still)
}
