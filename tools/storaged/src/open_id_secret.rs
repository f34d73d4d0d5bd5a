//! Keeps the secret with which storaged proves its open IDs to itself, in the data directory.

use crate::saved_state;
use anyhow::Result;
use control_api::key_files;
use std::io::ErrorKind;
use std::path::Path;
use storaged_core::open_id_proofs::OpenIdProofs;
use uuid::Uuid;

const FILE: &str = "open-id-secret";

/// Loads the secret, or creates one. A failure to save it is only logged, because a full system disk must not stop the
/// server.
pub(crate) fn load_or_create(data_dir: &Path) -> Result<OpenIdProofs> {
    let path = data_dir.join(FILE);
    match std::fs::read_to_string(&path).map(|text| text.trim().parse::<Uuid>().ok()) {
        Ok(Some(secret)) => {
            let served = saved_state::load(data_dir)?.stores.into_values();
            return Ok(OpenIdProofs::new(secret.as_bytes(), served));
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Ok(None) => tracing::warn!(path = %path.display(), "replacing a corrupt secret"),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "replacing an unreadable secret")
        }
    }
    // These are 122 bits from the operating system's random number generator.
    let secret = Uuid::new_v4();
    if let Err(error) = key_files::write_secret(&path, &format!("{secret}\n")) {
        tracing::warn!(%error, "cannot save the secret for open IDs; the next start creates another");
    }
    Ok(OpenIdProofs::new(secret.as_bytes(), []))
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::OpenId;

    #[test]
    fn the_secret_survives_a_restart_and_a_corrupt_one_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let start = || {
            let mut proofs = load_or_create(dir.path()).unwrap();
            proofs.on_opened(0, Uuid::nil(), true);
            proofs.proof(0, OpenId(1)).unwrap()
        };
        let first = start();
        assert_eq!(start(), first);
        std::fs::write(dir.path().join(FILE), [0xff]).unwrap();
        let second = start();
        assert_ne!(second, first);
        assert_eq!(start(), second);
    }
}
