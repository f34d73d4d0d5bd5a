//! The controller's side of DH-HMAC-CHAP (NVMe Base 2.x, in-band authentication), with SHA-256 and the null
//! Diffie-Hellman group.
//!
//! ```text
//! host (Authentication Send)        controller (Authentication Receive)
//! Negotiate                   ─►
//!                             ◄─    Challenge: C1
//! Reply: R1, optionally C2    ─►
//!                             ◄─    Success1: R2 if there was a C2, or Failure1
//! Success2 or Failure2        ─►    only if there was a C2
//! ```
//!
//! A Diffie-Hellman exchange would protect a weak secret against offline guessing. The secrets here are 32 random
//! bytes, and no session key is derived, so the null group loses nothing.

use ring::hmac;
use std::fmt;

/// The size of a key, a challenge and a response.
pub const HASH_BYTES: usize = 32;
const HEADER_BYTES: usize = 16;
/// The size of the controller's longest message.
pub const MESSAGE_BYTES_MAX: usize = HEADER_BYTES + HASH_BYTES;

/// The first two bytes of each message: its type and its identifier.
const NEGOTIATE: [u8; 2] = [0, 0x00];
const FAILURE2: [u8; 2] = [0, 0xf0];
const FAILURE1: [u8; 2] = [0, 0xf1];
const CHALLENGE: [u8; 2] = [1, 0x01];
const REPLY: [u8; 2] = [1, 0x02];
const SUCCESS1: [u8; 2] = [1, 0x03];
const SUCCESS2: [u8; 2] = [1, 0x04];

const PROTOCOL_CHAP: u8 = 1;
const HASH_SHA256: u8 = 1;
const HASH_LENGTH: u8 = 32;
const GROUP_NULL: u8 = 0;
/// The capacity of each of the two lists in a protocol descriptor.
const LIST_BYTES: usize = 30;
const DESCRIPTOR_BYTES: usize = 4 + 2 * LIST_BYTES;
/// The only reason code of a failure message. Its explanation has the details.
const REASON_FAILED: u8 = 1;

/// The two keys of bidirectional DH-HMAC-CHAP, before their transformation with SHA-256.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ChapSecret {
    pub host: [u8; HASH_BYTES],
    pub controller: [u8; HASH_BYTES],
}

impl fmt::Debug for ChapSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChapSecret").finish_non_exhaustive()
    }
}

/// Why an authentication has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChapFailure {
    #[error("the host's secret is wrong; compare its --dhchap-secret with `ubsctl host secret`")]
    WrongSecret,
    #[error(
        "the host rejected this server's response; compare its --dhchap-ctrl-secret with `ubsctl host secret`"
    )]
    RejectedByHost,
    #[error("the host does not offer DH-HMAC-CHAP")]
    Protocol,
    #[error("the host asks for TLS after the authentication; connect without --concat")]
    Concatenation,
    #[error("the host does not offer SHA-256")]
    Hash,
    #[error("the host does not offer the null Diffie-Hellman group")]
    Group,
    #[error("the host's message is malformed")]
    Malformed,
    #[error("the host's message is out of sequence")]
    OutOfSequence,
}

impl ChapFailure {
    /// Returns the reason code explanation of Failure1.
    const fn explanation(self) -> u8 {
        match self {
            Self::WrongSecret | Self::RejectedByHost => 1,
            Self::Protocol => 2,
            Self::Concatenation => 3,
            Self::Hash => 4,
            Self::Group => 5,
            Self::Malformed => 6,
            Self::OutOfSequence => 7,
        }
    }
}

/// A challenge and its sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Challenge {
    pub value: [u8; HASH_BYTES],
    pub sequence: u32,
}

/// What the controller knows when a message arrives.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    pub host_nqn: &'a str,
    pub subsystem_nqn: &'a str,
    /// The secrets that are valid for the host now.
    pub secrets: &'a [ChapSecret],
    /// An unpredictable challenge, which is used if the message begins a transaction.
    pub fresh: Challenge,
}

#[derive(Clone, Copy, Debug, Default)]
enum Step {
    #[default]
    Idle,
    SendChallenge(Challenge),
    AwaitReply(Challenge),
    /// The host has proved this secret. If it sent a challenge, this is the response.
    SendSuccess1(ChapSecret, Option<hmac::Tag>),
    AwaitSuccess2(ChapSecret),
    SendFailure1(ChapFailure),
}

/// The authentication transaction of one queue. A Negotiate message restarts it at any time.
#[derive(Debug, Default)]
pub struct Transaction {
    id: [u8; 2],
    step: Step,
}

impl Transaction {
    /// Handles the data of an Authentication Send. Returns the secret once the host has proved it and, if it
    /// challenged the controller, has accepted the response.
    pub fn on_send(
        &mut self,
        message: &[u8],
        context: &Context<'_>,
    ) -> Result<Option<ChapSecret>, ChapFailure> {
        let outcome = self.advance(message, context);
        match outcome {
            Ok(_) => {}
            Err(ChapFailure::RejectedByHost) => self.step = Step::Idle,
            Err(failure) => self.step = Step::SendFailure1(failure),
        }
        outcome
    }

    /// Returns the data of an Authentication Receive, or `None` if it is not the controller's turn.
    pub fn on_receive(&mut self) -> Option<[u8; MESSAGE_BYTES_MAX]> {
        let mut message = [0; MESSAGE_BYTES_MAX];
        let (kind, next) = match self.step {
            Step::Idle | Step::AwaitReply(_) | Step::AwaitSuccess2(_) => return None,
            Step::SendChallenge(challenge) => {
                (message[6], message[8], message[9]) = (HASH_LENGTH, HASH_SHA256, GROUP_NULL);
                message[12..16].copy_from_slice(&challenge.sequence.to_le_bytes());
                message[HEADER_BYTES..].copy_from_slice(&challenge.value);
                (CHALLENGE, Step::AwaitReply(challenge))
            }
            Step::SendSuccess1(_, None) => {
                message[6] = HASH_LENGTH;
                (SUCCESS1, Step::Idle)
            }
            Step::SendSuccess1(secret, Some(response)) => {
                (message[6], message[8]) = (HASH_LENGTH, 1);
                message[HEADER_BYTES..].copy_from_slice(response.as_ref());
                (SUCCESS1, Step::AwaitSuccess2(secret))
            }
            Step::SendFailure1(failure) => {
                (message[6], message[7]) = (REASON_FAILED, failure.explanation());
                (FAILURE1, Step::Idle)
            }
        };
        message[..2].copy_from_slice(&kind);
        message[4..6].copy_from_slice(&self.id);
        self.step = next;
        Some(message)
    }

    fn advance(
        &mut self,
        message: &[u8],
        context: &Context<'_>,
    ) -> Result<Option<ChapSecret>, ChapFailure> {
        let (&[kind, _, id, _], _) = message[..message.len().min(8)].as_chunks::<2>() else {
            return Err(ChapFailure::Malformed);
        };
        if kind == NEGOTIATE {
            self.id = id;
            check_offer(message)?;
            self.step = Step::SendChallenge(context.fresh);
            return Ok(None);
        }
        if id != self.id {
            return Err(ChapFailure::Malformed);
        }
        match (kind, self.step) {
            (FAILURE2, _) => Err(ChapFailure::RejectedByHost),
            (REPLY, Step::AwaitReply(challenge)) => self.on_reply(message, challenge, context),
            (SUCCESS2, Step::AwaitSuccess2(secret)) if context.secrets.contains(&secret) => {
                self.step = Step::Idle;
                Ok(Some(secret))
            }
            // The secret was withdrawn during the transaction.
            (SUCCESS2, Step::AwaitSuccess2(_)) => Err(ChapFailure::WrongSecret),
            _ => Err(ChapFailure::OutOfSequence),
        }
    }

    fn on_reply(
        &mut self,
        message: &[u8],
        ours: Challenge,
        context: &Context<'_>,
    ) -> Result<Option<ChapSecret>, ChapFailure> {
        let (response, theirs) = parse_reply(message).ok_or(ChapFailure::Malformed)?;
        // The specification forbids a host to return the controller's own challenge.
        if theirs.is_some_and(|theirs| theirs.value == ours.value) {
            return Err(ChapFailure::Malformed);
        }
        let (host, subsystem) = (context.host_nqn, context.subsystem_nqn);
        let signed = self.signed_bytes(ours, "HostHost", host, subsystem);
        let is_proved = |secret: &&ChapSecret| {
            hmac::verify(&transform(&secret.host, host), &signed, &response).is_ok()
        };
        let found = context.secrets.iter().find(is_proved);
        let secret = *found.ok_or(ChapFailure::WrongSecret)?;
        let answer = theirs.map(|theirs| {
            let signed = self.signed_bytes(theirs, "Controller", subsystem, host);
            hmac::sign(&transform(&secret.controller, subsystem), &signed)
        });
        self.step = Step::SendSuccess1(secret, answer);
        Ok(answer.is_none().then_some(secret))
    }

    /// Returns the input of the HMAC with which `prover` answers a challenge of `verifier`. The first zero is the
    /// secure channel option of Negotiate.
    fn signed_bytes(
        &self,
        challenge: Challenge,
        role: &str,
        prover: &str,
        verifier: &str,
    ) -> Vec<u8> {
        let parts: [&[u8]; 8] = [
            &challenge.value,
            &challenge.sequence.to_le_bytes(),
            &self.id,
            &[0],
            role.as_bytes(),
            prover.as_bytes(),
            &[0],
            verifier.as_bytes(),
        ];
        parts.concat()
    }
}

/// Binds a key to the NQN of its owner, as the prefix `DHHC-1:01:` of the key's text form prescribes.
fn transform(key: &[u8; HASH_BYTES], nqn: &str) -> hmac::Key {
    let input = [nqn, "NVMe-over-Fabrics"].concat();
    let transformed = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input.as_bytes());
    hmac::Key::new(hmac::HMAC_SHA256, transformed.as_ref())
}

/// Checks that a Negotiate message offers the one combination that this controller supports.
fn check_offer(message: &[u8]) -> Result<(), ChapFailure> {
    let (secure_channel, count) = (message[6], usize::from(message[7]));
    if secure_channel != 0 {
        return Err(ChapFailure::Concatenation);
    }
    let (descriptors, _) = message[8..].as_chunks::<DESCRIPTOR_BYTES>();
    let descriptors = descriptors.get(..count).ok_or(ChapFailure::Malformed)?;
    let chap = descriptors.iter().find(|one| one[0] == PROTOCOL_CHAP);
    let chap = chap.ok_or(ChapFailure::Protocol)?;
    let (hashes, groups) = chap[4..].split_at(LIST_BYTES);
    let lists = (hashes.get(..chap[2].into())).zip(groups.get(..chap[3].into()));
    let (hashes, groups) = lists.ok_or(ChapFailure::Malformed)?;
    if !hashes.contains(&HASH_SHA256) {
        return Err(ChapFailure::Hash);
    }
    if !groups.contains(&GROUP_NULL) {
        return Err(ChapFailure::Group);
    }
    Ok(())
}

/// Returns the host's response and, if the host wants to authenticate the controller, its challenge.
fn parse_reply(message: &[u8]) -> Option<([u8; HASH_BYTES], Option<Challenge>)> {
    let (header, rest) = message.split_first_chunk::<HEADER_BYTES>()?;
    let (response, rest) = rest.split_first_chunk()?;
    let challenge = Challenge {
        value: *rest.first_chunk()?,
        sequence: u32::from_le_bytes(*header.last_chunk()?),
    };
    let has_public_key = header[10..12] != [0, 0];
    let is_valid = header[6] == HASH_LENGTH && header[8] <= 1 && !has_public_key;
    is_valid.then_some((*response, (header[8] == 1).then_some(challenge)))
}
