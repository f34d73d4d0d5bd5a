//! Identifies the process that is writing, deleting or reading a volume's backups (`Claim`): its command, machine and
//! process ID. The claim is stored in the bucket, so that other jobs can report which process is using the backups.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The process that holds a lease or reads a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Claim {
    /// The command, such as `backup create`.
    #[serde(rename = "what")]
    pub command: String,
    pub machine: String,
    /// The process ID on that machine.
    pub pid: u32,
    /// The boot, the PID namespace and the start time, which distinguish processes with the same ID.
    #[serde(rename = "life")]
    pub process_identity: String,
    /// When the job began, by its own clock.
    pub began_unix_ms: u64,
}

impl Claim {
    /// Returns a placeholder for a claim that is corrupt or archived.
    pub(super) fn unreadable() -> Self {
        Self {
            command: "unknown command".into(),
            machine: "an unknown machine".into(),
            pid: 0,
            process_identity: String::new(),
            began_unix_ms: 0,
        }
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "`{}` on {}, process {}",
            self.command, self.machine, self.pid
        )
    }
}
