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

pub(crate) const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;
/// The header, the content type and the tag.
const OVERHEAD_BYTES: usize = HEADER_BYTES + 1 + TAG_BYTES;
/// The longest record that the standard allows.
pub(crate) const RECORD_BYTES_MAX: usize = HEADER_BYTES + (1 << 14) + 256;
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

struct Sealer {
    key: LessSafeKey,
    iv: Iv,
    sequence: u64,
}

impl Sealer {
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Self {
        let (key, iv) = key_and_iv(secrets);
        let key = UnboundKey::new(&AES_128_GCM, key.as_ref()).expect("the key is for this cipher");
        Self {
            key: LessSafeKey::new(key),
            iv,
            sequence,
        }
    }

    /// Encrypts a record in place. Its content follows the header, and [`OVERHEAD_BYTES`] are reserved around it.
    fn seal(&mut self, record: &mut [u8], content_type: ContentType) {
        let (header, payload) = record.split_at_mut(HEADER_BYTES);
        let aad = make_tls13_aad(payload.len());
        header.copy_from_slice(&aad);
        let (inner, tag) = payload.split_at_mut(payload.len() - TAG_BYTES);
        *inner.last_mut().expect("reserved") = content_type.into();
        let nonce = aead::Nonce::assume_unique_for_key(Nonce::new(&self.iv, self.sequence).0);
        self.sequence += 1;
        let sealed = self
            .key
            .seal_in_place_separate_tag(nonce, Aad::from(aad), inner);
        tag.copy_from_slice(sealed.expect("a record is short enough").as_ref());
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
    sealer: Sealer,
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
        Self {
            schedule,
            sealer: Sealer::new(secrets.tx),
            opener: Opener::new(suite, secrets.rx),
            // The key update itself is the last record under a key.
            records_per_key: records_per_key.clamp(1, suite.common.confidentiality_limit - 1),
            update_requested: false,
            key_updates: 0,
        }
    }

    /// Encrypts up to `len` bytes into `out`, in records that are as long as possible. `read` fills its argument with
    /// the next bytes of data. Returns the number of bytes written.
    pub(crate) fn seal(
        &mut self,
        len: usize,
        mut read: impl FnMut(&mut [u8]),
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
            read(&mut record[HEADER_BYTES..][..data_len]);
            self.sealer.seal(record, ContentType::ApplicationData);
            taken += data_len;
            written += record.len();
        }
        written
    }

    fn update_key(&mut self, record: &mut [u8]) {
        record[HEADER_BYTES..][..KEY_UPDATE.len()].copy_from_slice(&KEY_UPDATE);
        self.sealer.seal(record, ContentType::Handshake);
        self.sealer = Sealer::new(self.schedule.next_for_sending());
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
