//! Who is at work on the backups of a volume: one at a time who changes them, and who reads.

use super::{Remote, Safe};
use crate::failure::Failure;
use crate::output::remark;
use backup::format::{self, BackupError, Claim, Clock, Hold, Job, Place, Turn, Waiting};
use bucket::Fault;
use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// This process, for others.
pub(super) fn claim(what: &str) -> Claim {
    let pid = std::process::id();
    let life = home().zip(started(pid));
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let since = since.unwrap_or_default().as_millis();
    Claim {
        what: what.to_owned(),
        machine: machine(),
        pid,
        life: life.map_or(String::new(), |(home, started)| format!("{home} {started}")),
        began_unix_ms: u64::try_from(since).unwrap_or(u64::MAX),
    }
}

/// What this machine is called.
pub(super) fn machine() -> String {
    rustix::system::uname().nodename().to_string_lossy().into()
}

/// This start of the machine, and the container in which numbers of processes count.
fn home() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let space = fs::read_link("/proc/self/ns/pid").ok()?;
    Some(format!("{} {}", boot.trim(), space.display()))
}

/// When a process began, in ticks since the machine did.
fn started(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name of the program may hold anything, and ends with the last bracket.
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_whitespace().nth(19).map(str::to_owned)
}

/// Waits as a program at a terminal.
#[derive(Debug)]
pub(super) struct Terminal;

impl Clock for Terminal {}

impl Waiting for Terminal {
    async fn pass(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    fn is_dead(&self, other: &Claim) -> bool {
        let Some((home, began)) = other.life.rsplit_once(' ') else {
            return false;
        };
        self::home().as_deref() == Some(home) && started(other.pid).as_deref() != Some(began)
    }

    fn watches(&self, other: &Claim) {
        remark(&format!(
            "ubsctl: {other} was at work on the backups of this volume; seeing for up to a minute whether it still is"
        ));
    }
}

/// Does something while others can see that we are at work.
pub(super) async fn at_work<T>(
    turn: &Turn<'_, Remote>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    format::at_work(&Terminal, async || turn.beat().await, work).await
}

/// Reads a point, of which nothing is deleted meanwhile.
pub(super) async fn reading<T>(
    safe: &Safe,
    (place, job): (Place, Job),
    what: &str,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let hold = match Hold::take(&safe.bucket, place, job, claim(what)).await {
        Ok(hold) => hold,
        Err(BackupError::Bucket(fault @ Fault::Refused { .. })) => {
            remark(&format!(
                "ubsctl: if this point is given up while it is read, it cannot be read to its end: {fault}"
            ));
            return work.await;
        }
        Err(error) => return Err(error.into()),
    };
    // What cannot be read any more ends the work by itself.
    let beat = async || {
        if let Err(why) = hold.beat().await {
            remark(&format!(
                "ubsctl: nobody sees that this point is read, and it may be deleted: {why}"
            ));
        }
        Ok(())
    };
    let done = format::at_work(&Terminal, beat, work).await;
    if let Err(why) = hold.give_back().await {
        remark(&format!(
            "ubsctl: who deletes this point waits for a minute, to see whether it is still read: {why}"
        ));
    }
    done
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_process_that_ended_is_known_to_be_dead_and_others_are_not() {
        let me = claim("test");
        assert!(!Terminal.is_dead(&me));
        let mut ended = std::process::Command::new("true").spawn().unwrap();
        let pid = ended.id();
        let began = started(pid).unwrap();
        ended.wait().unwrap();
        let life = format!("{} {began}", home().unwrap());
        assert!(Terminal.is_dead(&Claim {
            pid,
            life,
            ..me.clone()
        }));
        let (_, began) = me.life.rsplit_once(' ').unwrap();
        let life = format!("another-machine {began}");
        assert!(!Terminal.is_dead(&Claim {
            pid,
            life,
            ..me.clone()
        }));
        assert!(!Terminal.is_dead(&Claim {
            pid,
            life: String::new(),
            ..me
        }));
    }
}
