//! Runs the instant restore of one *slice*, the part of a volume that one store holds. It opens the backup, protects it
//! from deletion, and starts again after an error.

use super::Target;
use super::budget::Priority;
use super::clients::{Client, Clients, Connector};
use super::error::Error;
use super::fetch::Fetcher;
use super::requests::Requests;
use super::status::{Status, Statuses};
use crate::format::{
    BackupAddress, BackupError, BackupReader, Claim, Clock, Hold, LeaseClock, with_heartbeats,
};
use bucket::{Bucket, Fault};
use control_api::wall_clock::unix_ms;
use control_state::DesiredSlice;
use shardmap::units::BlockRange;
use std::cell::Cell;
use std::time::Duration;
use tokio::sync::mpsc::Receiver;

/// The pause after a failed attempt doubles from the first to the second value.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// The clocks of the machine.
#[derive(Debug)]
pub struct SystemClock;

impl Clock for SystemClock {}

impl LeaseClock for SystemClock {
    async fn sleep_for(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    fn is_dead(&self, _: &Claim) -> bool {
        false
    }

    fn report_waiting_for(&self, _: &Claim) {}
}

/// Runs the instant restores of a server, on one thread.
pub struct Restorer<C: Connector, W> {
    /// The name of the server. `backup prune` shows it as the reader of the backup.
    pub(crate) server: String,
    pub(crate) clients: Clients<C>,
    pub(crate) clock: W,
    statuses: Statuses,
}

impl<C: Connector, W> std::fmt::Debug for Restorer<C, W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Restorer({})", self.server)
    }
}

impl<C: Connector, W: LeaseClock> Restorer<C, W> {
    pub fn new(server: String, connector: C, clock: W, statuses: Statuses) -> Self {
        Self {
            server,
            clients: Clients::new(connector),
            clock,
            statuses,
        }
    }

    /// Restores a slice. Returns when the slice is complete or deleted. `reads` yields the blocks that hosts wait for.
    pub async fn restore(
        &self,
        slice: &DesiredSlice,
        target: &impl Target,
        mut reads: Receiver<BlockRange>,
    ) {
        let restore = SliceRestore {
            restorer: self,
            slice,
            target,
            status: self.statuses.begin(slice),
            pause: Cell::new(PAUSE_MIN),
        };
        loop {
            let outcome = match restore.attempt(&mut reads).await {
                Ok(outcome) => outcome,
                Err(error) => restore.after_failure(&error, next_read(&mut reads)).await,
            };
            match outcome {
                Outcome::Retry => {}
                Outcome::Complete => break restore.status.completed(),
                Outcome::Deleted => break restore.status.deleted(),
            }
        }
        if let Err(reason) = restore.release_backup().await {
            tracing::info!(why = %reason, "cannot release the backup; it stays protected from deletion for three days");
        }
    }
}

pub(super) async fn next_read(reads: &mut Receiver<BlockRange>) -> BlockRange {
    match reads.recv().await {
        Some(range) => range,
        None => std::future::pending().await,
    }
}

enum Outcome {
    Complete,
    Deleted,
    Retry,
}

struct SliceRestore<'a, C: Connector, W, T> {
    restorer: &'a Restorer<C, W>,
    slice: &'a DesiredSlice,
    target: &'a T,
    status: Status,
    pause: Cell<Duration>,
}

impl<C: Connector, W: LeaseClock, T: Target> SliceRestore<'_, C, W, T> {
    fn requests<'r>(
        &'r self,
        client: &'r Client<C::Client>,
        priority: Priority,
    ) -> Requests<'r, C::Client, W> {
        Requests {
            client,
            priority,
            observer: &self.status,
            clock: &self.restorer.clock,
        }
    }

    /// Makes one attempt to restore the slice. Fails if the backup cannot be opened. After a later error, host reads
    /// are still served until the next attempt.
    async fn attempt(&self, reads: &mut Receiver<BlockRange>) -> Result<Outcome, Error> {
        let address: BackupAddress = self.slice.backup.parse().map_err(Error::Config)?;
        let opened = self.restorer.clients.open(&address.bucket);
        let (client, cipher) = opened.map_err(Error::Config)?;
        let urgent = self.requests(&client, Priority::Urgent);
        let background = self.requests(&client, Priority::Background);
        let failed = |error| Error::from_backup_error(&address.bucket, error);
        let hold = self.protect(&urgent, &address).await.map_err(failed)?;
        let work = async {
            let reader = BackupReader::open(&urgent, address.prefix, address.job, &cipher).await?;
            let readers = [reader.with_bucket(&background), reader];
            let fetcher = Fetcher::new(readers, &client, self.slice, self.target, &self.status);
            let complete = async {
                match fetcher.fetch_all().await {
                    Ok(()) => Outcome::Complete,
                    Err(error) => self.after_failure(&error, fetcher.failed_read()).await,
                }
            };
            self.status.attempt_began();
            tokio::select! {
                biased;
                never = fetcher.serve_reads(reads) => match never {},
                outcome = complete => Ok::<_, BackupError>(outcome),
            }
        };
        let renew = async || {
            if let Some(hold) = &hold
                && let Err(reason) = hold.heartbeat().await
            {
                tracing::debug!(why = %reason, "cannot renew the protection of the backup");
            }
            Ok(())
        };
        let outcome = with_heartbeats(&self.restorer.clock, renew, work).await;
        outcome.map_err(failed)
    }

    /// Protects the backup from deletion until [`Self::release_backup`], also between attempts.
    async fn protect<'b, B: Bucket>(
        &self,
        bucket: &'b B,
        address: &BackupAddress,
    ) -> Result<Option<Hold<'b, B>>, BackupError> {
        let claim = Claim {
            command: "backup restore --instant".into(),
            machine: self.restorer.server.clone(),
            pid: std::process::id(),
            process_identity: String::new(),
            began_unix_ms: unix_ms(),
        };
        let id = reader_id(self.slice);
        match Hold::take_durable(bucket, address.prefix, address.job, claim, id).await {
            // A read-only key or a full bucket must not prevent a restore.
            Err(BackupError::Bucket(Fault::Refused { .. } | Fault::Full(_))) => Ok(None),
            hold => hold.map(Some),
        }
    }

    /// Reports the error and waits for the next attempt. `demand` ends a long pause early.
    async fn after_failure(&self, error: &Error, demand: impl Future) -> Outcome {
        if self.target.is_deleted().await {
            return Outcome::Deleted;
        }
        self.status.failed(error);
        let pause = self.pause.replace((2 * self.pause.get()).min(PAUSE_MAX));
        let clock = &self.restorer.clock;
        clock.sleep_for(PAUSE_MIN).await;
        tokio::select! {
            biased;
            () = clock.sleep_for(pause - PAUSE_MIN) => {}
            _ = demand => {}
        }
        Outcome::Retry
    }

    async fn release_backup(&self) -> Result<(), Error> {
        let BackupAddress {
            bucket,
            prefix,
            job,
        } = self.slice.backup.parse().map_err(Error::Config)?;
        let (client, _) = self.restorer.clients.open(&bucket).map_err(Error::Config)?;
        let requests = self.requests(&client, Priority::Urgent);
        let released = Hold::release_durable(&requests, prefix, job, reader_id(self.slice)).await;
        released.map_err(|error| Error::from_backup_error(&bucket, error))
    }
}

/// Returns an ID that distinguishes a slice from all others that read the same backup, including those of other
/// clusters.
fn reader_id(slice: &DesiredSlice) -> u64 {
    let (volume, _) = slice.volume.0.split_first_chunk().expect("16 bytes");
    u64::from_le_bytes(*volume) ^ u64::from(slice.nsid.0)
}
