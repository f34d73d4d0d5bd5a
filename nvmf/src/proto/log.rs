//! Log pages: error, health, firmware slot, changed namespaces, commands, discovery.

use super::fabrics::DISCOVERY_NQN;
use super::sqe::{Sqe, admin, io};
use slice::wire::opcode;
use std::net::SocketAddr;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

pub mod lid {
    pub const ERROR: u8 = 0x01;
    /// SMART / health.
    pub const HEALTH: u8 = 0x02;
    pub const FIRMWARE: u8 = 0x03;
    pub const CHANGED_NAMESPACES: u8 = 0x04;
    pub const EFFECTS: u8 = 0x05;
    pub const DISCOVERY: u8 = 0x70;
}

/// The parameters of a Get Log Page command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRequest {
    /// Which page, see [`lid`].
    pub lid: u8,
    /// Whether reading the page leaves its asynchronous event uncleared (RAE).
    pub retain_event: bool,
    pub offset_bytes: u64,
    /// Bytes wanted; may be larger than any page.
    pub len_bytes: u64,
}

impl LogRequest {
    /// Decodes CDW10-13, converting NUMD from zero-based dwords to bytes.
    pub fn of(sqe: &Sqe) -> Self {
        let numd = u64::from(sqe.cdw(11) & 0xffff) << 16 | u64::from(sqe.cdw(10) >> 16);
        let [lid, ..] = sqe.cdw(10).to_le_bytes();
        Self {
            lid,
            retain_event: sqe.cdw(10) & 1 << 15 != 0,
            offset_bytes: u64::from(sqe.cdw(13)) << 32 | u64::from(sqe.cdw(12)),
            len_bytes: (numd + 1) * 4,
        }
    }

    /// Encodes a Get Log Page command, without its data descriptor. Panics if the offset or length is not a multiple of
    /// four, or the length is zero.
    pub fn to_sqe(&self, cid: u16, nsid: u32) -> Sqe {
        assert!(self.offset_bytes.is_multiple_of(4) && self.len_bytes.is_multiple_of(4));
        let numd = u32::try_from(self.len_bytes / 4 - 1).expect("NUMD has 32 bits");
        let (low, high) = (self.offset_bytes & 0xffff_ffff, self.offset_bytes >> 32);
        let half = |value: u64| u32::try_from(value).expect("a half");
        let cdw10 =
            u32::from(self.lid) | u32::from(self.retain_event) << 15 | (numd & 0xffff) << 16;
        Sqe::new(admin::GET_LOG_PAGE, cid, nsid).with_cdws([
            cdw10,
            numd >> 16,
            half(low),
            half(high),
            0,
            0,
        ])
    }

    /// Returns the requested range of `page`, padded with zeroes to the requested length but at most `len_bytes_max`.
    /// Returns `None` if the offset is unaligned or beyond the page.
    pub fn extract(&self, page: &[u8], len_bytes_max: u32) -> Option<Vec<u8>> {
        let start = usize::try_from(self.offset_bytes)
            .ok()
            .filter(|at| *at <= page.len())?;
        if !self.offset_bytes.is_multiple_of(4) {
            return None;
        }
        let wanted = self.len_bytes.min(u64::from(len_bytes_max));
        let wanted = usize::try_from(wanted).expect("bounded by 32 bits");
        let end = start.saturating_add(wanted).min(page.len());
        let mut out = page[start..end].to_vec();
        out.resize(wanted, 0);
        Some(out)
    }
}

pub const CHANGED_BYTES: usize = 4096;
pub const CHANGED_ENTRIES_MAX: usize = 1024;

/// Builds the changed-namespaces page. If the NSIDs do not fit, it lists only FFFFFFFFh, which means all namespaces.
pub fn changed_namespaces(nsids: impl ExactSizeIterator<Item = u32>) -> Vec<u8> {
    let mut out = Vec::with_capacity(CHANGED_BYTES);
    if nsids.len() > CHANGED_ENTRIES_MAX {
        out.extend_from_slice(&u32::MAX.to_le_bytes());
    } else {
        nsids.for_each(|nsid| out.extend_from_slice(&nsid.to_le_bytes()));
    }
    out.resize(CHANGED_BYTES, 0);
    out
}

/// Builds the error page, with one empty entry. The target records errors in its own log instead.
pub fn errors() -> Vec<u8> {
    vec![0; 64]
}

/// Builds a constant health page: no warnings, 300 K, no wear. metad reports the real health of the medium.
pub fn health() -> Vec<u8> {
    let mut out = vec![0; 512];
    out[1..3].copy_from_slice(&300u16.to_le_bytes());
    out[3] = 100; // available spare, percent
    out[4] = 10; // its threshold
    out
}

/// Builds the firmware page, with slot 1 active at this revision.
pub fn firmware(revision: &str) -> Vec<u8> {
    let mut out = vec![0; 512];
    out[0] = 1;
    out[8..16].copy_from_slice(&super::identify::padded::<8>(revision));
    out
}

const EFFECT_SUPPORTED: u32 = 1 << 0;
const EFFECT_CHANGES_BLOCKS: u32 = 1 << 1;

pub fn effects() -> Vec<u8> {
    let mut entries = [U32::ZERO; 1024];
    let admin_commands = [
        admin::GET_LOG_PAGE,
        admin::IDENTIFY,
        admin::ABORT,
        admin::SET_FEATURES,
        admin::GET_FEATURES,
        admin::ASYNC_EVENT,
        admin::KEEP_ALIVE,
    ];
    let ours = opcode::ALL.iter().map(|(opcode, _)| *opcode);
    for opcode in admin_commands.into_iter().chain(ours) {
        entries[usize::from(opcode)] = EFFECT_SUPPORTED.into();
    }
    for opcode in [io::READ, io::FLUSH] {
        entries[256 + usize::from(opcode)] = EFFECT_SUPPORTED.into();
    }
    for opcode in [io::WRITE, io::WRITE_ZEROES, io::DATASET_MANAGEMENT] {
        entries[256 + usize::from(opcode)] = (EFFECT_SUPPORTED | EFFECT_CHANGES_BLOCKS).into();
    }
    entries.as_bytes().to_vec()
}

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct DiscoveryHeader {
    /// Changes whenever the records do.
    pub genctr: U64,
    pub numrec: U64,
    /// Record format, 0.
    pub recfmt: U16,
    pub reserved: [u8; 1006],
}
const _: () = assert!(size_of::<DiscoveryHeader>() == 1024);

/// SUBTYPE: an NVM subsystem.
pub const SUBTYPE_NVM: u8 = 2;
/// SUBTYPE: the discovery subsystem that is answering.
pub const SUBTYPE_CURRENT_DISCOVERY: u8 = 3;

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct DiscoveryRecord {
    /// Transport type: 3 is TCP.
    pub trtype: u8,
    /// Address family: 1 IPv4, 2 IPv6.
    pub adrfam: u8,
    /// `SUBTYPE_*`.
    pub subtype: u8,
    /// Transport requirements.
    pub treq: u8,
    pub portid: U16,
    /// FFFFh: dynamic controllers.
    pub cntlid: U16,
    /// Admin queue size.
    pub asqsz: U16,
    /// Entry flags.
    pub eflags: U16,
    pub reserved0: [u8; 20],
    /// Port number as text.
    pub trsvcid: [u8; 32],
    pub reserved1: [u8; 192],
    pub subnqn: [u8; 256],
    /// Address as text.
    pub traddr: [u8; 256],
    /// Transport specific: byte 0 is SECTYPE, 0 is none.
    pub tsas: [u8; 256],
}
const _: () = {
    use std::mem::offset_of;
    assert!(size_of::<DiscoveryRecord>() == 1024);
    assert!(offset_of!(DiscoveryRecord, trsvcid) == 32);
    assert!(offset_of!(DiscoveryRecord, subnqn) == 256);
    assert!(offset_of!(DiscoveryRecord, traddr) == 512);
    assert!(offset_of!(DiscoveryRecord, tsas) == 768);
};

impl DiscoveryRecord {
    /// Builds the record of a subsystem at the given address.
    pub fn new(subtype: u8, subnqn: &str, at: SocketAddr) -> Self {
        let mut record = Self {
            trtype: 3,
            adrfam: if at.is_ipv4() { 1 } else { 2 },
            subtype,
            portid: U16::new(1),
            cntlid: U16::new(0xffff),
            asqsz: U16::new(32),
            ..Self::new_zeroed()
        };
        record.trsvcid = padded_zero(&at.port().to_string());
        record.subnqn = padded_zero(subnqn);
        record.traddr = padded_zero(&at.ip().to_string());
        record
    }
}

fn padded_zero<const N: usize>(text: &str) -> [u8; N] {
    let mut field = [0; N];
    let len = text.len().min(N);
    field[..len].copy_from_slice(&text.as_bytes()[..len]);
    field
}

/// Builds the discovery page. It lists the discovery subsystem and the IO subsystem at `at`, and the IO subsystem again
/// at each of `other_ports`.
pub fn discovery(genctr: u64, subnqn: &str, at: SocketAddr, other_ports: &[u16]) -> Vec<u8> {
    let ports = [at.port()].into_iter().chain(other_ports.iter().copied());
    let io =
        ports.map(|port| DiscoveryRecord::new(SUBTYPE_NVM, subnqn, SocketAddr::new(at.ip(), port)));
    let itself = DiscoveryRecord::new(SUBTYPE_CURRENT_DISCOVERY, DISCOVERY_NQN, at);
    let records: Vec<DiscoveryRecord> = [itself].into_iter().chain(io).collect();
    let header = DiscoveryHeader {
        genctr: genctr.into(),
        numrec: U64::new(records.len() as u64),
        ..DiscoveryHeader::new_zeroed()
    };
    [header.as_bytes(), records.as_bytes()].concat()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_request_survives_the_wire() {
        let request = LogRequest {
            lid: lid::DISCOVERY,
            retain_event: true,
            offset_bytes: 0x1_0000_0400,
            len_bytes: 0x4_0004,
        };
        assert_eq!(LogRequest::of(&request.to_sqe(1, 0)), request);
    }

    #[test]
    fn a_log_request_never_reads_past_the_page() {
        let page: Vec<u8> = (0..64).collect();
        let cut = |offset_bytes, len_bytes| {
            LogRequest {
                lid: 1,
                retain_event: false,
                offset_bytes,
                len_bytes,
            }
            .extract(&page, 128)
        };
        assert_eq!(cut(60, 8).unwrap(), [60, 61, 62, 63, 0, 0, 0, 0]);
        assert_eq!(cut(64, 4).unwrap(), [0; 4]);
        assert_eq!(cut(68, 4), None);
        assert_eq!(cut(2, 4), None);
        assert_eq!(cut(u64::MAX - 3, 4), None);
        assert_eq!(cut(0, 1 << 34).unwrap().len(), 128);
    }

    #[test]
    fn the_discovery_page_names_both_subsystems() {
        let at = "127.0.0.1:4420".parse().unwrap();
        let page = discovery(7, "nqn.x", at, &[]);
        assert_eq!(page.len(), 3072);
        assert_eq!((page[0], page[8]), (7, 2));
        assert_eq!(
            (page[1024], page[1025], page[1026]),
            (3, 1, SUBTYPE_CURRENT_DISCOVERY)
        );
        assert_eq!(page[2048 + 32..2048 + 37], *b"4420\0");
        assert_eq!(page[2048 + 256..2048 + 262], *b"nqn.x\0");
        assert_eq!(page[2048 + 512..2048 + 522], *b"127.0.0.1\0");

        let more = discovery(7, "nqn.x", at, &[4421]);
        assert_eq!((more.len(), more[8]), (4096, 3));
        assert_eq!(more[1024..3072], page[1024..]);
        assert_eq!(more[3072 + 32..3072 + 37], *b"4421\0");
        assert_eq!(more[3072 + 256..3072 + 262], *b"nqn.x\0");
    }

    #[test]
    fn too_many_changed_namespaces_are_reported_as_all() {
        let page = changed_namespaces((1..=1025).collect::<Vec<u32>>().into_iter());
        assert_eq!(page[..8], [0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0]);
        assert_eq!(
            changed_namespaces((1..=1024).collect::<Vec<u32>>().into_iter())[4092..],
            [0, 4, 0, 0]
        );
    }
}
