//! The send side of an initiator connection. It batches PDUs into one send per event loop
//! iteration.
//!
//! Headers and digests are written into the connection's header page, and payloads are sent
//! directly from the caller's buffers. Only one send is in flight at a time, so the page is free
//! again when it completes.

use super::limits::{HEADER_PAGE_BYTES, UNSENT_PDUS_MAX};
use crate::proto::fabrics::{CONNECT_DATA_BYTES, ConnectData};
use crate::proto::pdu::{DIGEST_BYTES, Framing, HEADER_BYTES_MAX, Header, digest};
use reactor::driver::SEND_PARTS_MAX;
use reactor::{Buf, BufMut};
use std::collections::VecDeque;
use zerocopy::IntoBytes;

/// The data that follows a PDU header.
#[derive(Debug)]
pub(super) enum Body {
    None,
    Window(Buf),
    Connect(Box<ConnectData>),
}

impl Body {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::None => &[],
            Self::Window(window) => window.bytes(),
            Self::Connect(data) => data.as_bytes(),
        }
    }

    fn digest(&self) -> u32 {
        match self {
            Self::Window(window) => window.crc32c(),
            Self::None | Self::Connect(_) => digest(self.bytes()),
        }
    }
}

#[derive(Debug)]
enum Piece {
    /// `[start, end)` of the page.
    Page(u32, u32),
    Window(Buf),
}

/// The most parts that one PDU adds to a send: its header (merged with the previous PDU's digest),
/// its payload and its digest.
const PARTS_PER_PDU: usize = 3;
/// The most bytes of the header page that one PDU needs.
const PAGE_PER_PDU: u32 = 132 + CONNECT_DATA_BYTES + DIGEST_BYTES;
const _: () = assert!(HEADER_BYTES_MAX == 132 && PAGE_PER_PDU <= HEADER_PAGE_BYTES);

#[derive(Debug)]
pub(super) struct Sender {
    waiting: VecDeque<(Header, Body)>,
    page: Option<BufMut>,
    sent_page: Option<Buf>,
    pieces: Vec<Piece>,
    parts: Vec<Buf>,
}

impl Sender {
    /// Creates a sender with a header page of [`HEADER_PAGE_BYTES`].
    pub(super) fn new(page: BufMut) -> Self {
        Self {
            waiting: VecDeque::new(),
            page: Some(page),
            sent_page: None,
            pieces: Vec::with_capacity(SEND_PARTS_MAX),
            parts: Vec::with_capacity(SEND_PARTS_MAX),
        }
    }

    pub(super) fn push(&mut self, header: Header, body: Body) {
        self.waiting.push_back((header, body));
    }

    pub(super) fn is_overfull(&self) -> bool {
        self.waiting.len() > UNSENT_PDUS_MAX
    }

    /// Builds the parts of the next send. Returns `None` if nothing is queued or a send is in
    /// flight.
    pub(super) fn next(&mut self, framing: Framing) -> Option<Vec<Buf>> {
        if self.waiting.is_empty() {
            return None;
        }
        let mut page = self.page.take()?;
        let mut used = 0u32;
        while self.pieces.len() + PARTS_PER_PDU <= SEND_PARTS_MAX
            && used + PAGE_PER_PDU <= HEADER_PAGE_BYTES
        {
            let Some((header, body)) = self.waiting.pop_front() else {
                break;
            };
            used = self.append_pdu(framing, &mut page, used, &header, body);
        }
        Some(self.finish_parts(page))
    }

    /// Drops all queued PDUs and builds a send of only `bytes`. Returns `None` if a send is in
    /// flight.
    pub(super) fn replace_with(&mut self, bytes: &[u8]) -> Option<Vec<Buf>> {
        let mut page = self.page.take()?;
        self.waiting.clear();
        page.bytes_mut()[..bytes.len()].copy_from_slice(bytes);
        let len_bytes = u32::try_from(bytes.len()).expect("fits the page");
        self.pieces.push(Piece::Page(0, len_bytes));
        Some(self.finish_parts(page))
    }

    /// Takes back the vector and the header page of a completed send, for reuse.
    pub(super) fn on_sent(&mut self, mut parts: Vec<Buf>) {
        parts.clear();
        self.parts = parts;
        let page = self
            .sent_page
            .take()
            .expect("initiator: no send was in flight");
        self.page = Some(
            page.try_unfreeze()
                .expect("initiator: header page is still shared"),
        );
    }

    fn append_pdu(
        &mut self,
        framing: Framing,
        page: &mut BufMut,
        at: u32,
        header: &Header,
        body: Body,
    ) -> u32 {
        let data_bytes = u32::try_from(body.bytes().len()).expect("at most 128 KiB");
        let free = &mut page.bytes_mut()[at as usize..];
        let mut written = framing.encode(header, data_bytes, free);
        let with_digest = framing.digests.data && data_bytes > 0 && header.kind().has_digests();
        let trailer = with_digest.then(|| body.digest().to_le_bytes());
        let mut from = at;
        match body {
            Body::None => {}
            Body::Connect(data) => {
                free[written..written + data.as_bytes().len()].copy_from_slice(data.as_bytes());
                written += data.as_bytes().len();
            }
            Body::Window(window) => {
                let end = at + u32::try_from(written).expect("within the page");
                self.add_page(from, end);
                self.pieces.push(Piece::Window(window));
                from = end;
            }
        }
        if let Some(trailer) = trailer {
            free[written..written + 4].copy_from_slice(&trailer);
            written += 4;
        }
        let end = at + u32::try_from(written).expect("within the page");
        self.add_page(from, end);
        end
    }

    /// Adds a range of the header page to the send, merging adjacent ranges into one part.
    fn add_page(&mut self, start: u32, end: u32) {
        match self.pieces.last_mut() {
            _ if start == end => {}
            Some(Piece::Page(_, last)) if *last == start => *last = end,
            _ => self.pieces.push(Piece::Page(start, end)),
        }
    }

    fn finish_parts(&mut self, page: BufMut) -> Vec<Buf> {
        let page = page.freeze();
        let mut parts = std::mem::take(&mut self.parts);
        assert!(parts.is_empty() && self.pieces.len() <= SEND_PARTS_MAX);
        parts.extend(self.pieces.drain(..).map(|piece| match piece {
            Piece::Page(start, end) => page.slice(start, end - start),
            Piece::Window(window) => window,
        }));
        self.sent_page = Some(page);
        parts
    }
}
