//! Asks the cluster what `ubsctl status` asks, for the dashboard and the metrics.

use control_api::client::{MetadClient, MetadError};
use control_health::findings::{self, Finding, Level, needing_attention};
use control_health::listings::Listings;
use control_health::members::MemberReply;
use jiff::tz::TimeZone;

pub(crate) struct Survey {
    pub(crate) members: Vec<MemberReply>,
    pub(crate) listings: Result<Listings, MetadError>,
}

impl Survey {
    pub(crate) async fn take(client: &MetadClient) -> Self {
        let (listings, members) = tokio::join!(client.listings(), client.member_statuses());
        let listings = listings.map(|all| Listings::new(all, |zone| TimeZone::get(zone).ok()));
        Self { members, listings }
    }

    /// Returns the warnings and problems, the worst first.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        match &self.listings {
            Ok(listings) => needing_attention(findings::of_cluster(&self.members, listings)),
            Err(error) => vec![Finding::of_error(Level::Problem, "metad", error)],
        }
    }
}
