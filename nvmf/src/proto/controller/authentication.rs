//! The Authentication Send and Receive commands, which carry DH-HMAC-CHAP.
//!
//! A queue whose host must authenticate belongs to no association until it has done so. It therefore occupies no queue
//! ID, does not count as an association, and cannot extend a keep-alive deadline. It has one attempt, within the
//! deadline of the connection's setup.
//!
//! The host may authenticate a live queue again, usually to present a new secret. The queue keeps working meanwhile,
//! and also if that fails, for as long as the secret that it proved before is valid.

use super::super::chap::{Challenge, ChapSecret, Context, HASH_BYTES, MESSAGE_BYTES_MAX};
use super::super::fabrics::{AUTH_PROTOCOL_CHAP, FCTYPE_AUTH_RECEIVE, FCTYPE_AUTH_SEND, fctype};
use super::super::sqe::{Sqe, admin};
use super::super::status::Status;
use super::commands::Data;
use super::slots::Dispatch;
use super::{Admission, Core, Effect, Outgoing, Response, Stage, limits};

/// Returns whether a command is Authentication Send or Authentication Receive.
pub(super) fn is_authentication(sqe: &Sqe) -> bool {
    sqe.opcode == admin::FABRICS && [FCTYPE_AUTH_SEND, FCTYPE_AUTH_RECEIVE].contains(&fctype(sqe))
}

pub(super) fn validate_authentication(sqe: &Sqe) -> Result<(Dispatch, Data), Status> {
    let len_bytes = sqe.sgl.length.get();
    if sqe.cdw(10) & !0xff != AUTH_PROTOCOL_CHAP || len_bytes > limits::AUTH_BYTES_MAX {
        return Err(Status::INVALID_FIELD);
    }
    if sqe.cdw(11) != len_bytes {
        return Err(Status::SGL_LENGTH_INVALID);
    }
    if fctype(sqe) == FCTYPE_AUTH_SEND {
        return Ok((Dispatch::AuthSend, Data::In));
    }
    if (len_bytes as usize) < MESSAGE_BYTES_MAX {
        return Err(Status::INVALID_FIELD);
    }
    Ok((Dispatch::AuthReceive, Data::Out))
}

impl Core {
    /// Returns the host NQN that the connection's Connect claimed, if that host must authenticate.
    pub fn challenged_host(&self, connection: u32) -> Option<&str> {
        let authentication = self.connection(connection).authentication.as_ref()?;
        Some(&authentication.request.host_nqn)
    }

    pub(super) fn on_auth_data(
        &mut self,
        connection: u32,
        slot: u16,
        message: &[u8],
        admission: &Admission,
        random: [u8; HASH_BYTES],
        out: &mut Vec<Effect>,
    ) {
        let fresh = self.next_challenge(random);
        let this = self.connections[connection as usize].as_mut();
        let this = this.expect("an open connection");
        let authentication = this.authentication.as_mut().expect("validated");
        if authentication.has_failed {
            return self.complete(
                connection,
                slot,
                Status::AUTHENTICATION_REQUIRED.into(),
                out,
            );
        }
        let context = Context {
            host_nqn: &authentication.request.host_nqn,
            subsystem_nqn: &self.identity.subnqn,
            secrets: admission.secrets(),
            fresh,
        };
        // The command succeeds even if the authentication fails. The host learns that from its next Receive.
        let mut status = Status::SUCCESS;
        match authentication.transaction.on_send(message, &context) {
            Ok(None) => {}
            Ok(Some(secret)) => status = self.on_authenticated(connection, secret, out),
            Err(failure) => {
                authentication.has_failed = this.stage == Stage::Authenticating;
                out.push(Effect::AuthenticationFailed {
                    connection,
                    failure,
                });
            }
        }
        self.complete(connection, slot, status.into(), out);
    }

    /// Records the proved secret, and performs the Connect that has waited for it, if there is one.
    fn on_authenticated(
        &mut self,
        connection: u32,
        secret: ChapSecret,
        out: &mut Vec<Effect>,
    ) -> Status {
        let this = self.connection_mut(connection);
        let authentication = this.authentication.as_mut().expect("validated");
        authentication.secret = Some(secret);
        if this.stage != Stage::Authenticating {
            return Status::SUCCESS;
        }
        let request = authentication.request.clone();
        let Err((status, _)) = self.create_queue(connection, &request, out) else {
            return Status::SUCCESS;
        };
        let authentication = self.connection_mut(connection).authentication.as_mut();
        authentication.expect("validated").has_failed = true;
        status
    }

    pub(super) fn on_auth_receive(&mut self, connection: u32, slot: u16, out: &mut Vec<Effect>) {
        let len_bytes = self.data_bytes(connection, slot);
        let authentication = self.connection_mut(connection).authentication.as_mut();
        let transaction = &mut authentication.expect("validated").transaction;
        let response = match transaction.on_receive() {
            Some(message) => {
                let mut data = message.to_vec();
                data.resize(len_bytes as usize, 0);
                Response::data(Outgoing::Bytes(data))
            }
            None => Status::COMMAND_SEQUENCE.into(),
        };
        self.complete(connection, slot, response, out);
    }

    /// Numbers a challenge. The numbers start at a random value, and skip zero.
    fn next_challenge(&mut self, value: [u8; HASH_BYTES]) -> Challenge {
        let previous = match self.challenge_sequence {
            0 => u32::from_le_bytes([value[0], value[1], value[2], value[3]]),
            previous => previous,
        };
        self.challenge_sequence = previous.checked_add(1).unwrap_or(1);
        Challenge {
            value,
            sequence: self.challenge_sequence,
        }
    }
}
