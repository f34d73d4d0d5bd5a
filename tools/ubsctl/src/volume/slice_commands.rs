//! Sends commands directly to the slices of a volume.

use crate::context::Context;
use crate::failure::Failure;
use backup::jobs::JobError;
use backup::snapshot_reader::Connector;
use control_api::SliceView;
use control_health::guards::reverted::stale_head;
use control_health::guards::stale::Found;
use control_state::AttachGrant;
use nvmf::initiator::{OneShotError, Reply};
use nvmf::proto::status::Status;
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Generation, Nsid};
use slice::Response;
use slice::wire::Opener;
use transfer::storaged_pool::{Query, SliceCommand, Storaged, StoragedPool, locate};
use transfer::temporary_host::TemporaryHost;

/// A slice, and what its store has reported about it.
pub(super) struct Replica {
    pub(super) storaged: Storaged,
    pub(super) nsid: Nsid,
    pub(super) found: Found,
}

/// The connections to the storage servers.
pub(super) struct Stores<'a> {
    context: &'a Context,
    pool: StoragedPool,
}

impl<'a> Stores<'a> {
    /// Returns connections for the commands that need no session.
    pub(super) async fn for_reader(context: &'a Context) -> Result<Self, Failure> {
        Self::start(context, Connector::for_reader(&context.client).await?).await
    }

    pub(super) async fn for_host(
        context: &'a Context,
        host: &TemporaryHost,
    ) -> Result<Self, Failure> {
        let connector = Connector::for_host(&context.client, host.nqn.clone()).await?;
        Self::start(context, connector).await
    }

    async fn start(context: &'a Context, connector: Connector) -> Result<Self, Failure> {
        let pool = StoragedPool::start(connector)
            .await
            .map_err(Failure::error)?;
        Ok(Self { context, pool })
    }

    /// Begins a session on each slice, which fences all earlier holders.
    pub(super) async fn open(
        &self,
        grant: &AttachGrant,
        slices: impl IntoIterator<Item = &SliceView>,
    ) -> Result<(), Failure> {
        let (cluster, pool) = (self.context.cluster(), &self.pool);
        let opener = Opener {
            volume: grant.volume,
            ticket: [0; 32],
            known: None,
        };
        for (storaged, nsid) in locate(cluster, slices).await? {
            // A storaged refuses the new host until metad has announced it.
            let open = async || match pool
                .request(&storaged, Query::Open(nsid, grant.epoch, opener))
                .await
            {
                Ok(_) => Ok(Some(())),
                Err(OneShotError::Lost(_)) => {
                    pool.disconnect(&storaged);
                    Ok(None)
                }
                Err(fault @ OneShotError::Refused(_)) => Err(self.failure(&storaged, nsid, fault)),
            };
            let what = format!("{} to admit this command", storaged.address);
            cluster.poll(&what, open).await?;
        }
        Ok(())
    }

    pub(super) async fn read(
        &self,
        slices: impl IntoIterator<Item = &SliceView>,
    ) -> Result<Vec<Replica>, JobError> {
        let mut replicas = Vec::new();
        for (storaged, nsid) in locate(self.context.cluster(), slices).await? {
            let Response::Status(status) =
                self.ask(&storaged, nsid, SliceCommand::SliceState).await?
            else {
                return Err(invalid_answer(&storaged));
            };
            let has = self.generations(&storaged, nsid).await?;
            replicas.push(Replica {
                storaged,
                nsid,
                found: Found { status, has },
            });
        }
        Ok(replicas)
    }

    /// Begins the volume's head on an open slice, and ends the session. metad must have deleted the snapshots that the
    /// slice lacks.
    pub(super) async fn advance_and_close(
        &self,
        replica: &Replica,
        head: Generation,
    ) -> Result<(), Failure> {
        if let Some(old_head) = stale_head(&replica.found.has, head) {
            // The old head becomes a snapshot that metad does not have, so the store merges it into the new head.
            if replica.found.has.head < head {
                self.send(replica, SliceCommand::BeginGeneration(head))
                    .await?;
            }
            let complete = SliceCommand::CompleteGeneration(old_head);
            if let Err(failure) = self.send(replica, complete).await {
                // The store may drop its old head at any time, because metad has no such snapshot.
                let now = self.generations(&replica.storaged, replica.nsid).await?;
                if now.snapshots.contains_key(&old_head) {
                    return Err(failure);
                }
            }
        }
        self.send(replica, SliceCommand::CloseSlice).await
    }

    pub(super) async fn send(
        &self,
        replica: &Replica,
        command: SliceCommand,
    ) -> Result<(), Failure> {
        self.ask(&replica.storaged, replica.nsid, command).await?;
        Ok(())
    }

    async fn generations(
        &self,
        storaged: &Storaged,
        nsid: Nsid,
    ) -> Result<VolumeGenerations, JobError> {
        let Response::Generations(has) = self
            .ask(storaged, nsid, SliceCommand::ReadGenerations)
            .await?
        else {
            return Err(invalid_answer(storaged));
        };
        Ok(has)
    }

    async fn ask(
        &self,
        storaged: &Storaged,
        nsid: Nsid,
        command: SliceCommand,
    ) -> Result<Response, JobError> {
        let reply = async || match self
            .pool
            .request(storaged, Query::Slice(nsid, command.clone()))
            .await
        {
            Ok(reply) => Ok(Some(reply)),
            // A store releases a held slice shortly after metad has decided on it.
            Err(OneShotError::Refused(Status::PATH_INACCESSIBLE)) => Ok(None),
            Err(fault) => Err(self.failure(storaged, nsid, fault)),
        };
        let what = format!("the storaged at {}", storaged.address);
        let Reply { result, data } = self.context.cluster().poll(&what, reply).await?;
        command
            .decode_response(result, &data)
            .map_err(|_| invalid_answer(storaged))
    }

    fn failure(&self, storaged: &Storaged, nsid: Nsid, fault: OneShotError) -> JobError {
        let (address, fault) = (storaged.address, self.pool.explain(fault));
        JobError::Failed(format!("{nsid} at {address} {fault}"))
    }
}

fn invalid_answer(storaged: &Storaged) -> JobError {
    JobError::Failed(format!(
        "the storaged at {} sent an invalid answer; check its version",
        storaged.address
    ))
}
