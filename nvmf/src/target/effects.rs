//! Carries out the actions (effects) that the NVMe/TCP controller state machine requests, as socket operations on the
//! reactor and as calls to the storage backend.

use super::buffers::{Waiter, is_large, large_slots_are_scarce};
use super::command::kind_of;
use super::limits::FULL_REMEDY;
use super::link::Link;
use super::sender::Payload;
use super::shares::{SlotCounts, extra_depth_max};
use super::{Command, CommandId, Namespaces, Target};
use crate::proto::chap::ChapFailure;
use crate::proto::controller::{
    Admission, AssociationId, BufferUse, CloseReason, Effect, Event, HostProof, IdentifyQuery,
    Outgoing, Response,
};
use crate::proto::fabrics::{ConnectData, nqn};
use crate::proto::identify::{IDENTIFY_BYTES, IdentifyNamespace, active_list, descriptors};
use crate::proto::path_probe::is_probe;
use crate::proto::pdu::{FatalError, Header, WRONG_DIGEST};
use crate::proto::status::Status;
use reactor::{BufMut, Driver};
use zerocopy::{FromBytes, IntoBytes};

impl Target {
    /// Performs the queued effects, and any that they cause, until none is left.
    pub(super) fn perform_effects(&mut self, io: &mut dyn Driver, namespaces: &mut dyn Namespaces) {
        while !self.effects.is_empty() {
            let spare = std::mem::take(&mut self.effects_spare);
            let mut batch = std::mem::replace(&mut self.effects, spare);
            for effect in batch.drain(..) {
                self.perform_effect(io, namespaces, effect);
            }
            self.effects_spare = batch;
        }
    }

    /// Performs the effects of a reply, which must all be sends.
    pub(super) fn perform_sends(&mut self) {
        let mut batch = std::mem::take(&mut self.effects);
        for effect in batch.drain(..) {
            let Effect::Send {
                connection,
                pdu,
                data,
            } = effect
            else {
                unreachable!("a reply caused {effect:?} instead of a send");
            };
            self.send(connection, pdu, data);
        }
        self.effects = batch;
    }

    fn perform_effect(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
        effect: Effect,
    ) {
        match effect {
            Effect::Send {
                connection,
                pdu,
                data,
            } => self.send(connection, pdu, data),
            Effect::Terminate {
                connection,
                bytes,
                fatal,
            } => self.terminate(io, connection, bytes, fatal),
            Effect::TakeBuffer {
                connection,
                slot,
                len_bytes,
                purpose,
            } => {
                let generation = self.link_mut(connection).generation;
                self.take_buffer(
                    io,
                    Waiter {
                        connection,
                        generation,
                        slot,
                        len_bytes,
                        purpose,
                    },
                );
            }
            Effect::ReleaseBuffer { connection, slot } => {
                drop(self.take_slot_buffer(io, connection, slot));
            }
            Effect::AuthenticationFailed {
                connection,
                failure,
            } => self.on_authentication_failed(io, connection, failure),
            Effect::TargetFull {
                connection,
                host_nqn,
            } => self.on_full(io, connection, &host_nqn),
            Effect::ReadConnectData { .. }
            | Effect::ReadAuthData { .. }
            | Effect::Identify { .. }
            | Effect::Admit { .. } => {
                self.call_backend(io, namespaces, effect);
            }
            Effect::Close {
                connection,
                reset,
                reason,
            } => self.close_with_reason(io, connection, reset, reason),
            Effect::AssociationStarted { association, proof } => {
                self.on_association_started(namespaces, association, proof)
            }
            Effect::AssociationEnded {
                association,
                host_nqn,
                reason,
            } => {
                let id = association.0;
                tracing::info!(association = id, host = %host_nqn, why = ?reason, "association gone");
                namespaces.on_association_ended(io, association);
            }
        }
    }

    fn call_backend(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
        effect: Effect,
    ) {
        match effect {
            Effect::ReadConnectData { connection, slot } => {
                self.read_connect_data(io, namespaces, connection, slot);
            }
            Effect::ReadAuthData { connection, slot } => {
                self.read_auth_data(io, namespaces, connection, slot)
            }
            Effect::Identify {
                connection,
                slot,
                query,
                nsid,
                len_bytes_max,
            } => {
                let host = self
                    .core
                    .host_of(connection)
                    .expect("Identify needs an association");
                let response = identify(namespaces, host, query, nsid, len_bytes_max);
                self.step(io, connection, Event::Replied { slot, response });
            }
            Effect::Admit {
                connection,
                slot,
                association,
                op: work,
                sqe,
                len_bytes,
            } => {
                let buffer = self.take_slot_buffer(io, connection, slot);
                let id = CommandId {
                    connection,
                    generation: self.link_mut(connection).generation,
                    slot,
                };
                let kind = kind_of(work, &sqe, buffer, len_bytes);
                let nsid = sqe.nsid.get();
                self.counters.commands_admitted += 1;
                self.link_mut(connection).batch_commands += 1;
                namespaces.admit(
                    io,
                    Command {
                        id,
                        association,
                        nsid,
                        kind,
                    },
                );
            }
            Effect::Send { .. }
            | Effect::Terminate { .. }
            | Effect::TakeBuffer { .. }
            | Effect::ReleaseBuffer { .. }
            | Effect::Close { .. }
            | Effect::AuthenticationFailed { .. }
            | Effect::TargetFull { .. }
            | Effect::AssociationStarted { .. }
            | Effect::AssociationEnded { .. } => {
                unreachable!("{effect:?} is not a call to the backend")
            }
        }
    }

    fn take_buffer(&mut self, io: &mut dyn Driver, waiter: Waiter) {
        if waiter.purpose == BufferUse::InCapsule {
            self.link_mut(waiter.connection).large_capsules = is_large(waiter.len_bytes);
        } else if !self.claim_share(io.arena(), waiter) {
            self.counters.buffer_waits += 1;
            return;
        }
        match self.buffers.take(io.arena(), waiter) {
            Some(buffer) => self.buffer_ready(io, waiter, buffer),
            None => self.counters.buffer_waits += 1,
        }
    }

    fn close_with_reason(
        &mut self,
        io: &mut dyn Driver,
        on: u32,
        reset: bool,
        reason: CloseReason,
    ) {
        let peer = match self.handshakes.get(&on) {
            Some(new) => new.peer,
            None => self.link_mut(on).peer,
        };
        if matches!(
            reason,
            CloseReason::Evicted | CloseReason::HandshakeFailed | CloseReason::OutOfBuffers
        ) {
            // A peer can cause this as often as it can connect, so it must not fill the log.
            self.counters.connections_evicted += u64::from(reason == CloseReason::Evicted);
            tracing::debug!(%peer, why = ?reason, "connection closed");
        } else if reason != CloseReason::PeerClosed && self.may_log(io, on) {
            tracing::info!(%peer, why = ?reason, "connection closed");
        }
        self.close(io, on, reset);
    }

    /// Returns whether to log an error of this connection. The errors of admitted hosts are always logged.
    fn may_log(&mut self, io: &dyn Driver, connection: u32) -> bool {
        let link = self.links[connection as usize].as_ref();
        link.is_some_and(Link::is_admitted) || self.log_limit.allows(io.now_ns())
    }

    fn terminate(&mut self, io: &dyn Driver, connection: u32, bytes: Vec<u8>, fatal: FatalError) {
        self.counters.count_violation(fatal);
        self.link_mut(connection).sender.push_raw(bytes);
        if self.may_log(io, connection) {
            let peer = self.link_mut(connection).peer;
            tracing::info!(%peer, %fatal, "connection terminated");
        }
        self.mark_dirty(connection);
    }

    pub(super) fn note_wrong_data_digest(&mut self, io: &dyn Driver, connection: u32) {
        self.counters.data_digest_errors += 1;
        if self.may_log(io, connection) {
            let peer = self.link_mut(connection).peer;
            tracing::warn!(%peer, "{WRONG_DIGEST}");
        }
    }

    fn on_authentication_failed(&mut self, io: &dyn Driver, connection: u32, failure: ChapFailure) {
        self.counters.authentications_failed += 1;
        if self.may_log(io, connection) {
            let peer = self.link_mut(connection).peer;
            let host = self.core.challenged_host(connection).unwrap_or_default();
            tracing::info!(%peer, %host, "authentication failed: {failure}");
        }
    }

    fn on_full(&mut self, io: &dyn Driver, connection: u32, host: &str) {
        self.counters.connections_refused += 1;
        if self.may_log(io, connection) {
            let peer = self.link_mut(connection).peer;
            tracing::warn!(%peer, %host, "host refused: too many hosts are connected; {FULL_REMEDY}");
        }
    }

    fn on_association_started(
        &mut self,
        namespaces: &mut dyn Namespaces,
        association: AssociationId,
        proof: HostProof,
    ) {
        self.counters.associations_begun += 1;
        let host = self.core.host_nqn(association).unwrap_or_default();
        tracing::info!(association = association.0, %host, "association begun");
        namespaces.on_association(association, host, proof);
    }

    fn send(&mut self, connection: u32, pdu: Header, data: Outgoing) {
        let framing = self.core.framing(connection);
        let link = self.link_mut(connection);
        if link.closing {
            return;
        }
        let payload = match data {
            Outgoing::None => Payload::None,
            Outgoing::Bytes(bytes) => Payload::Bytes(bytes),
            Outgoing::Slot { slot, .. } => Payload::Buf(link.held.take_full(slot)),
        };
        let is_r2t = matches!(pdu, Header::R2t(_));
        let buffer_bytes = match &payload {
            Payload::Buf(buf) => Some(buf.len_bytes()),
            Payload::None | Payload::Bytes(_) => None,
        };
        link.sender.push(pdu, framing, payload);
        if let Some(len_bytes) = buffer_bytes {
            self.charge_share(connection, len_bytes);
        }
        self.counters.r2ts += u64::from(is_r2t);
        self.mark_dirty(connection);
    }

    /// Gives a command its buffer, unless its connection has closed in the meantime.
    pub(super) fn buffer_ready(&mut self, io: &mut dyn Driver, waiter: Waiter, buffer: BufMut) {
        let Waiter {
            connection,
            generation,
            slot,
            len_bytes,
            purpose,
        } = waiter;
        let alive = self.links[connection as usize]
            .as_ref()
            .is_some_and(|l| l.generation == generation);
        if !alive || !self.core.is_open(connection) {
            return self.buffers.release(purpose, len_bytes);
        }
        let link = self.link_mut(connection);
        link.held.hold_empty(slot, buffer, purpose);
        if purpose != BufferUse::Read {
            // A capsule that waited for its buffer has kept the target from receiving, which is not the host's fault.
            if link.incoming_buffers == 0 || purpose == BufferUse::InCapsule {
                link.incoming_ns = io.now_ns();
            }
            link.incoming_buffers += 1;
            self.timeouts.watch_for_stall();
        }
        self.step(io, connection, Event::BufferReady { slot });
    }

    /// Takes the command's buffer, if it has one, and releases its quota.
    fn take_slot_buffer(&mut self, io: &dyn Driver, connection: u32, slot: u16) -> Option<BufMut> {
        let link = self.link_mut(connection);
        let (buffer, purpose) = link.held.take_empty(slot)?;
        if purpose != BufferUse::Read {
            link.incoming_buffers -= 1;
            link.incoming_ns = io.now_ns();
        }
        if purpose == BufferUse::R2t {
            self.release_share(connection, SlotCounts::one(buffer.len_bytes()));
        }
        self.buffers.release(purpose, buffer.len_bytes());
        Some(buffer)
    }

    fn read_connect_data(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
        connection: u32,
        slot: u16,
    ) {
        let buffer = self
            .take_slot_buffer(io, connection, slot)
            .expect("Connect has data");
        let peer = self.link_mut(connection).identity;
        let admission = ConnectData::ref_from_bytes(buffer.bytes())
            .ok()
            // A probe needs no admission, and the backend would log it as a refused host.
            .filter(|data| !is_probe(data))
            .and_then(|data| nqn(&data.hostnqn))
            .map_or(Admission::Refuse, |host| namespaces.admission(host, peer));
        let large_capsules = self.config.large_capsules && !large_slots_are_scarce(io.arena());
        self.core.set_large_capsules(large_capsules);
        self.core.set_extra_depth_max(extra_depth_max(io.arena()));
        let event = Event::ConnectData {
            slot,
            data: buffer.bytes(),
            peer,
            admission,
        };
        self.step(io, connection, event);
        self.join_share_if_admitted(connection);
    }

    fn read_auth_data(
        &mut self,
        io: &mut dyn Driver,
        namespaces: &mut dyn Namespaces,
        connection: u32,
        slot: u16,
    ) {
        let buffer = self
            .take_slot_buffer(io, connection, slot)
            .expect("Authentication Send has data");
        let peer = self.link_mut(connection).identity;
        let host = self.core.challenged_host(connection);
        let event = Event::AuthData {
            slot,
            data: buffer.bytes(),
            admission: namespaces.admission(host.expect("the command was validated"), peer),
            random: namespaces.chap_challenge(),
        };
        self.step(io, connection, event);
        self.join_share_if_admitted(connection);
    }

    fn join_share_if_admitted(&mut self, connection: u32) {
        if let Some(queue) = self.core.admitted_queue(connection)
            && !self.link_mut(connection).is_admitted()
        {
            let claimed = self.link_mut(connection).claimed;
            let share = self.shares.join(queue.association, claimed);
            let link = self.link_mut(connection);
            (link.share, link.is_admin_queue) = (Some(share), queue.qid == 0);
        }
    }
}

/// Answers an Identify command from the backend's metadata.
fn identify(
    namespaces: &mut dyn Namespaces,
    host: &str,
    query: IdentifyQuery,
    nsid: u32,
    len_bytes_max: u32,
) -> Response {
    let visible = namespaces.list(host);
    let info = || {
        visible
            .contains(&nsid)
            .then(|| namespaces.identify(nsid))
            .flatten()
    };
    let data = match query {
        IdentifyQuery::List { above } => Some(active_list(&visible, above)),
        // An inactive namespace is all zero, not an error.
        IdentifyQuery::Namespace => Some(info().map_or_else(
            || vec![0; IDENTIFY_BYTES as usize],
            |info| IdentifyNamespace::new(&info).as_bytes().to_vec(),
        )),
        IdentifyQuery::Descriptors => info().map(|info| descriptors(&info)),
    };
    data.map_or(Status::INVALID_NAMESPACE.into(), |mut data| {
        data.truncate(len_bytes_max as usize);
        Response::data(Outgoing::Bytes(data))
    })
}
