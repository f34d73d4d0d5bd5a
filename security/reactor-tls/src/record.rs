//! The record layer of TLS 1.3 (RFC 8446, section 5) after the handshake.
//!
//! The connection types of rustls allocate and copy each record, in both directions. This module therefore uses
//! `rustls::kernel`, the interface for record layers outside of rustls. rustls derives every key and nonce. This
//! module frames the records and counts them.

use crate::aead::Aead;
use crate::limits::SMALL_INPUT_BYTES;
use reactor::gcm;
use rustls::client::ClientConnectionData;
use rustls::crypto::cipher::{Iv, Nonce, make_tls13_aad};
use rustls::kernel::KernelConnection;
use rustls::server::ServerConnectionData;
use rustls::{
    AlertDescription, ConnectionTrafficSecrets, ContentType, Error, ExtractedSecrets,
    InvalidMessage, PeerMisbehaved, Tls13CipherSuite,
};

pub(crate) const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
/// The header, the content type and the tag.
const OVERHEAD_BYTES: usize = HEADER_BYTES + 1 + TAG_BYTES;
/// The longest record that the standard allows.
pub(crate) const RECORD_BYTES_MAX: usize = HEADER_BYTES + (1 << 14) + 256;
/// The longest content that the standard allows, with its type and its padding.
const INNER_BYTES_MAX: usize = (1 << 14) + 1;
/// How many bytes are decrypted at a time to find the start of the padding.
const PADDING_STEP_BYTES: usize = 32;
/// The most data that this end puts into a record, so that the record fits the peer's small receive buffer.
const DATA_BYTES_MAX: usize = SMALL_INPUT_BYTES as usize - OVERHEAD_BYTES;

/// The KeyUpdate messages with `update_not_requested` and `update_requested`.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const KEY_UPDATE_REQUEST: [u8; 5] = [24, 0, 0, 1, 1];
const KEY_UPDATE_RECORD_BYTES: usize = KEY_UPDATE.len() + OVERHEAD_BYTES;

/// Returns the length of the record at the start of `bytes`, with its header, or `None` if the header is incomplete.
pub(crate) fn record_bytes(bytes: &[u8]) -> Option<usize> {
    let [_, _, _, high, low] = *bytes.first_chunk()?;
    Some(HEADER_BYTES + usize::from(u16::from_be_bytes([high, low])))
}

/// Returns the space that [`Cipher::seal`] needs for `len` bytes of data and one key update.
pub(crate) fn sealed_bytes(len: usize) -> usize {
    len + len.div_ceil(DATA_BYTES_MAX) * OVERHEAD_BYTES + KEY_UPDATE_RECORD_BYTES
}

/// The content of a verified record.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Content {
    /// This many bytes of data, which follow the record's header. [`Cipher::read`] yields their plaintext.
    Data(usize),
    /// The peer has changed its key.
    KeyUpdate,
    /// The peer has announced the end of its stream.
    End,
}

/// The traffic secrets, from which rustls derives the next keys.
pub(crate) enum KeySchedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

impl KeySchedule {
    fn suite(&self) -> &'static Tls13CipherSuite {
        let suite = match self {
            Self::Client(keys) => keys.negotiated_cipher_suite(),
            Self::Server(keys) => keys.negotiated_cipher_suite(),
        };
        suite.tls13().expect("only TLS 1.3 is enabled")
    }

    fn next_for_sending(&mut self) -> (u64, ConnectionTrafficSecrets) {
        let next = match self {
            Self::Client(keys) => keys.update_tx_secret(),
            Self::Server(keys) => keys.update_tx_secret(),
        };
        next.expect("TLS 1.3 with ring supports key updates")
    }

    fn next_for_receiving(&mut self) -> (u64, ConnectionTrafficSecrets) {
        let next = match self {
            Self::Client(keys) => keys.update_rx_secret(),
            Self::Server(keys) => keys.update_rx_secret(),
        };
        next.expect("TLS 1.3 with ring supports key updates")
    }
}

/// The key of one direction, and the position in its current record.
struct Direction {
    aead: Aead,
    iv: Iv,
    /// The number of the next record.
    sequence: u64,
    nonce: gcm::Nonce,
    offset: usize,
}

impl Direction {
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Self {
        let ConnectionTrafficSecrets::Aes128Gcm { key, iv } = secrets else {
            unreachable!("only AES-128-GCM is enabled")
        };
        let key: &[u8] = key.as_ref();
        Self {
            aead: Aead::new(key.try_into().expect("the key is for this cipher")),
            iv,
            sequence,
            nonce: gcm::Nonce::default(),
            offset: 0,
        }
    }

    fn begin_record(&mut self) {
        (self.nonce, self.offset) = (Nonce::new(&self.iv, self.sequence).0, 0);
        self.sequence += 1;
    }

    /// Moves the next bytes into or out of the current record.
    fn transfer(&mut self, from: &[u8], into: &mut [u8]) {
        self.aead.transfer(&self.nonce, self.offset, from, into);
        self.offset += from.len();
    }

    /// Fills a record, which is [`OVERHEAD_BYTES`] longer than its content. See [`Cipher::seal`] for `next`.
    fn seal<'a>(
        &mut self,
        record: &mut [u8],
        content_type: ContentType,
        mut next: impl FnMut(usize) -> &'a [u8],
    ) {
        let content_len = record.len() - OVERHEAD_BYTES;
        let (header, payload) = record.split_at_mut(HEADER_BYTES);
        header.copy_from_slice(&make_tls13_aad(payload.len()));
        let (inner, tag) = payload.split_at_mut(content_len + 1);
        self.begin_record();
        while self.offset < content_len {
            let space = &mut inner[self.offset..content_len];
            let part = next(space.len());
            self.transfer(part, &mut space[..part.len()]);
        }
        self.transfer(&[u8::from(content_type)], &mut inner[content_len..]);
        tag.copy_from_slice(&self.aead.seal(&self.nonce, header, inner));
    }

    /// Verifies a record, and returns the type and the length of its content, which [`Self::transfer`] can then read.
    fn open(&mut self, record: &mut [u8]) -> Result<(ContentType, usize), Error> {
        let (header, payload) = record.split_at_mut(HEADER_BYTES);
        if *header != make_tls13_aad(payload.len()) {
            return Err(InvalidMessage::InvalidContentType.into());
        }
        let parts = payload.split_last_chunk_mut::<TAG_BYTES>();
        let (inner, tag) = parts.ok_or(Error::DecryptError)?;
        self.begin_record();
        if !self.aead.open(&self.nonce, header, inner, tag) {
            return Err(Error::DecryptError);
        }
        if inner.len() > INNER_BYTES_MAX {
            return Err(Error::PeerSentOversizedRecord);
        }
        // The content type is the last byte that is not zero.
        for (index, chunk) in inner.chunks(PADDING_STEP_BYTES).enumerate().rev() {
            let (offset, mut plain) = (index * PADDING_STEP_BYTES, [0; PADDING_STEP_BYTES]);
            let plain = &mut plain[..chunk.len()];
            self.aead.transfer(&self.nonce, offset, chunk, plain);
            if let Some(at) = plain.iter().rposition(|byte| *byte != 0) {
                return Ok((ContentType::from(plain[at]), offset + at));
            }
        }
        Err(PeerMisbehaved::IllegalTlsInnerPlaintext.into())
    }
}

/// The keys of both directions of a connection.
pub(crate) struct Cipher {
    schedule: KeySchedule,
    sealer: Direction,
    opener: Direction,
    /// The number of data records after which the key for sending changes.
    records_per_key: u64,
    /// Whether the peer has asked for a change of that key.
    update_requested: bool,
    /// The changes of that key since the owner last reset this counter.
    pub(crate) key_updates: u64,
}

impl Cipher {
    pub(crate) fn new(
        secrets: ExtractedSecrets,
        schedule: KeySchedule,
        records_per_key: u64,
    ) -> Self {
        let suite = schedule.suite();
        Self {
            schedule,
            sealer: Direction::new(secrets.tx),
            opener: Direction::new(secrets.rx),
            // The key update itself is the last record under a key.
            records_per_key: records_per_key.clamp(1, suite.common.confidentiality_limit - 1),
            update_requested: false,
            key_updates: 0,
        }
    }

    /// Encrypts up to `len` bytes into `out`, in records that are as long as possible. `next` returns the next bytes
    /// of data, at most as many as its argument. Returns the number of bytes written.
    pub(crate) fn seal<'a>(
        &mut self,
        len: usize,
        mut next: impl FnMut(usize) -> &'a [u8],
        out: &mut [u8],
    ) -> usize {
        let (mut taken, mut written) = (0, 0);
        while taken < len && out.len() - written >= sealed_bytes(1) {
            if self.update_requested || self.sealer.sequence >= self.records_per_key {
                self.update_key(&mut out[written..][..KEY_UPDATE_RECORD_BYTES]);
                written += KEY_UPDATE_RECORD_BYTES;
            }
            let space = out.len() - written - OVERHEAD_BYTES;
            let data_len = (len - taken).min(DATA_BYTES_MAX).min(space);
            let record = &mut out[written..][..data_len + OVERHEAD_BYTES];
            self.sealer
                .seal(record, ContentType::ApplicationData, &mut next);
            taken += data_len;
            written += record.len();
        }
        written
    }

    fn update_key(&mut self, record: &mut [u8]) {
        self.sealer
            .seal(record, ContentType::Handshake, |_| &KEY_UPDATE);
        self.sealer = Direction::new(self.schedule.next_for_sending());
        self.update_requested = false;
        self.key_updates += 1;
    }

    /// Reads the next data of the record that [`Self::open`] has last verified. `from` is that part of the record.
    pub(crate) fn read(&mut self, from: &[u8], into: &mut [u8]) {
        self.opener.transfer(from, into);
    }

    /// Verifies a complete record. After an error, the connection must not be used.
    pub(crate) fn open(&mut self, record: &mut [u8]) -> Result<Content, Error> {
        let (content_type, len) = self.opener.open(record)?;
        if content_type == ContentType::ApplicationData {
            return Ok(Content::Data(len));
        }
        let mut message = vec![0; len];
        self.read(&record[HEADER_BYTES..][..len], &mut message);
        match (content_type, message.as_slice()) {
            (ContentType::Handshake, update)
                if update == KEY_UPDATE || update == KEY_UPDATE_REQUEST =>
            {
                self.update_requested |= update == KEY_UPDATE_REQUEST;
                self.opener = Direction::new(self.schedule.next_for_receiving());
                Ok(Content::KeyUpdate)
            }
            (ContentType::Alert, &[_, code]) if code == u8::from(AlertDescription::CloseNotify) => {
                Ok(Content::End)
            }
            (ContentType::Alert, &[_, code]) => Err(Error::AlertReceived(code.into())),
            (got_type, _) => Err(Error::InappropriateMessage {
                expect_types: vec![ContentType::ApplicationData],
                got_type,
            }),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn direction() -> Direction {
        Direction {
            aead: Aead::new(&[1; 16]),
            iv: Iv::from([2; 12]),
            sequence: 0,
            nonce: gcm::Nonce::default(),
            offset: 0,
        }
    }

    /// Returns a record whose content, content type and padding are `inner`.
    fn sealed(inner: &[u8]) -> Vec<u8> {
        let (last, content) = inner.split_last().unwrap();
        let mut record = vec![0; content.len() + OVERHEAD_BYTES];
        direction().seal(&mut record, ContentType::from(*last), |_| content);
        record
    }

    #[test]
    fn padding_is_removed_and_zeroes_in_the_content_are_not() {
        for len in 0..70 {
            for padding in (0..70).chain([INNER_BYTES_MAX - len - 1]) {
                let mut inner = vec![0; len + 1 + padding];
                inner[len] = u8::from(ContentType::ApplicationData);
                let (mut opener, mut record) = (direction(), sealed(&inner));
                assert_eq!(
                    opener.open(&mut record),
                    Ok((ContentType::ApplicationData, len))
                );
                let mut content = vec![1; len];
                opener.transfer(&record[HEADER_BYTES..][..len], &mut content);
                assert_eq!(content, inner[..len]);
            }
        }
    }

    #[test]
    fn a_record_that_is_too_long_or_too_short_or_has_no_type_is_refused() {
        let error = |mut record: Vec<u8>| direction().open(&mut record).unwrap_err();
        assert_eq!(
            error(sealed(&[23; INNER_BYTES_MAX + 1])),
            Error::PeerSentOversizedRecord
        );
        let no_type = Error::from(PeerMisbehaved::IllegalTlsInnerPlaintext);
        assert_eq!(error(sealed(&[0; 100])), no_type);
        for len in 0..=TAG_BYTES {
            let mut record = make_tls13_aad(len).to_vec();
            record.resize(HEADER_BYTES + len, 0);
            assert_eq!(error(record), Error::DecryptError);
        }
    }

    #[test]
    fn a_repeated_record_is_refused() {
        let mut opener = direction();
        opener.open(&mut sealed(&[1, 23])).unwrap();
        assert_eq!(opener.open(&mut sealed(&[1, 23])), Err(Error::DecryptError));
    }
}
