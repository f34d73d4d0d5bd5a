//! The send side of one target connection. It batches PDUs into one send per event loop iteration.

use super::limits::{
    COPIED_BYTES_MAX, HEADER_PAGE_BYTES, ITEM_BYTES_MAX, PARTS_FULL, QUEUED_BYTES_MAX,
};
use super::shares::SlotCounts;
use crate::proto::pdu::{Framing, HEADER_BYTES_MAX, Header, digest};
use reactor::{Arena, Buf, BufMut};
use std::collections::VecDeque;

#[derive(Debug)]
pub(super) enum Payload {
    None,
    Buf(Buf),
    Bytes(Vec<u8>),
}

impl Payload {
    fn len_bytes(&self) -> u32 {
        match self {
            Self::None => 0,
            Self::Buf(buf) => buf.len_bytes(),
            Self::Bytes(bytes) => u32::try_from(bytes.len()).expect("at most a transfer"),
        }
    }
}

#[derive(Debug)]
enum Item {
    Pdu {
        header: Header,
        framing: Framing,
        payload: Payload,
    },
    Raw(Vec<u8>),
}

impl Item {
    fn len_bytes(&self) -> u64 {
        match self {
            Self::Pdu { payload, .. } => 24 + u64::from(payload.len_bytes()),
            Self::Raw(bytes) => bytes.len() as u64,
        }
    }
}

#[derive(Debug)]
pub(super) struct Sender {
    queue: VecDeque<Item>,
    queued_bytes: u64,
    in_flight_bytes: u64,
    in_flight: bool,
    /// The numbers of queued PDUs and of PDUs in flight that have data.
    queued_payloads: u32,
    in_flight_payloads: u32,
    /// The buffers in flight that were pushed as [`Payload::Buf`].
    in_flight_buffers: SlotCounts,
    /// The slot that headers are written to. It is `None` while a send is in flight.
    page: Option<BufMut>,
    /// The unused part of that slot while a send is in flight.
    page_rest: Option<BufMut>,
    /// The vector of the last send, kept for reuse.
    parts: Vec<Buf>,
}

impl Sender {
    pub(super) fn new(page: BufMut) -> Self {
        Self {
            queue: VecDeque::new(),
            queued_bytes: 0,
            in_flight_bytes: 0,
            in_flight: false,
            queued_payloads: 0,
            in_flight_payloads: 0,
            in_flight_buffers: SlotCounts::default(),
            page: Some(page),
            page_rest: None,
            parts: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, header: Header, framing: Framing, payload: Payload) {
        self.queued_payloads += u32::from(payload.len_bytes() > 0);
        self.push_item(Item::Pdu {
            header,
            framing,
            payload,
        });
    }

    pub(super) fn push_raw(&mut self, bytes: Vec<u8>) {
        self.push_item(Item::Raw(bytes));
    }

    fn push_item(&mut self, item: Item) {
        self.queued_bytes += item.len_bytes();
        self.queue.push_back(item);
    }

    /// Returns whether too many reply bytes are queued. The target then stops receiving from this
    /// host.
    pub(super) fn is_full(&self) -> bool {
        self.unsent_bytes() > QUEUED_BYTES_MAX
    }

    /// Returns the size of the PDUs that are queued or in flight.
    pub(super) fn unsent_bytes(&self) -> u64 {
        self.queued_bytes + self.in_flight_bytes
    }

    /// Returns whether a PDU with data is queued or in flight.
    pub(super) fn has_payload(&self) -> bool {
        self.queued_payloads + self.in_flight_payloads > 0
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.in_flight
    }

    /// Returns whether any PDU is still waiting for [`Sender::gather`].
    pub(super) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Builds the parts of the next send. Returns `None` if a send is in flight, nothing is queued,
    /// or the arena has no slot for data that must be copied. In the last case, the caller retries
    /// later.
    pub(super) fn gather(&mut self, arena: &Arena) -> Option<Vec<Buf>> {
        if self.in_flight || self.queue.is_empty() {
            return None;
        }
        let page = self
            .page
            .take()
            .expect("the page is present while no send is in flight");
        let mut run = SendBuilder {
            rest: page,
            fill_bytes: 0,
            parts: std::mem::take(&mut self.parts),
        };
        while let Some(item) = self.queue.front_mut() {
            if run.parts.len() >= PARTS_FULL || run.free_bytes() < ITEM_BYTES_MAX {
                break;
            }
            if let Item::Pdu { payload, .. } = item {
                if let Payload::Buf(buf) = payload {
                    self.in_flight_buffers.add(buf.len_bytes());
                } else if !make_sendable(payload, arena) {
                    break;
                }
                let has_data = u32::from(payload.len_bytes() > 0);
                self.queued_payloads -= has_data;
                self.in_flight_payloads += has_data;
            }
            let item = self.queue.pop_front().expect("the queue is not empty");
            let len_bytes = item.len_bytes();
            self.queued_bytes -= len_bytes;
            self.in_flight_bytes += len_bytes;
            run.append(item);
        }
        run.end();
        if run.parts.is_empty() {
            self.page = Some(run.rest);
            self.parts = run.parts;
            return None;
        }
        self.page_rest = Some(run.rest);
        self.in_flight = true;
        Some(run.parts)
    }

    /// Handles a completed send, and reclaims its vector and the header page. Returns the counts of the buffers that
    /// were pushed as [`Payload::Buf`] and are now free.
    pub(super) fn on_sent(&mut self, mut parts: Vec<Buf>) -> SlotCounts {
        assert!(self.in_flight);
        self.in_flight = false;
        self.in_flight_bytes = 0;
        self.in_flight_payloads = 0;
        self.page_rest = None;
        // The first part is a header, so it is a window of the page.
        parts.truncate(1);
        let header = parts.pop().expect("no send is empty");
        self.page = Some(
            header
                .try_reclaim()
                .expect("the page has no other windows left"),
        );
        self.parts = parts;
        std::mem::take(&mut self.in_flight_buffers)
    }
}

/// Copies a payload into an arena slot, unless it is small or already in the arena. Returns false
/// if no slot is free.
fn make_sendable(payload: &mut Payload, arena: &Arena) -> bool {
    let len_bytes = payload.len_bytes();
    let Payload::Bytes(bytes) = payload else {
        return true;
    };
    if len_bytes <= COPIED_BYTES_MAX {
        return true;
    }
    let Some(mut slot) = arena.take(len_bytes) else {
        return false;
    };
    slot.bytes_mut().copy_from_slice(bytes);
    *payload = Payload::Buf(slot.freeze());
    true
}

/// Builds the parts of a send, merging consecutive bytes of the header page into one part.
struct SendBuilder {
    rest: BufMut,
    fill_bytes: u32,
    parts: Vec<Buf>,
}

impl SendBuilder {
    fn free_bytes(&self) -> u32 {
        self.rest.len_bytes() - self.fill_bytes
    }

    fn append(&mut self, item: Item) {
        let (header, framing, payload) = match item {
            Item::Raw(bytes) => return self.copy(&bytes),
            Item::Pdu {
                header,
                framing,
                payload,
            } => (header, framing, payload),
        };
        let mut bytes = [0; HEADER_BYTES_MAX];
        let written = framing.encode(&header, payload.len_bytes(), &mut bytes);
        self.copy(&bytes[..written]);
        let digested = framing.digests.data;
        match payload {
            Payload::None => {}
            Payload::Bytes(bytes) => {
                self.copy(&bytes);
                if digested {
                    self.copy(&digest(&bytes).to_le_bytes());
                }
            }
            Payload::Buf(buf) => {
                let data_digest = digested.then(|| buf.crc32c());
                self.end();
                self.parts.push(buf);
                if let Some(data_digest) = data_digest {
                    self.copy(&data_digest.to_le_bytes());
                }
            }
        }
    }

    fn copy(&mut self, bytes: &[u8]) {
        let start = self.fill_bytes as usize;
        self.rest.bytes_mut()[start..start + bytes.len()].copy_from_slice(bytes);
        self.fill_bytes += u32::try_from(bytes.len()).expect("a header");
    }

    fn end(&mut self) {
        if self.fill_bytes > 0 {
            self.parts
                .push(self.rest.split_to(self.fill_bytes).freeze());
            self.fill_bytes = 0;
        }
    }
}

/// Allocates the header page that a [`Sender`] needs.
pub(super) fn page(arena: &Arena) -> Option<BufMut> {
    arena.take(HEADER_PAGE_BYTES)
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::proto::cqe::Cqe;
    use crate::proto::pdu::{C2hData, Digests};
    use crate::proto::status::Status;
    use reactor::ArenaConfig;
    use zerocopy::FromZeros;

    fn completion(cid: u16) -> Header {
        Header::CapsuleResp(Cqe::new(cid, 0, Status::SUCCESS, 0))
    }

    fn flat(parts: &[Buf]) -> Vec<u8> {
        parts
            .iter()
            .flat_map(|part| part.bytes().to_vec())
            .collect()
    }

    #[test]
    fn many_completions_are_one_part_and_none_is_lost() {
        let arena = Arena::new(&ArenaConfig::of([1, 1, 1])).unwrap();
        let mut sender = Sender::new(page(&arena).unwrap());
        for cid in 0..400 {
            sender.push(completion(cid), Framing::default(), Payload::None);
        }
        let mut all = Vec::new();
        while let Some(parts) = sender.gather(&arena) {
            assert_eq!(parts.len(), 1);
            assert!(sender.gather(&arena).is_none(), "one send at a time");
            all.extend(flat(&parts));
            sender.on_sent(parts);
        }
        assert_eq!(all.len(), 400 * 24);
        for (cid, pdu) in all.chunks(24).enumerate() {
            assert_eq!(usize::from(pdu[20]) | usize::from(pdu[21]) << 8, cid);
        }
        assert_eq!(arena.in_use_bytes(), 4096, "only the page");
    }

    #[test]
    fn data_is_sent_between_its_header_and_its_digest() {
        let arena = Arena::new(&ArenaConfig::of([4, 1, 1])).unwrap();
        let mut sender = Sender::new(page(&arena).unwrap());
        let mut slot = arena.take(4096).unwrap();
        slot.bytes_mut().fill(7);
        let framing = Framing {
            digests: Digests {
                header: true,
                data: true,
            },
            pda: 0,
        };
        let data = C2hData {
            datal: 4096.into(),
            ..C2hData::new_zeroed()
        };
        let header = Header::C2hData {
            data,
            last: true,
            success: false,
        };
        sender.push(header, framing, Payload::Buf(slot.freeze()));
        sender.push(completion(9), framing, Payload::None);
        let parts = sender.gather(&arena).unwrap();
        assert_eq!(
            parts.iter().map(Buf::len_bytes).collect::<Vec<_>>(),
            [28, 4096, 4 + 28]
        );
        assert_eq!(parts[2].bytes()[..4], digest(&[7; 4096]).to_le_bytes());
        sender.on_sent(parts);
        assert_eq!(arena.in_use_bytes(), 4096);
    }

    #[test]
    fn a_payload_outside_the_arena_waits_for_a_free_slot() {
        let arena = Arena::new(&ArenaConfig::of([2, 0, 0])).unwrap();
        let mut sender = Sender::new(page(&arena).unwrap());
        let taken = arena.take(4096).unwrap();
        sender.push(
            completion(1),
            Framing::default(),
            Payload::Bytes(vec![5; 1000]),
        );
        assert!(sender.gather(&arena).is_none() && sender.has_queued());
        drop(taken);
        let parts = sender.gather(&arena).unwrap();
        assert_eq!(flat(&parts).len(), 1024);
    }
}
