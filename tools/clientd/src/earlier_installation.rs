//! `replace_offline_host`: frees the name of a machine that was reinstalled, and therefore has a new identity.

use control_api::client::{MetadClient, MetadError};
use control_api::{Filter, HostView, Liveness};
use control_state::{NewHost, RefusalCode};
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Removes the host that has the name of `new` and another identity. Waits until that host is offline and has no
/// volumes. A standard NVMe host is never removed.
///
/// A certificate gives a host no rights over another one, so a clientd that has one waits for the operator instead.
pub(crate) async fn remove(client: &MetadClient, new: &NewHost) -> Result<(), MetadError> {
    let is_earlier = |h: &HostView| h.name == new.name && h.uuid != new.uuid && !h.standard;
    let mut logged = String::new();
    loop {
        let filter = Filter {
            name: new.name.clone(),
            ..Filter::default()
        };
        let hosts = client.hosts(filter).await?.list;
        let Some(earlier) = hosts.into_iter().find(is_earlier) else {
            return Ok(());
        };
        let reason = if client.identity().is_some() && earlier.liveness != Liveness::Online {
            format!(
                "only an administrator can replace it; run `ubsctl host rm {0}`, or join again with a token from \
                 `ubsctl token client --for {0}` and restart clientd",
                new.name
            )
        } else if earlier.liveness == Liveness::Offline {
            match client.remove_host(earlier.id).await {
                Ok(()) => {
                    tracing::warn!(
                        name = new.name,
                        uuid = %earlier.uuid,
                        "removed the offline host that had this name"
                    );
                    return Ok(());
                }
                Err(error) if error.refusal() == Some(RefusalCode::StillAttached) => {
                    error.to_string()
                }
                Err(error) => return Err(error),
            }
        } else {
            "it is not offline; if it is another machine, choose another name".to_owned()
        };
        if reason != logged {
            tracing::warn!(
                name = new.name,
                "waiting to replace the host that has this name: {reason}"
            );
            logged = reason;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
