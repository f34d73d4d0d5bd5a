//! Asks the cluster what `ubsctl status` asks, for the dashboard and the metrics.
//!
//! metad's HTTP server closes a connection after 5 s, and the survey of a large cluster takes longer. A request therefore
//! waits only for a limited time, and then uses the previous survey.

use crate::on_demand::OnDemand;
use crate::views::{self, error_json};
use control_api::client::{MetadClient, MetadError};
use control_health::findings::{self, Finding, needing_attention};
use control_health::listings::Listings;
use control_health::members::MemberReply;
use control_state::RefusalCode;
use jiff::tz::TimeZone;
use serde_json::Value;
use std::time::Duration;

const SCRAPE_WAIT: Duration = Duration::from_secs(1);
/// Longer than any useful scrape interval.
const SCRAPE_AGE_MAX: Duration = Duration::from_mins(5);
/// Long enough for a survey to find that there is no leader.
const OVERVIEW_WAIT: Duration = Duration::from_secs(4);
const OVERVIEW_AGE_MAX: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub struct Survey {
    /// The warnings and problems, the worst first. `None` if the survey has failed, so that they are unknown.
    findings: Option<Vec<Finding>>,
    overview: Result<Value, Value>,
}

impl Survey {
    pub async fn take(client: &MetadClient) -> Self {
        let (listings, events, members) = tokio::join!(
            client.listings(),
            client.events(0, false),
            client.member_statuses()
        );
        let (listings, events) = match (listings, events) {
            (Ok(listings), Ok(events)) => (listings, events),
            (Err(error), _) | (_, Err(error)) => return Self::failed(error, &members),
        };
        let listings = Listings::new(listings, |zone| TimeZone::get(zone).ok());
        let findings = needing_attention(findings::of_cluster(&members, &listings));
        Self {
            overview: Ok(views::overview(listings, &members, &findings, &events)),
            findings: Some(findings),
        }
    }

    fn failed(error: MetadError, members: &[MemberReply]) -> Self {
        let is_forbidden = error.refusal() == Some(RefusalCode::Forbidden);
        let mut failure = error_json(error);
        failure["forbidden"] = is_forbidden.into();
        failure["members"] = views::members_json(members);
        Self {
            findings: None,
            overview: Err(failure),
        }
    }
}

/// Returns the findings, if they are known, for a scrape that has already taken the time `spent`.
pub async fn findings_for_scrape(
    surveys: &OnDemand<Survey>,
    spent: Duration,
) -> Option<Vec<Finding>> {
    let survey = surveys
        .get(SCRAPE_WAIT.saturating_sub(spent), SCRAPE_AGE_MAX)
        .await?;
    survey.findings.clone()
}

/// Returns `/overview.json`, or the document that says why there is none.
pub(crate) async fn overview(surveys: &OnDemand<Survey>) -> Result<Value, Value> {
    let Some(survey) = surveys.get(OVERVIEW_WAIT, OVERVIEW_AGE_MAX).await else {
        let mut failure = error_json("metad is still collecting the status of the cluster");
        failure["pending"] = true.into();
        return Err(failure);
    };
    survey.overview.clone()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_survey_that_times_out_exports_no_health() {
        let error = MetadError::Unreachable {
            members: "m1".into(),
            waited_ms: 3000,
            last: "timeout".into(),
        };
        let survey = Survey::failed(error, &[]);
        assert_eq!(survey.findings, None);
        assert!(survey.overview.unwrap_err()["members"].is_array());
    }
}
