//! Fetches digests of a snapshot's data from each replica, for `ubsctl snapshot compare`. A snapshot never changes once
//! all in-sync replicas have completed it, so this needs no coordination with the host that has the volume attached.

use super::findings::ChunkState;
use crate::cluster::Cluster;
use crate::storaged_pool::{Query, SliceCommand, Storaged, StoragedPool, locate};
use backup::jobs::JobError;
use backup::snapshot_reader::Connector;
use control_api::{SliceView, VolumeView};
use futures::future::join_all;
use futures::stream::{Stream, StreamExt as _, iter, unfold};
use nvmf::initiator::{OneShotError, Reply};
use nvmf::proto::status::Status;
use shardmap::dirty::BlockSet;
use shardmap::units::{
    BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba, Nsid, RegionIndex, ReplicaId,
};
use slice::{Presence, Response};
use std::cell::{Cell, OnceCell};
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};
use volume::limits::PRESENCE_REGIONS;

/// The number of blocks in one digest request (1 MiB). A store computes digests sequentially, so a clientd that is
/// reconciling replicas has to wait for the requests ahead of its own.
const PIECE_BLOCKS: u32 = 256;
/// The maximum number of pieces in flight on one store.
const PIECES_PER_STORE_MAX: usize = 2;
/// The maximum number of pieces in flight in total.
const PIECES_MAX: usize = 16;
/// How often to request the digest of a chunk if that fails although every block is readable, which happens if a block
/// was repaired in between.
const TRIES_MAX: u32 = 3;
/// The delay before retrying a request to a busy store.
const BUSY_PAUSE: Duration = Duration::from_millis(100);
const BUSY: OneShotError = OneShotError::Refused(Status::COMMAND_INTERRUPTED);

const INVALID_ANSWER: &str = "sent an invalid answer; check its version";

pub(super) struct Replica<'a> {
    pub(super) slice: &'a SliceView,
    storaged: Storaged,
    nsid: Nsid,
    permits: Semaphore,
    /// The earliest time at which the rate limit allows the next piece.
    free_at: Cell<Instant>,
    /// The reason why this replica is excluded from the comparison, or from the rest of it.
    excluded: OnceCell<String>,
}

pub(super) struct Replicas<'a> {
    volume: &'a VolumeView,
    generation: Generation,
    bytes_per_s_max: Option<u64>,
    /// How long a request is retried while its store is busy.
    timeout: Duration,
    pool: StoragedPool,
    all: Vec<Replica<'a>>,
}

type Piece = (BlockRange, Vec<(ReplicaId, Vec<ChunkState>)>);

impl<'a> Replicas<'a> {
    /// Prepares the comparison without contacting any store. `bytes_per_s_max` applies to each store.
    pub(super) async fn begin(
        cluster: Cluster<'_>,
        volume: &'a VolumeView,
        generation: Generation,
        bytes_per_s_max: Option<u64>,
    ) -> Result<Self, JobError> {
        let locations = locate(cluster, &volume.slices).await?;
        let replica = |(slice, (storaged, nsid)): (&'a SliceView, _)| Replica {
            slice,
            storaged,
            nsid,
            permits: Semaphore::new(PIECES_PER_STORE_MAX),
            free_at: Cell::new(Instant::now()),
            excluded: if slice.layer.is_s3() {
                OnceCell::from(
                    "an S3 replica has no digests; see `ubsctl backup verify`".to_owned(),
                )
            } else if slice.in_sync {
                OnceCell::new()
            } else {
                OnceCell::from("out of sync".to_owned())
            },
        };
        let connector = Connector::for_reader(cluster.client).await?;
        Ok(Self {
            volume,
            generation,
            bytes_per_s_max,
            timeout: cluster.timeout,
            pool: StoragedPool::start(connector)
                .await
                .map_err(JobError::Failed)?,
            all: volume.slices.iter().zip(locations).map(replica).collect(),
        })
    }

    /// Returns the replicas that have not been excluded so far.
    pub(super) fn compared(&self) -> impl Iterator<Item = &Replica<'a>> {
        self.all.iter().filter(|r| r.excluded.get().is_none())
    }

    /// Returns the excluded replicas, each with the reason.
    pub(super) fn excluded(&self) -> impl Iterator<Item = (&Replica<'a>, &str)> {
        let all = self.all.iter();
        all.filter_map(|r| Some((r, r.excluded.get()?.as_str())))
    }

    /// Returns the digests from all stores, in ascending order, for every piece in which any store has data.
    pub(super) fn pieces(&self) -> impl Stream<Item = Piece> {
        let windows = unfold(Some(RegionIndex(0)), async |from| {
            let (blocks, next) = self.presence(from?).await;
            Some((iter(self.split(&blocks)), next))
        });
        let pieces = windows.flatten().map(|piece| self.digests_of_piece(piece));
        pieces.buffered(PIECES_MAX)
    }

    /// Returns the blocks of the next 16 regions that any store has data for, and the region at which to continue.
    async fn presence(&self, from: RegionIndex) -> (BlockSet, Option<RegionIndex>) {
        let asked = self
            .compared()
            .map(async |replica| replica.or_exclude(self.presence_on(replica, from).await));
        let (mut all, mut next) = (BlockSet::new(), None);
        for (blocks, more) in join_all(asked).await.into_iter().flatten() {
            all.merge(&blocks);
            next = next.into_iter().chain(more).min();
        }
        (all, next)
    }

    async fn presence_on(
        &self,
        replica: &Replica<'_>,
        from: RegionIndex,
    ) -> Result<(BlockSet, Option<RegionIndex>), String> {
        let command = SliceCommand::ReadPresence {
            from,
            regions: PRESENCE_REGIONS,
            after: Generation(0),
            upto: self.generation,
            with_parents: true,
        };
        let Reply { result, data } = self
            .send_command(replica, &command)
            .await
            .map_err(|fault| describe_fault(&self.pool, fault))?;
        let answer = command.decode_response::<Presence, Infallible>(result, &data);
        if let Ok(Response::Presence(found)) = answer
            // An answer that does not advance would cause an endless loop.
            && found.next.is_none_or(|next| next > from)
        {
            let next = found.next;
            return Ok((found.into(), next));
        }
        Err(INVALID_ANSWER.into())
    }

    /// Returns the pieces of the volume that contain these blocks.
    fn split(&self, blocks: &BlockSet) -> Vec<BlockRange> {
        let (mut pieces, mut from) = (Vec::new(), Lba(0));
        while let Some(block) = blocks.first_run(from, 1) {
            let start = block.start().0 / u64::from(PIECE_BLOCKS) * u64::from(PIECE_BLOCKS);
            let left = self.volume.map.size_blocks.saturating_sub(start);
            let count = u32::try_from(left).unwrap_or(u32::MAX).min(PIECE_BLOCKS);
            let Some(piece) = BlockRange::new(Lba(start), Blocks(count)) else {
                break;
            };
            from = piece.end();
            pieces.push(piece);
        }
        pieces
    }

    async fn digests_of_piece(&self, piece: BlockRange) -> Piece {
        let shape = self.volume.map.shape;
        let shard = shape.shard_of(piece.start());
        let holders = self.compared().filter(|r| {
            let shape = shape.of_replica_set(r.slice.layer);
            shape.holds(r.slice.position, shard)
        });
        let asked = holders.map(async |replica| {
            let _permit = replica
                .permits
                .acquire()
                .await
                .expect("the semaphore is never closed");
            if replica.excluded.get().is_some() {
                return None;
            }
            self.pace(replica, piece).await;
            let states = replica.or_exclude(self.digests_on(replica, piece).await)?;
            Some((replica.slice.store, states))
        });
        (piece, join_all(asked).await.into_iter().flatten().collect())
    }

    async fn pace(&self, replica: &Replica<'_>, piece: BlockRange) {
        if let Some(bytes_per_s) = self.bytes_per_s_max {
            let begin = replica.free_at.get().max(Instant::now());
            let ms = piece.len_bytes() * 1000 / bytes_per_s;
            replica.free_at.set(begin + Duration::from_millis(ms));
            sleep_until(begin).await;
        }
    }

    /// Returns one store's answer for each chunk of a piece. After a read error it probes single blocks, which also
    /// makes the storaged repair the unreadable ones.
    async fn digests_on(
        &self,
        replica: &Replica<'_>,
        piece: BlockRange,
    ) -> Result<Vec<ChunkState>, String> {
        if let Some(digests) = self.digests(replica, piece).await? {
            return Ok(digests.into_iter().map(ChunkState::Digest).collect());
        }
        let mut states = Vec::new();
        for chunk in piece.split_at_multiples(EXTENT_BLOCKS) {
            states.push(self.chunk_of(replica, chunk).await?);
        }
        Ok(states)
    }

    async fn chunk_of(
        &self,
        replica: &Replica<'_>,
        chunk: BlockRange,
    ) -> Result<ChunkState, String> {
        for _ in 0..TRIES_MAX {
            if let Some(digests) = self.digests(replica, chunk).await? {
                return Ok(ChunkState::Digest(digests[0]));
            }
            let mut unreadable = 0;
            for nth in 0..chunk.blocks().0 {
                let question = Query::CanRead {
                    nsid: replica.nsid,
                    lba: Lba(chunk.start().0 + u64::from(nth)),
                    generation: self.generation,
                };
                if readable(&self.pool, self.ask(replica, question).await)?.is_none() {
                    unreadable |= 1 << nth;
                }
            }
            if unreadable != 0 {
                return Ok(ChunkState::Unreadable(unreadable));
            }
        }
        Ok(ChunkState::Unreadable(u16::MAX))
    }

    /// Returns one digest for each chunk, or `None` if some block is unreadable.
    async fn digests(
        &self,
        replica: &Replica<'_>,
        range: BlockRange,
    ) -> Result<Option<Vec<u64>>, String> {
        let command = SliceCommand::Hash(range, self.generation);
        let Some(reply) = readable(&self.pool, self.send_command(replica, &command).await)? else {
            return Ok(None);
        };
        match command.decode_response(reply.result, &reply.data) {
            Ok(Response::<BlockSet>::Hashes(digests)) => Ok(Some(digests)),
            Ok(_) | Err(_) => Err(INVALID_ANSWER.into()),
        }
    }

    async fn send_command(
        &self,
        replica: &Replica<'_>,
        command: &SliceCommand,
    ) -> Result<Reply, OneShotError> {
        let question = Query::Slice(replica.nsid, command.clone());
        self.ask(replica, question).await
    }

    async fn ask(&self, replica: &Replica<'_>, question: Query) -> Result<Reply, OneShotError> {
        let ask = async || self.pool.request(&replica.storaged, question.clone()).await;
        retry_while_busy(self.timeout, ask).await
    }
}

/// Repeats a request until the store accepts it. After the timeout, returns the refusal.
async fn retry_while_busy<T>(
    timeout: Duration,
    ask: impl AsyncFn() -> Result<T, OneShotError>,
) -> Result<T, OneShotError> {
    let deadline = Instant::now() + timeout;
    loop {
        match ask().await {
            Err(fault) if fault == BUSY && Instant::now() < deadline => {}
            answer => return answer,
        }
        sleep(BUSY_PAUSE).await;
    }
}

impl Replica<'_> {
    /// Returns the answer, or excludes the replica from all further requests if it is an error. The first reason is
    /// kept.
    fn or_exclude<T>(&self, answer: Result<T, String>) -> Option<T> {
        let reason = match answer {
            Ok(answer) => return Some(answer),
            Err(reason) => reason,
        };
        drop(self.excluded.set(reason));
        None
    }
}

/// Maps a medium error or a corrupt block to `None`, and any other error to its message.
fn readable<T>(pool: &StoragedPool, answer: Result<T, OneShotError>) -> Result<Option<T>, String> {
    match answer {
        Ok(answer) => Ok(Some(answer)),
        Err(OneShotError::Refused(Status::UNRECOVERED_READ | Status::BLOCK_LOST)) => Ok(None),
        Err(fault) => Err(describe_fault(pool, fault)),
    }
}

fn describe_fault(pool: &StoragedPool, fault: OneShotError) -> String {
    if fault == OneShotError::Refused(Status::NOT_OPEN) {
        let whole = "does not have the complete snapshot";
        return format!("{whole}, or its storaged runs an earlier release");
    }
    if fault == BUSY {
        return "was still busy when --timeout expired".into();
    }
    pool.explain(fault)
}

#[cfg(test)]
mod test {
    use super::*;

    #[tokio::test]
    async fn a_busy_store_is_retried_until_the_timeout() {
        for (timeout, expected) in [
            (Duration::from_secs(3600), Ok(())),
            (Duration::ZERO, Err(BUSY)),
        ] {
            let is_busy = Cell::new(true);
            let ask = async || {
                if is_busy.replace(false) {
                    Err(BUSY)
                } else {
                    Ok(())
                }
            };
            assert_eq!(retry_while_busy(timeout, ask).await, expected);
        }
    }
}
