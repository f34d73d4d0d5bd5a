//! The record layer of TLS 1.3 (RFC 8446, section 5) after the handshake.
//!
//! The connection types of rustls allocate and copy each record, in both directions. This module therefore uses
//! `rustls::kernel`, the interface for record layers outside of rustls. rustls derives every key and nonce, and decrypts
//! records in place. ring encrypts them in place. This module frames the records and counts them.

use crate::limits::SMALL_INPUT_BYTES;
use ring::aead::{self, AES_128_GCM, Aad, LessSafeKey, UnboundKey};
use rustls::client::ClientConnectionData;
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, Iv, MessageDecrypter, Nonce, make_tls13_aad,
};
use rustls::kernel::KernelConnection;
use rustls::server::ServerConnectionData;
use rustls::{
    AlertDescription, ConnectionTrafficSecrets, ContentType, Error, ExtractedSecrets,
    InvalidMessage, ProtocolVersion, Tls13CipherSuite,
};
use std::ops::Range;
use std::sync::Arc;

pub(crate) const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
/// The header, the content type and the tag.
const OVERHEAD_BYTES: usize = HEADER_BYTES + 1 + TAG_BYTES;
/// The longest record that the standard allows.
pub(crate) const RECORD_BYTES_MAX: usize = HEADER_BYTES + (1 << 14) + 256;
/// The longest record that this end sends, which fits the peer's small receive buffer.
const FULL_RECORD_BYTES: usize = SMALL_INPUT_BYTES as usize;
const DATA_BYTES_MAX: usize = FULL_RECORD_BYTES - OVERHEAD_BYTES;

/// The KeyUpdate messages with `update_not_requested` and `update_requested`.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const KEY_UPDATE_REQUEST: [u8; 5] = [24, 0, 0, 1, 1];
const KEY_UPDATE_RECORD_BYTES: usize = KEY_UPDATE.len() + OVERHEAD_BYTES;

/// Returns the length of the record at the start of `bytes`, with its header, or `None` if the header is incomplete.
pub(crate) fn record_bytes(bytes: &[u8]) -> Option<usize> {
    let [_, _, _, high, low] = *bytes.first_chunk()?;
    Some(HEADER_BYTES + usize::from(u16::from_be_bytes([high, low])))
}

/// Returns the space that [`Cipher::reserve`] needs for `len` bytes of data and one key update.
pub(crate) fn sealed_bytes(len: usize) -> usize {
    len + len.div_ceil(DATA_BYTES_MAX) * OVERHEAD_BYTES + KEY_UPDATE_RECORD_BYTES
}

/// The content of a decrypted record.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Content {
    /// This many bytes of data, which follow the record's header.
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

fn key_and_iv(secrets: ConnectionTrafficSecrets) -> (AeadKey, Iv) {
    let ConnectionTrafficSecrets::Aes128Gcm { key, iv } = secrets else {
        unreachable!("only AES-128-GCM is enabled")
    };
    (key, iv)
}

/// The key for sending.
struct Sealer {
    key: LessSafeKey,
    iv: Iv,
}

impl Sealer {
    /// Returns the key, and the sequence number of its next record.
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> (Arc<Self>, u64) {
        let (key, iv) = key_and_iv(secrets);
        let key = UnboundKey::new(&AES_128_GCM, key.as_ref()).expect("the key is for this cipher");
        let key = LessSafeKey::new(key);
        (Arc::new(Self { key, iv }), sequence)
    }

    /// Encrypts a record in place. Its content follows the header, and [`OVERHEAD_BYTES`] are reserved around it.
    fn seal(&self, sequence: u64, record: &mut [u8], content_type: ContentType) {
        let (header, payload) = record.split_at_mut(HEADER_BYTES);
        let aad = make_tls13_aad(payload.len());
        header.copy_from_slice(&aad);
        let (inner, tag) = payload.split_at_mut(payload.len() - TAG_BYTES);
        *inner.last_mut().expect("reserved") = content_type.into();
        let nonce = aead::Nonce::assume_unique_for_key(Nonce::new(&self.iv, sequence).0);
        let sealed = self
            .key
            .seal_in_place_separate_tag(nonce, Aad::from(aad), inner);
        tag.copy_from_slice(sealed.expect("a record is short enough").as_ref());
    }
}

/// Data records that have their sequence numbers and their place in a buffer. Any thread can encrypt them, and only
/// once, so no nonce is used twice.
pub(crate) struct Records {
    sealer: Arc<Sealer>,
    sequences: Range<u64>,
    place: Range<usize>,
}

impl Records {
    /// Returns the length of the buffer up to the end of the last record.
    pub(crate) const fn end(&self) -> usize {
        self.place.end
    }

    pub(crate) fn data_bytes(&self) -> usize {
        self.place.len() - self.place.len().div_ceil(FULL_RECORD_BYTES) * OVERHEAD_BYTES
    }

    /// Encrypts the records in their buffer. `read` fills its argument with the next bytes of data.
    pub(crate) fn seal(self, mut read: impl FnMut(&mut [u8]), buffer: &mut [u8]) {
        let mut sequences = self.sequences;
        for record in buffer[self.place].chunks_mut(FULL_RECORD_BYTES) {
            let data_len = record.len() - OVERHEAD_BYTES;
            read(&mut record[HEADER_BYTES..][..data_len]);
            let sequence = sequences.next().expect("each record has a number");
            self.sealer
                .seal(sequence, record, ContentType::ApplicationData);
        }
        assert!(sequences.is_empty());
    }
}

struct Opener {
    decrypter: Box<dyn MessageDecrypter>,
    sequence: u64,
}

impl Opener {
    fn new(suite: &Tls13CipherSuite, (sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Self {
        let (key, iv) = key_and_iv(secrets);
        Self {
            decrypter: suite.aead_alg.decrypter(key, iv),
            sequence,
        }
    }
}

/// The keys of both directions of a connection.
pub(crate) struct Cipher {
    schedule: KeySchedule,
    sealer: Arc<Sealer>,
    /// The sequence number of the next record to send.
    sequence: u64,
    opener: Opener,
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
        let (sealer, sequence) = Sealer::new(secrets.tx);
        Self {
            schedule,
            sealer,
            sequence,
            opener: Opener::new(suite, secrets.rx),
            // The key update itself is the last record under a key.
            records_per_key: records_per_key.clamp(1, suite.common.confidentiality_limit - 1),
            update_requested: false,
            key_updates: 0,
        }
    }

    /// Reserves records for up to `len` bytes of data in `buffer`, each as long as possible. If a key update is due,
    /// writes it before them.
    pub(crate) fn reserve(&mut self, len: usize, buffer: &mut [u8]) -> Records {
        assert!(len > 0 && buffer.len() >= sealed_bytes(1));
        let mut start = 0;
        if self.update_requested || self.sequence >= self.records_per_key {
            self.update_key(&mut buffer[..KEY_UPDATE_RECORD_BYTES]);
            start = KEY_UPDATE_RECORD_BYTES;
        }
        let (first, mut end, mut left) = (self.sequence, start, len);
        while left > 0
            && buffer.len() - end > OVERHEAD_BYTES
            && self.sequence < self.records_per_key
        {
            let space = buffer.len() - end - OVERHEAD_BYTES;
            let data_len = left.min(DATA_BYTES_MAX).min(space);
            (end, left) = (end + data_len + OVERHEAD_BYTES, left - data_len);
            self.sequence += 1;
        }
        Records {
            sealer: Arc::clone(&self.sealer),
            sequences: first..self.sequence,
            place: start..end,
        }
    }

    fn update_key(&mut self, record: &mut [u8]) {
        record[HEADER_BYTES..][..KEY_UPDATE.len()].copy_from_slice(&KEY_UPDATE);
        self.sealer
            .seal(self.sequence, record, ContentType::Handshake);
        (self.sealer, self.sequence) = Sealer::new(self.schedule.next_for_sending());
        self.update_requested = false;
        self.key_updates += 1;
    }

    /// Verifies and decrypts a complete record in place. After an error, the connection must not be used.
    pub(crate) fn open(&mut self, record: &mut [u8]) -> Result<Content, Error> {
        let (header, payload) = record.split_at_mut(HEADER_BYTES);
        // The decrypter authenticates the header that it expects, so the one that was received is compared here.
        if *header != make_tls13_aad(payload.len()) {
            return Err(InvalidMessage::InvalidContentType.into());
        }
        let (outer_type, version) = (ContentType::ApplicationData, ProtocolVersion::TLSv1_2);
        let message = InboundOpaqueMessage::new(outer_type, version, payload);
        let opener = &mut self.opener;
        let message = opener.decrypter.decrypt(message, opener.sequence)?;
        opener.sequence += 1;
        match (message.typ, message.payload) {
            (ContentType::ApplicationData, data) => Ok(Content::Data(data.len())),
            (ContentType::Handshake, update)
                if update == KEY_UPDATE || update == KEY_UPDATE_REQUEST =>
            {
                self.update_requested |= update == KEY_UPDATE_REQUEST;
                let next = self.schedule.next_for_receiving();
                self.opener = Opener::new(self.schedule.suite(), next);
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
