//! Translates the NVMe target's commands into store requests, and checks that the host may send them.

use super::pending::{CommandHeader, InspectedRange, Pending};
use super::replies::status_reply;
use super::{ANY_BIT, AppEvent, DISCONNECT_BIT, Slices};
use crate::nvme_status::status_of_malformed;
use nvmf::proto::status::Status;
use nvmf::target::{
    Admission, AssociationId, Command, CommandKind, HostProof, NamespaceInfo, Namespaces,
};
use reactor::{Driver, PeerIdentity};
use shardmap::units::{
    BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba, MembershipSeq, Moment, Nsid, OpenId,
};
use slice::wire::opcode::{GROW_STORE, INSPECT_REPLICA, OPEN_SLICE, SHOW_TICKET};
use slice::wire::{KnownOpenIds, Opener};
use storaged_core::access::{Operation, Refusal};
use storaged_core::heal::BlockLocation;
use storaged_core::open_id_proofs::{ClaimOutcome, RevertClaim};
use storaged_core::{SliceUpdate, StoreUpdate};
use store::{LocalOp, OpenIdMatch, SliceState, Store, StoreOp, StoreRequest};

impl Slices {
    /// Returns whether an open-access namespace is closed to this association, because its host was removed from the
    /// cluster after it had connected.
    fn is_closed_to(&self, association: AssociationId, nsid: u32) -> bool {
        let host = self.access.host(association.0);
        host.is_some_and(|(nqn, _)| !self.access.lists_host(nqn))
            && self.slice(nsid).is_some_and(|s| s.spec.open_access)
    }

    /// Starts a host's command, or returns the status with which it is refused.
    fn begin_command(&mut self, io: &mut dyn Driver, command: Command) -> Result<(), Status> {
        let Command {
            id,
            association,
            nsid,
            kind,
        } = command;
        if let CommandKind::Vendor {
            opcode,
            cdw10_15,
            data,
            reply_len_bytes,
        } = &kind
        {
            if *opcode == GROW_STORE {
                return self.begin_growth(io, id, association, *cdw10_15, *reply_len_bytes);
            }
            if *opcode == SHOW_TICKET {
                let (now, data) = (Moment(io.now_ns()), data.as_deref().unwrap_or_default());
                return self.show_ticket(now, (id, association, nsid), *cdw10_15, data);
            }
        }
        let store_index = self.store_of_slice.get(&nsid).copied();
        let store_index = store_index.filter(|_| !self.is_closed_to(association, nsid));
        let store_index = store_index.ok_or(Status::INVALID_NAMESPACE)?;
        // A host treats this as a path that is down: it holds its writes or uses another replica.
        if !self.serves(store_index, io.now_ns())
            || !self.open_id_proofs.serves(store_index, Nsid(nsid))
        {
            return Err(Status::PATH_INACCESSIBLE);
        }
        let header = CommandHeader {
            id,
            association,
            nsid,
            store_index,
        };
        self.begin_slice_command(io, header, kind)
    }

    /// Continues with a command whose slice is on a store that is in service.
    fn begin_slice_command(
        &mut self,
        io: &mut dyn Driver,
        header: CommandHeader,
        kind: CommandKind,
    ) -> Result<(), Status> {
        let CommandHeader {
            id,
            association,
            nsid,
            store_index,
        } = header;
        if let CommandKind::Deallocate { ranges } = &kind {
            self.authorize(association, nsid, Operation::Write)?;
            self.begin_deallocate(header, ranges);
            return Ok(());
        }
        let opener = opener_of(&kind)?;
        // For a standard host the tag field is a hint about the data, and its volume has no snapshots.
        let kind = if self.standard.contains(&nsid) {
            untagged(kind)
        } else {
            kind
        };
        let (op, vendor) = operation(kind)?;
        let (permission, inspects) = if let StoreOp::Local(LocalOp::Inspect(range, generation)) = op
        {
            let blocks = InspectedRange {
                store_index,
                nsid: Nsid(nsid),
                range,
                generation,
            };
            (Operation::ReadReplica, Some(Box::new(blocks)))
        } else {
            (Operation::of(&op), None)
        };
        self.authorize(association, nsid, permission)?;
        if let Some(opener) = opener {
            self.check_opener(Moment(io.now_ns()), &header, opener)?;
        }
        let completes = matches!(
            op,
            StoreOp::CompleteSlice(_) | StoreOp::CompleteGeneration(_)
        );
        let pending = Pending {
            id,
            vendor,
            deallocation: None,
            completes: completes.then_some(Nsid(nsid)),
            stamp: stamp_seq(&op).map(|seq| (Nsid(nsid), seq)),
            opens_or_stamps: matches!(op, StoreOp::OpenSlice { .. } | StoreOp::Stamp(_))
                .then_some(Nsid(nsid)),
            reads: read_generation(&op).map(|generation| (store_index, generation)),
            loses: lost_block(&op, store_index, Nsid(nsid)),
            inspects,
            ahead_of_store: self.ahead_of_store.contains(&(association, nsid)),
        };
        self.begin(io, &header, op, pending);
        Ok(())
    }

    pub(super) fn begin(
        &mut self,
        io: &mut dyn Driver,
        command: &CommandHeader,
        op: StoreOp,
        pending: Pending,
    ) {
        let id = self.next_id;
        self.next_id = (self.next_id + 1) & !ANY_BIT;
        self.pending.insert(id, pending);
        let request = StoreRequest {
            id,
            slice: Nsid(command.nsid),
            association: command.association.0,
            op,
        };
        if let Some(trace) = &mut self.trace {
            trace.begin(&request);
        }
        if self.s3_slices.contains(&command.nsid) {
            self.read_through.begin(&request);
        }
        let store_index = command.store_index;
        let Some(request) = self.unless_restoring(io.now_ns(), store_index, request) else {
            return;
        };
        let full = |store: &Store| !store.has_free_slot();
        if self.queued.contains_key(&store_index)
            || self.stores[store_index].as_ref().is_some_and(full)
        {
            self.queued
                .entry(store_index)
                .or_default()
                .push_back(request);
        } else {
            self.submit(io, store_index, request);
        }
    }

    /// Submits queued requests to the stores that have capacity again. Returns true if it submitted any.
    pub(crate) fn submit_queued(&mut self, io: &mut dyn Driver) -> bool {
        if self.queued.is_empty() {
            return false;
        }
        let mut any = false;
        for (store_index, mut queue) in std::mem::take(&mut self.queued) {
            while self.stores[store_index]
                .as_ref()
                .is_none_or(Store::has_free_slot)
                && let Some(request) = queue.pop_front()
            {
                any = true;
                self.submit(io, store_index, request);
            }
            if !queue.is_empty() {
                self.queued.insert(store_index, queue);
            }
        }
        any
    }

    /// Returns whether the store recognises the open IDs that a client presents: the one that the client saw itself,
    /// and the one that it got from metad. An unknown ID means that the store was reverted, or that the ID is false.
    fn knows_open_ids(&mut self, now: Moment, header: &CommandHeader, known: KnownOpenIds) -> bool {
        let client = (header.association, header.nsid);
        self.ahead_of_store.remove(&client);
        let store = self.stores[header.store_index].as_ref().expect("it serves");
        let nsid = Nsid(header.nsid);
        let Some(slice) = store.slice(nsid) else {
            return true; // the store refuses to open it
        };
        let is_ahead = store.match_open_id(known.from_store) != OpenIdMatch::InHistory;
        let is_unknown = |open_id: &OpenId| store.match_open_id(*open_id) == OpenIdMatch::Unknown;
        let unknown = [known.from_store, known.from_metad]
            .into_iter()
            .find(is_unknown);
        if let Some(unknown) = unknown {
            let claim = RevertClaim {
                nsid,
                unknown,
                proof: known.proof,
                current: store.open_id(),
            };
            if !self.on_revert_claim(now, header, claim, &slice) {
                return false;
            }
        }
        if is_ahead && !slice.incomplete {
            self.ahead_of_store.insert(client);
        }
        true
    }

    /// Handles an unknown open ID, and returns whether the host may open the slice nevertheless.
    fn on_revert_claim(
        &mut self,
        now: Moment,
        header: &CommandHeader,
        claim: RevertClaim,
        slice: &SliceState,
    ) -> bool {
        let (store_index, secure) = (header.store_index, self.access.requires_security());
        match self
            .open_id_proofs
            .on_claim(now, store_index, claim, secure)
        {
            ClaimOutcome::SliceKept => return true,
            ClaimOutcome::Impossible => {
                self.refuse(Refusal::FalseOpenId, header.association, header.nsid);
            }
            ClaimOutcome::CloseSlice => {
                self.refuse(Refusal::FalseOpenId, header.association, header.nsid);
                let update = SliceUpdate::RevertClaimed {
                    store_index,
                    volume: slice.spec.volume,
                };
                self.app_events
                    .push_back(AppEvent::Slice(claim.nsid, update));
            }
            ClaimOutcome::CloseStore => {
                let host = self.access.host(header.association.0).map(|(nqn, _)| nqn);
                tracing::warn!(
                    host,
                    nsid = header.nsid,
                    open_id = claim.unknown.0,
                    "a host presented an open ID that this store never had; the store is treated as reverted"
                );
                let update = StoreUpdate::UnknownOpenId(claim.unknown);
                self.app_events
                    .push_back(AppEvent::Store(store_index, update));
            }
        }
        false
    }

    /// Checks a request to open a slice: the store must recognise the client's open IDs, and the slice must belong to
    /// the volume that the client expects.
    fn check_opener(
        &mut self,
        now: Moment,
        header: &CommandHeader,
        opener: Opener,
    ) -> Result<(), Status> {
        if !self.knows_open_ids(now, header, opener.known.unwrap_or_default()) {
            return Err(Status::PATH_INACCESSIBLE);
        }
        let slice = self.slice(header.nsid);
        if slice.is_some_and(|slice| slice.spec.volume != opener.volume) {
            return Err(Status::UNKNOWN_VOLUME);
        }
        Ok(())
    }
}

/// Decodes the client's part of an OpenSlice. Returns `None` for any other command.
fn opener_of(kind: &CommandKind) -> Result<Option<Opener>, Status> {
    let CommandKind::Vendor {
        opcode: OPEN_SLICE,
        data: Some(data),
        ..
    } = kind
    else {
        return Ok(None);
    };
    Opener::read(data).map(Some).map_err(status_of_malformed)
}

/// Clears the generation tag of a command, so that it addresses the head.
fn untagged(mut kind: CommandKind) -> CommandKind {
    if let CommandKind::Read { tag, .. }
    | CommandKind::Write { tag, .. }
    | CommandKind::WriteZeroes { tag, .. } = &mut kind
    {
        *tag = 0;
    }
    kind
}

/// Returns the generation that an operation reads, if a bad block makes it fail.
fn read_generation(op: &StoreOp) -> Option<Generation> {
    if let StoreOp::Read { generation, .. }
    | StoreOp::ReadReplica(_, generation)
    | StoreOp::Hash(_, generation) = op
    {
        return Some(*generation);
    }
    None
}

/// Returns the block that an operation marks as lost.
fn lost_block(op: &StoreOp, store_index: usize, nsid: Nsid) -> Option<Box<BlockLocation>> {
    let StoreOp::MarkLost(lba, generation) = *op else {
        return None;
    };
    Some(Box::new(BlockLocation {
        store_index,
        nsid,
        generation,
        lba,
    }))
}

/// Converts a command into a store operation. For a vendor command, also returns the maximum size of the reply.
fn operation(kind: CommandKind) -> Result<(StoreOp, Option<u32>), Status> {
    let range =
        |slba, blocks| BlockRange::new(Lba(slba), Blocks(blocks)).ok_or(Status::LBA_OUT_OF_RANGE);
    let op = match kind {
        CommandKind::Read {
            slba,
            blocks,
            into,
            tag,
        } => StoreOp::Read {
            range: range(slba, blocks)?,
            generation: Generation(tag),
            into,
        },
        CommandKind::Write {
            slba,
            blocks,
            fua,
            data,
            tag,
        } => StoreOp::Write {
            range: range(slba, blocks)?,
            from: data,
            fua,
            generation: Generation(tag),
        },
        CommandKind::Flush => StoreOp::Flush,
        CommandKind::WriteZeroes {
            slba,
            blocks,
            deallocate,
            fua,
            tag,
        } => StoreOp::Zero {
            range: range(slba, blocks)?,
            deallocate,
            fua,
            generation: Generation(tag),
        },
        CommandKind::Deallocate { .. } => unreachable!("a Deallocate is split into parts earlier"),
        CommandKind::Vendor {
            opcode,
            cdw10_15,
            data,
            reply_len_bytes,
        } => {
            let op = match opcode {
                INSPECT_REPLICA => slice::inspect_replica::decode_request(cdw10_15)
                    .map(|(range, generation)| StoreOp::Local(LocalOp::Inspect(range, generation))),
                _ => StoreOp::read(opcode, cdw10_15, data.as_deref().unwrap_or_default()),
            };
            return Ok((op.map_err(status_of_malformed)?, Some(reply_len_bytes)));
        }
    };
    Ok((op, None))
}

impl Namespaces for Slices {
    fn admission(&self, host_nqn: &str, peer: Option<PeerIdentity>) -> Admission {
        self.decide_admission(host_nqn, peer)
    }

    /// Lists only the open-access namespaces. Any other would appear on the host as a block device that refuses every
    /// command. clientd learns its slices from metad.
    fn list(&self, host_nqn: &str) -> Vec<u32> {
        if !self.access.lists_host(host_nqn) {
            return Vec::new();
        }
        let open = |nsid: &u32| self.slice(*nsid).is_some_and(|s| s.spec.open_access);
        self.store_of_slice.keys().copied().filter(open).collect()
    }

    fn identify(&self, nsid: u32) -> Option<NamespaceInfo> {
        let slice = self.slice(nsid)?;
        let mut nguid = slice.spec.volume.0;
        // A volume has a namespace on each of its stores. They hold different shards and are not alternative paths to
        // the same data, so their identifiers must differ.
        for (byte, salt) in nguid.iter_mut().rev().zip(nsid.to_le_bytes()) {
            *byte ^= salt;
        }
        Some(NamespaceInfo {
            size_blocks: slice.spec.size_blocks,
            used_blocks: slice.used_blocks,
            nguid,
            uuid: nguid,
            thin: true,
            deallocate_blocks: u16::try_from(EXTENT_BLOCKS).expect("an extent is small"),
        })
    }

    fn admit(&mut self, io: &mut dyn Driver, command: Command) {
        self.has_target_calls = true;
        let id = command.id;
        if let Err(status) = self.begin_command(io, command) {
            self.replies.push(status_reply(id, status));
        }
    }

    fn on_association(&mut self, association: AssociationId, host_nqn: &str, proof: HostProof) {
        self.has_target_calls = true;
        self.begin_association(association, host_nqn, proof);
    }

    fn on_association_ended(&mut self, io: &mut dyn Driver, association: AssociationId) {
        self.has_target_calls = true;
        self.end_association(association);
        self.ahead_of_store
            .retain(|(client, _)| *client != association);
        for index in 0..self.stores.len() {
            let id = DISCONNECT_BIT;
            let op = StoreOp::Local(LocalOp::AssociationGone);
            let request = StoreRequest {
                id,
                slice: Nsid(0),
                association: association.0,
                op,
            };
            self.submit(io, index, request);
        }
    }
}

const fn stamp_seq(op: &StoreOp) -> Option<MembershipSeq> {
    if let StoreOp::Stamp(stamp) = op {
        Some(stamp.seq)
    } else {
        None
    }
}
