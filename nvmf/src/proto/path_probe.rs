//! Checks that the network carries large packets to and from a target. If a switch drops jumbo frames, connections
//! still open and small commands still complete.
//!
//! The probe uses only the discovery subsystem, which needs no credentials. The caller sends the bytes of each
//! [`Exchange`] in one write on one connection, and reads until the exchange is complete.

use super::controller::limits::QUEUE_DEPTH_MAX;
use super::cqe::Cqe;
use super::fabrics::{
    CC_ENABLE, CNTLID_DYNAMIC, ConnectCommand, ConnectData, DISCOVERY_NQN, PropertyCommand, nqn,
    property,
};
use super::log::{LogRequest, lid};
use super::pdu::{Digests, Framing, HEADER_BYTES_MAX, Header, IcReq, PduKind};
use super::sqe::{Sgl, Sqe};
use super::status::Status;
use zerocopy::{FromBytes as _, IntoBytes as _};

const HOST_NQN: &str = "nqn.2026-01.io.ublkstor:path-probe";
/// The target ends the association after this time if the network also drops the end of the connection.
const KEEP_ALIVE_MS: u32 = 30_000;
/// The size of the large reply.
const LOG_BYTES: u32 = 16 * 1024;
const REPLY_BYTES_MAX: usize = 2 * LOG_BYTES as usize;
const COMMON_HEADER_BYTES: usize = 8;

/// What an exchange proves that the network can carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packets {
    Small,
    LargeToTarget,
    LargeFromTarget,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProbeError {
    #[error("its answer is not NVMe/TCP")]
    Malformed,
    #[error("it refused a discovery command: {0}")]
    Refused(Status),
}

#[derive(Debug)]
pub struct Exchange {
    pub packets: Packets,
    pub request: Vec<u8>,
    responses: usize,
}

/// Returns the exchanges of a probe, in order.
pub fn exchanges() -> [Exchange; 5] {
    let exchange = |packets, pdus: &[Vec<u8>]| Exchange {
        packets,
        request: pdus.concat(),
        responses: pdus.len(),
    };
    let command = |sqe: Sqe| encode(&Header::CapsuleCmd(sqe), &[]);
    let entries = QUEUE_DEPTH_MAX - 1;
    let connect = ConnectCommand::new(0, 0, entries, 0, KEEP_ALIVE_MS).to_sqe();
    let names = ConnectData::new([1; 16], CNTLID_DYNAMIC, DISCOVERY_NQN, HOST_NQN);
    let log = LogRequest {
        lid: lid::DISCOVERY,
        retain_event: false,
        offset_bytes: 0,
        len_bytes: LOG_BYTES.into(),
    };
    // No discovery command carries data, but a full queue of commands fills a jumbo frame.
    let read_property = |cid| command(PropertyCommand::get(cid, property::CC, false).to_sqe());
    let full_queue: Vec<_> = (0..entries).map(read_property).collect();
    [
        exchange(
            Packets::Small,
            &[encode(&Header::IcReq(IcReq::new(Digests::default())), &[])],
        ),
        exchange(
            Packets::Small,
            &[encode(&Header::CapsuleCmd(connect), names.as_bytes())],
        ),
        exchange(
            Packets::Small,
            &[command(
                PropertyCommand::set(0, property::CC, CC_ENABLE).to_sqe(),
            )],
        ),
        exchange(
            Packets::LargeFromTarget,
            &[command(
                log.to_sqe(0, 0).with_sgl(Sgl::transport(LOG_BYTES)),
            )],
        ),
        exchange(Packets::LargeToTarget, &full_queue),
    ]
}

/// Returns whether a Connect is that of a probe.
pub fn is_probe(data: &ConnectData) -> bool {
    (nqn(&data.subnqn), nqn(&data.hostnqn)) == (Some(DISCOVERY_NQN), Some(HOST_NQN))
}

fn encode(header: &Header, data: &[u8]) -> Vec<u8> {
    let mut bytes = [0; HEADER_BYTES_MAX];
    let data_bytes = u32::try_from(data.len()).expect("only Connect has data");
    let len = Framing::default().encode(header, data_bytes, &mut bytes);
    [&bytes[..len], data].concat()
}

impl Exchange {
    /// Returns whether the bytes that have arrived since the request are its whole reply.
    pub fn is_complete(&self, mut reply: &[u8]) -> Result<bool, ProbeError> {
        if reply.len() > REPLY_BYTES_MAX {
            return Err(ProbeError::Malformed);
        }
        let mut responses = 0;
        while let [kind, _, _, _, a, b, c, d, ..] = *reply {
            let len = u32::from_le_bytes([a, b, c, d]) as usize;
            if !(COMMON_HEADER_BYTES..=REPLY_BYTES_MAX).contains(&len) {
                return Err(ProbeError::Malformed);
            }
            let Some((pdu, rest)) = reply.split_at_checked(len) else {
                break;
            };
            if kind == PduKind::CapsuleResp as u8 {
                let cqe = Cqe::read_from_bytes(&pdu[COMMON_HEADER_BYTES..]);
                let status = cqe.map_err(|_| ProbeError::Malformed)?.status();
                if !status.is_success() {
                    return Err(ProbeError::Refused(status));
                }
            } else if kind != PduKind::IcResp as u8 && kind != PduKind::C2hData as u8 {
                return Err(ProbeError::Malformed);
            }
            responses += usize::from(kind != PduKind::C2hData as u8);
            reply = rest;
        }
        Ok(responses >= self.responses)
    }
}
