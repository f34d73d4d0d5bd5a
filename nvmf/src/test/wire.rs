//! Encodes the PDUs of scripted peers, and decodes the target's answers.

use crate::proto::cqe::Cqe;
use crate::proto::fabrics::{CC_ENABLE, ConnectData, PropertyCommand, property};
use crate::proto::log::LogRequest;
use crate::proto::pdu::{Framing, H2cData, HEADER_BYTES_MAX, Header, PduKind, R2t, digest};
use crate::proto::sqe::{Sgl, Sqe, io};
use zerocopy::{FromBytes, FromZeros, IntoBytes};

pub(super) fn pdu(framing: Framing, header: &Header, data: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES_MAX];
    let len = framing.encode(header, data.len().try_into().unwrap(), &mut bytes);
    bytes.truncate(len);
    bytes.extend(data);
    if !data.is_empty() && framing.digests.data && header.kind().has_digests() {
        bytes.extend(digest(data).to_le_bytes());
    }
    bytes
}

/// Encodes a command without digests.
pub(super) fn capsule(sqe: Sqe, data: &[u8]) -> Vec<u8> {
    pdu(Framing::default(), &Header::CapsuleCmd(sqe), data)
}

/// Encodes `data` as the part of an R2T's answer that begins at `offset_bytes`.
pub(super) fn h2c_data(framing: Framing, r2t: &R2t, offset_bytes: u32, data: &[u8]) -> Vec<u8> {
    let len_bytes = u32::try_from(data.len()).unwrap();
    let fields = H2cData {
        cccid: r2t.cccid,
        ttag: r2t.ttag,
        datao: offset_bytes.into(),
        datal: len_bytes.into(),
        ..H2cData::new_zeroed()
    };
    let last = offset_bytes + len_bytes == r2t.r2tl.get();
    pdu(framing, &Header::H2cData { data: fields, last }, data)
}

pub(super) fn connect_data(cntlid: u16, subsystem_nqn: &str, host_nqn: &str) -> Vec<u8> {
    ConnectData::new([9; 16], cntlid, subsystem_nqn, host_nqn)
        .as_bytes()
        .to_vec()
}

pub(super) fn enable() -> Sqe {
    PropertyCommand::set(2, property::CC, CC_ENABLE).to_sqe()
}

/// Builds a read, or a write that needs an R2T.
pub(super) fn transfer(opcode: u8, blocks: u32) -> Sqe {
    assert!([io::READ, io::WRITE].contains(&opcode));
    Sqe::new(opcode, 3, 1)
        .with_range(0, blocks, 0)
        .with_sgl(Sgl::transport(blocks * 4096))
}

pub(super) fn get_log(lid: u8, len_bytes: u32) -> Sqe {
    let request = LogRequest {
        lid,
        retain_event: false,
        offset_bytes: 0,
        len_bytes: len_bytes.into(),
    };
    request.to_sqe(4, 0).with_sgl(Sgl::transport(len_bytes))
}

pub(super) fn as_completion(pdu: &[u8]) -> Option<Cqe> {
    (pdu[0] == PduKind::CapsuleResp as u8).then(|| Cqe::read_from_bytes(&pdu[8..24]).unwrap())
}

pub(super) fn as_r2t(pdu: &[u8]) -> Option<R2t> {
    (pdu[0] == PduKind::R2t as u8).then(|| R2t::read_from_bytes(&pdu[8..24]).unwrap())
}
