//! `ubsctl security relax`: accepts plaintext again, and waits until the members of metad do so.

use crate::context::Context;
use crate::failure::Failure;
use control_state::SecurityChange;
use std::time::{Duration, Instant};

const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) const DONE: &str = "the storage servers accept plaintext connections again, without access control\n\
    note: a member of metad accepts them only if it listens on loopback, or was started with \
    allow_plaintext_network = true";

/// A follower refuses plaintext until it has applied the change, and a refused `ubsctl` asks no other member. The
/// command therefore waits for every member that answers.
pub(super) async fn run(context: &Context) -> Result<(), Failure> {
    let client = &context.client;
    client.change_security(SecurityChange::Relax).await?;
    let (index, began) = (client.cluster().await?.applied_index, Instant::now());
    loop {
        let is_behind = |applied_index| applied_index < index;
        let mut statuses = client.member_statuses().await.into_iter();
        let Some((address, _)) =
            statuses.find(|(_, status)| status.as_ref().is_ok_and(|s| is_behind(s.applied_index)))
        else {
            return Ok(());
        };
        if began.elapsed() >= APPLY_TIMEOUT {
            return Err(Failure::StillRunning(format!(
                "security is relaxed, but after {APPLY_TIMEOUT:?} the member at {address} has not applied the change \
                 and still refuses plaintext; see `ubsctl status`"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
