//! Checks the key files on this host, and reports a migration to TLS or a key rotation that is not complete.

use super::configs::{Configs, Program};
use super::finding::{Finding, Level};
use crate::security::{DATA_PATH_NOTICE, locked_out, next_step};
use control_api::SecurityView;
use control_api::key_files::{CLUSTER_KEY_FILE, IDENTITY_FILE, read_key_or_identity};
use control_state::SecurityMode;

const CHECK: &str = "security";

/// Checks the identity or the cluster key of each daemon that has one, if this user can read it.
pub(super) fn key_files(configs: &Configs) -> Vec<Finding> {
    let findings = configs.all.iter().filter_map(|configured| {
        let file = match configured.program {
            Program::Metad => CLUSTER_KEY_FILE,
            Program::Storaged | Program::Clientd => IDENTITY_FILE,
        };
        let settings = configured.settings.as_ref()?;
        let path = settings.cluster_key.clone();
        let path = path.unwrap_or_else(|| settings.data_dir.join(file));
        match read_key_or_identity(&path) {
            Ok(found) => found.map(|_| Finding::ok(CHECK, format!("{} is intact", path.display()))),
            Err(error) if error.is_permission_denied() => None,
            Err(error) => Some(Finding::of_error(Level::Problem, CHECK, &error)),
        }
    });
    findings.collect()
}

/// Returns `None` for a cluster without a key.
pub(super) fn cluster(view: &SecurityView) -> Option<Finding> {
    let warning = match view.mode {
        SecurityMode::Off => return None,
        SecurityMode::Optional => "metad has a key, but still accepts plaintext connections",
        SecurityMode::Required if !locked_out(view).is_empty() => {
            "some servers or hosts have no valid certificate (see `ubsctl security`)"
        }
        SecurityMode::Required if view.keys.len() > 1 => {
            "the rotation of the cluster key is not finished"
        }
        SecurityMode::Required => {
            let found = format!("metad requires certificates, but {DATA_PATH_NOTICE}");
            return Some(Finding::ok(CHECK, found));
        }
    };
    let remedy = next_step(view).unwrap_or_default();
    Some(Finding::new(Level::Warning, CHECK, warning, remedy))
}
