//! Checks a rollback before it starts, and names the snapshot that saves the volume's current contents.

mod space_check;

pub use space_check::check_space;

use crate::lookup::named;
use crate::{Confirmation, Failure, Session};
use control_api::SnapshotView;
use control_health::text::time;
use jiff::Timestamp;
use transfer::full_name;

#[derive(Debug)]
pub struct Prepared {
    /// The requested name of the snapshot that saves the current contents, or else one with the time.
    pub keep_as: String,
    /// Why the rollback may stall.
    pub warnings: Vec<String>,
}

/// Refuses a rollback that is not confirmed or does not fit.
pub async fn prepare(
    session: &Session,
    to: &SnapshotView,
    keep_as: Option<String>,
    confirmation: Confirmation,
) -> Result<Prepared, Failure> {
    let (volume, made) = (&to.volume_name, time(to.created_unix_ms));
    confirmation.require(&format!(
        "rolling volume {volume} back to {} undoes all writes since {made}; the current contents are saved as \
         a snapshot, and the volume cannot be attached until the rollback is complete",
        full_name(to)
    ))?;
    let warnings = check_space(session, std::slice::from_ref(to)).await?;
    if let Some(keep_as) = keep_as {
        return Ok(Prepared { keep_as, warnings });
    }
    let taken = session
        .client
        .snapshots(named(&to.volume.to_string()))
        .await?
        .list;
    let keep_as = free_name(
        &Vec::from_iter(taken.into_iter().map(|s| s.name)),
        Timestamp::now(),
    );
    Ok(Prepared { keep_as, warnings })
}

/// Returns an unused snapshot name that contains the time. A number is added if the name is taken, because this
/// machine's clock may stand still or jump back.
fn free_name(taken: &[String], now: Timestamp) -> String {
    let name = now.strftime("before-rollback-%Y%m%d-%H%M%S").to_string();
    let is_free = |name: &String| !taken.contains(name);
    let numbered = (2_u32..).map(|n| format!("{name}-{n}"));
    let mut names = std::iter::once(name.clone()).chain(numbered);
    names.find(is_free).unwrap_or(name)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_saved_snapshot_is_named_by_the_time_and_numbered_if_the_name_is_taken() {
        let now: Timestamp = "2026-11-30T17:35:01.9Z".parse().unwrap();
        let mut taken = Vec::new();
        for name in ["", "-2", "-3"] {
            let name = format!("before-rollback-20261130-173501{name}");
            assert_eq!(free_name(&taken, now), name);
            taken.push(name);
        }
    }
}
