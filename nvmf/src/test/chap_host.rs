//! The host's side of DH-HMAC-CHAP, with the messages that Linux sends. It shares no code with the controller's side.

use super::rig::{CHAP_HOST, SUBSYSTEM};
use crate::proto::pdu::PduKind;
use crate::proto::sqe::{Sgl, Sqe, admin};
use crate::target::ChapSecret;
use ring::hmac::{Context, HMAC_SHA256, Key};

pub(super) const CHALLENGE: [u8; 2] = [1, 1];
pub(super) const SUCCESS1: [u8; 2] = [1, 3];
pub(super) const FAILURE1: [u8; 2] = [0, 0xf1];
const RECEIVE_CID: u16 = 7;
const TRANSACTION: [u8; 2] = [0x34, 0x12];
const HOST_CHALLENGE: [u8; 32] = [6; 32];
const HOST_SEQUENCE: [u8; 4] = [9, 0, 0, 0];

pub(super) fn send(message: &[u8]) -> Sqe {
    let len_bytes = message.len().try_into().unwrap();
    let sqe = Sqe::new(admin::FABRICS, 6, 5).with_cdws([0xe901_0100, len_bytes, 0, 0, 0, 0]);
    sqe.with_sgl(Sgl::in_capsule(len_bytes))
}

pub(super) fn receive() -> Sqe {
    let sqe = Sqe::new(admin::FABRICS, RECEIVE_CID, 6).with_cdws([0xe901_0100, 4096, 0, 0, 0, 0]);
    sqe.with_sgl(Sgl::transport(4096))
}

/// Returns the message in a PDU that has the data for [`receive`].
pub(super) fn as_message(pdu: &[u8]) -> Option<&[u8]> {
    let is_data = pdu[0] == PduKind::C2hData as u8 && pdu[8..10] == RECEIVE_CID.to_le_bytes();
    pdu.get(usize::from(pdu[3])..)?
        .get(..48)
        .filter(|_| is_data)
}

fn hmac(key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    let mut context = Context::with_key(&Key::new(HMAC_SHA256, key));
    parts.iter().for_each(|part| context.update(part));
    context.sign().as_ref().to_vec()
}

fn response(key: &[u8], challenge: &[u8], sequence: &[u8], names: [&str; 3]) -> Vec<u8> {
    let [role, own, other] = names.map(str::as_bytes);
    let key = hmac(key, &[own, b"NVMe-over-Fabrics"]);
    hmac(
        &key,
        &[
            challenge,
            sequence,
            &TRANSACTION,
            &[0],
            role,
            own,
            &[0],
            other,
        ],
    )
}

fn message(kind: [u8; 2], rest: &[&[u8]]) -> Vec<u8> {
    let mut message = [&kind, &[0, 0], &TRANSACTION, &rest.concat()[..]].concat();
    message.resize(message.len().max(16), 0);
    message
}

#[derive(Clone, Copy)]
pub(super) struct ChapHost {
    pub(super) secret: ChapSecret,
    pub(super) is_bidirectional: bool,
}

impl ChapHost {
    pub(super) fn new(secret: ChapSecret) -> Self {
        Self {
            secret,
            is_bidirectional: true,
        }
    }

    pub(super) fn negotiate(&self) -> Vec<u8> {
        let (hashes, groups) = ([1, 2, 3], [0, 1, 2, 3, 4, 5]);
        message(
            [0, 0],
            &[&[0, 1, 1, 0, 3, 6], &hashes, &[0; 27], &groups, &[0; 24]],
        )
    }

    pub(super) fn reply(&self, challenge: &[u8]) -> Vec<u8> {
        let names = ["HostHost", CHAP_HOST, SUBSYSTEM];
        let response = response(
            &self.secret.host,
            &challenge[16..48],
            &challenge[12..16],
            names,
        );
        let fields = [32, 0, self.is_bidirectional.into(), 0, 0, 0];
        message(
            [1, 2],
            &[&fields, &HOST_SEQUENCE, &response, &HOST_CHALLENGE],
        )
    }

    /// Returns whether a Success1 message proves the controller's secret.
    pub(super) fn accepts(&self, success1: &[u8]) -> bool {
        let names = ["Controller", SUBSYSTEM, CHAP_HOST];
        let expected = response(
            &self.secret.controller,
            &HOST_CHALLENGE,
            &HOST_SEQUENCE,
            names,
        );
        success1[8] == 1 && success1[16..48] == expected
    }

    pub(super) fn success2(&self) -> Vec<u8> {
        message([1, 4], &[])
    }

    pub(super) fn failure2(&self) -> Vec<u8> {
        message([0, 0xf0], &[&[1, 1]])
    }
}
