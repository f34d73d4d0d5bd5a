//! The CSI `SnapshotMetadata` service (changed block tracking). It lists the allocated ranges of a snapshot, or the
//! ranges that changed since an earlier one, so that backup tools can make incremental backups.

use super::metad::{self, named, signed, status};
use super::{Answer, Controller};
use crate::call::{Deadline, required};
use crate::core::{names, snapshot};
use crate::proto::snapshot_metadata_server::SnapshotMetadata;
use crate::proto::{
    BlockMetadata, BlockMetadataType, GetMetadataAllocatedRequest, GetMetadataAllocatedResponse,
    GetMetadataDeltaRequest, GetMetadataDeltaResponse,
};
use backup::snapshot_reader::{SnapshotReader, runs};
use control_api::client::MetadClient;
use control_state::Origin;
use futures::stream::StreamExt as _;
use shardmap::units::{BLOCK_BYTES, Generation, Lba};
use std::pin::pin;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// The maximum number of ranges in one message. The caller may ask for fewer.
const RANGES_MAX: usize = 1024;
/// The maximum number of messages that are queued for the caller.
const WAITING_MAX: usize = 4;

#[derive(Clone, Copy, Debug)]
struct RangeQuery {
    target: Origin,
    base: Option<Origin>,
    from_byte: i64,
    max_results: i32,
}

/// One message of the response stream.
#[derive(Debug)]
struct RangeBatch {
    volume_bytes: i64,
    ranges: Vec<BlockMetadata>,
}

type BatchSender = mpsc::Sender<Result<RangeBatch, Status>>;

fn snapshot_id(field: &str, id: &str) -> Result<Origin, Status> {
    let not_found = || Status::not_found(format!("there is no snapshot {id}"));
    names::snapshot_of(required(field, id)?).ok_or_else(not_found)
}

impl Controller {
    /// Starts listing the ranges in the background, and returns the stream of messages.
    async fn changes<T: Send + 'static>(
        &self,
        asked: RangeQuery,
        deadline: Deadline,
        to_response: fn(RangeBatch) -> T,
    ) -> Answer<futures::stream::BoxStream<'static, Result<T, Status>>> {
        let (parts, waiting) = mpsc::channel(WAITING_MAX);
        self.metad
            .begin(move |client| async move {
                if let Err(reason) = read(&client, deadline, asked, &parts).await {
                    drop(parts.send(Err(reason)).await); // the caller may have disconnected
                }
            })
            .await?;
        let parts = ReceiverStream::new(waiting).map(move |part| part.map(to_response));
        Ok(Response::new(parts.boxed()))
    }
}

#[tonic::async_trait]
impl SnapshotMetadata for Controller {
    type GetMetadataAllocatedStream =
        futures::stream::BoxStream<'static, Result<GetMetadataAllocatedResponse, Status>>;
    type GetMetadataDeltaStream =
        futures::stream::BoxStream<'static, Result<GetMetadataDeltaResponse, Status>>;

    async fn get_metadata_allocated(
        &self,
        request: Request<GetMetadataAllocatedRequest>,
    ) -> Answer<Self::GetMetadataAllocatedStream> {
        let deadline = Deadline::of(&request);
        let request = request.into_inner();
        let asked = RangeQuery {
            target: snapshot_id("snapshot_id", &request.snapshot_id)?,
            base: None,
            from_byte: request.starting_offset,
            max_results: request.max_results,
        };
        let to_response = |part: RangeBatch| GetMetadataAllocatedResponse {
            block_metadata_type: BlockMetadataType::VariableLength.into(),
            volume_capacity_bytes: part.volume_bytes,
            block_metadata: part.ranges,
        };
        self.changes(asked, deadline, to_response).await
    }

    async fn get_metadata_delta(
        &self,
        request: Request<GetMetadataDeltaRequest>,
    ) -> Answer<Self::GetMetadataDeltaStream> {
        let deadline = Deadline::of(&request);
        let request = request.into_inner();
        let asked = RangeQuery {
            target: snapshot_id("target_snapshot_id", &request.target_snapshot_id)?,
            base: Some(snapshot_id("base_snapshot_id", &request.base_snapshot_id)?),
            from_byte: request.starting_offset,
            max_results: request.max_results,
        };
        let to_response = |part: RangeBatch| GetMetadataDeltaResponse {
            block_metadata_type: BlockMetadataType::VariableLength.into(),
            volume_capacity_bytes: part.volume_bytes,
            block_metadata: part.ranges,
        };
        self.changes(asked, deadline, to_response).await
    }
}

async fn read(
    client: &MetadClient,
    deadline: Deadline,
    asked: RangeQuery,
    parts: &BatchSender,
) -> Result<(), Status> {
    let not_found = || {
        let id = names::snapshot_id(asked.target);
        Status::not_found(format!("there is no snapshot {id}"))
    };
    let target = metad::snapshot(client, asked.target)
        .await
        .map_err(status)?;
    let target = target.filter(|s| !s.pending).ok_or_else(not_found)?;
    let volume = metad::volume(client, target.volume).await.map_err(status)?;
    let volume = volume.ok_or_else(not_found)?;
    let after = match asked.base {
        None => Generation(0),
        Some(base) => {
            let all = client.snapshots(named(volume.id)).await;
            let all = all.map_err(status)?.list;
            let base = snapshot::base(&all, base, &target);
            base.map_err(|(code, reason)| Status::new(code, reason))?
                .generation
        }
    };
    let size_bytes = target.bytes(&volume);
    let from = u64::try_from(asked.from_byte).ok();
    let Some(from) = from.filter(|from| *from <= size_bytes) else {
        return Err(Status::out_of_range(format!(
            "starting_offset is {}; the snapshot has {size_bytes} bytes",
            asked.from_byte
        )));
    };
    let opened = SnapshotReader::open(client, deadline.remaining(), &volume, &target).await;
    let reader = opened.map_err(|fault| Status::unavailable(fault.to_string()))?;
    send_ranges(&reader, after, from, asked.max_results, size_bytes, parts).await
}

/// Sends the changed ranges that end after byte offset `from`.
async fn send_ranges(
    reader: &SnapshotReader,
    after: Generation,
    from: u64,
    max_results: i32,
    size_bytes: u64,
    parts: &BatchSender,
) -> Result<(), Status> {
    let unit = u64::from(BLOCK_BYTES);
    let max_results = match usize::try_from(max_results) {
        Ok(0) | Err(_) => RANGES_MAX,
        Ok(max_results) => max_results.min(RANGES_MAX),
    };
    let part = |ranges: &[BlockMetadata]| RangeBatch {
        volume_bytes: signed(size_bytes),
        ranges: ranges.to_vec(),
    };
    let mut changes = pin!(reader.changed_blocks(after, Lba(from / unit)));
    let mut has_sent = false;
    while let Some(item) = changes.next().await {
        let item = item.map_err(|fault| Status::unavailable(fault.to_string()))?;
        let ranges = runs(&item.blocks)
            .into_iter()
            .map(|(start, count)| BlockMetadata {
                byte_offset: signed(start.0 * unit),
                size_bytes: signed(u64::from(count) * unit),
            });
        let ranges: Vec<BlockMetadata> = ranges
            .filter(|r| r.byte_offset + r.size_bytes > signed(from))
            .collect();
        for some in ranges.chunks(max_results) {
            has_sent = true;
            if parts.send(Ok(part(some))).await.is_err() {
                return Ok(()); // the caller has disconnected
            }
        }
    }
    if !has_sent {
        drop(parts.send(Ok(part(&[]))).await); // the caller still needs the volume's size
    }
    Ok(())
}
