//! The handshake of one connection, without IO.
//!
//! ```text
//! client                                   server
//! ClientHello                  ──►
//!                              ◄──  ServerHello … Finished
//! Certificate … Finished, offer ──►
//!                              ◄──  offer
//! ```
//!
//! An *offer* is an encrypted record with one byte of flags. From the two offers, both ends compute whether the
//! connection stays encrypted. The server's offer also tells the client that its certificate was accepted, which TLS
//! does not.

use crate::credentials::{Credentials, Settings};
use crate::failure::Failure;
use crate::input::Input;
use crate::limits::HANDSHAKE_BYTES;
use crate::record::{Cipher, Content, KeySchedule, record_bytes, sealed_bytes};
use reactor::{PeerIdentity, Side};
use rustls::client::UnbufferedClientConnection;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, UnbufferedStatus};
use rustls::{AlertDescription, CertificateError, CommonState, ContentType, Error};
use std::net::SocketAddr;
use trust::tls::{DATA_PATH_PROTOCOL, FIRST_BYTE, PeerKeys};
use trust::{Name, Peer, Role};
use uuid::Uuid;

/// The flags of an offer: the sender's policy asks for encryption.
const ENCRYPT: u8 = 1;
/// The sender sees the same address at both ends of the connection, and it is not a loopback address.
const SAME_MACHINE: u8 = 2;
/// The server refuses the client, whose certificate is revoked.
const REVOKED: u8 = 4;

/// Returns whether the traffic of a connection cannot leave the machine. A loopback address may lead to a tunnel.
pub(crate) fn is_same_machine(local: SocketAddr, peer: SocketAddr) -> bool {
    let (local, peer) = (local.ip().to_canonical(), peer.ip().to_canonical());
    local == peer && !local.is_loopback()
}

fn stays_encrypted(ours: u8, theirs: u8) -> bool {
    (ours | theirs) & ENCRYPT != 0 && ours & theirs & SAME_MACHINE == 0
}

/// The result of a successful handshake.
pub(crate) enum Outcome {
    Plaintext,
    Clear(PeerIdentity),
    Encrypted(PeerIdentity, Box<Cipher>),
}

pub(crate) enum Progress {
    /// Send the output, receive more bytes and call again.
    NeedsInput,
    /// Call again when the CPU budget allows a step.
    NeedsStep,
    /// Send the output. The handshake is then complete.
    Done(Outcome),
}

enum Session {
    Client(Box<UnbufferedClientConnection>),
    Server(Box<UnbufferedServerConnection>),
}

impl Session {
    fn common(&self) -> &CommonState {
        match self {
            Self::Client(session) => session,
            Self::Server(session) => session,
        }
    }

    /// Advances rustls by one state. Returns the number of input bytes to discard, and whether rustls can go on.
    fn advance(&mut self, input: &mut [u8], output: &mut Vec<u8>) -> (usize, Result<bool, Error>) {
        match self {
            Self::Client(session) => on_status(session.process_tls_records(input), output),
            Self::Server(session) => on_status(session.process_tls_records(input), output),
        }
    }

    fn into_cipher(self, records_per_key: u64) -> Result<Box<Cipher>, Error> {
        let (secrets, schedule) = match self {
            Self::Client(session) => {
                let (secrets, keys) = session.dangerous_into_kernel_connection()?;
                (secrets, KeySchedule::Client(keys))
            }
            Self::Server(session) => {
                let (secrets, keys) = session.dangerous_into_kernel_connection()?;
                (secrets, KeySchedule::Server(keys))
            }
        };
        Ok(Box::new(Cipher::new(secrets, schedule, records_per_key)))
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the enum is not exhaustive, and no other state is valid in a handshake"
)]
fn on_status<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    output: &mut Vec<u8>,
) -> (usize, Result<bool, Error>) {
    let can_go_on = status.state.and_then(|state| match state {
        ConnectionState::EncodeTlsData(mut data) => {
            let start = output.len();
            output.resize(HANDSHAKE_BYTES as usize, 0);
            let encoded = data.encode(&mut output[start..]);
            output.truncate(start + encoded.as_ref().map_or(0, |len| *len));
            encoded.map_err(|error| Error::General(error.to_string()))?;
            Ok(true)
        }
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Ok(true)
        }
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => Ok(false),
        other => Err(Error::General(format!("unexpected state {other:?}"))),
    });
    (status.discard, can_go_on)
}

enum Stage {
    /// rustls has no state for the connection yet.
    New,
    Tls(Session),
    /// The peer is authenticated, and its offer is due.
    Offers(Peer, Box<Cipher>),
}

pub(crate) struct Handshake {
    side: Side,
    settings: Settings,
    offer: u8,
    stage: Stage,
    /// Whether the peer's first byte was received and belongs to TLS.
    peer_speaks_tls: bool,
    /// The number of unprocessed input bytes that rustls has seen but still needs.
    fed_bytes: usize,
    peer_keys: PeerKeys,
    /// The bytes to send.
    pub(crate) output: Vec<u8>,
}

impl Handshake {
    pub(crate) fn new(side: Side, settings: Settings, same_machine: bool) -> Self {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        Self {
            side,
            offer: flag(settings.policy.encrypt, ENCRYPT) | flag(same_machine, SAME_MACHINE),
            settings,
            stage: Stage::New,
            peer_speaks_tls: false,
            fed_bytes: 0,
            peer_keys: PeerKeys::default(),
            output: Vec::new(),
        }
    }

    /// Returns whether this is a server that has received nothing, as from a health check.
    pub(crate) fn is_unused(&self) -> bool {
        self.side == Side::Server && !self.peer_speaks_tls
    }

    /// Processes the input. It does public-key work only if `may_step`. After a failure, the output may hold an alert.
    pub(crate) fn advance(
        &mut self,
        input: &mut Input,
        credentials: &Credentials,
        may_step: bool,
    ) -> Result<Progress, Failure> {
        if let Some(first) = input.raw().first().filter(|_| !self.peer_speaks_tls) {
            let is_alert = self.side != Side::Server && *first == u8::from(ContentType::Alert);
            if *first != FIRST_BYTE && !is_alert {
                return self.on_plaintext_peer(credentials);
            }
            self.peer_speaks_tls = true;
        }
        if !matches!(self.stage, Stage::Offers(..)) {
            let must_begin = self.side != Side::Server && matches!(self.stage, Stage::New);
            if !must_begin && self.next_record(input)?.is_none() {
                return Ok(Progress::NeedsInput);
            }
            if !may_step {
                return Ok(Progress::NeedsStep);
            }
            self.step(input, credentials)?;
        }
        match self.stage {
            Stage::Offers(..) => self.receive_offer(input, credentials),
            Stage::New | Stage::Tls(_) => Ok(Progress::NeedsInput),
        }
    }

    fn on_plaintext_peer(&self, credentials: &Credentials) -> Result<Progress, Failure> {
        match self.side {
            Side::Server => Ok(Progress::Done(Outcome::Plaintext)),
            Side::Client { .. } if credentials.policy().required => Err(Failure::PlaintextRefused),
            Side::Client { .. } => Err(Failure::PlaintextAllowed),
        }
    }

    /// Returns the length of the next record that rustls has not seen, or `None` if it is incomplete.
    fn next_record(&self, input: &mut Input) -> Result<Option<usize>, Failure> {
        let unseen = &input.raw()[self.fed_bytes..];
        let len = record_bytes(unseen);
        if self.fed_bytes + len.unwrap_or(unseen.len() + 1) > HANDSHAKE_BYTES as usize {
            return Err(Failure::TooLarge);
        }
        Ok(len.filter(|len| *len <= unseen.len()))
    }

    fn expected_server(&self) -> Option<Name> {
        match self.side {
            Side::Server => None,
            Side::Client { server } => Some(Name {
                role: Role::Storage,
                uuid: Uuid::from_bytes(server),
            }),
        }
    }

    fn begin(&self) -> Result<Session, Error> {
        let config = &self.settings.config;
        Ok(match self.expected_server() {
            None => {
                let config = config.server(&self.peer_keys);
                Session::Server(Box::new(UnbufferedServerConnection::new(config)?))
            }
            Some(server) => {
                let (config, name) = (
                    config.client(&self.peer_keys),
                    trust::tls::server_name(server),
                );
                Session::Client(Box::new(UnbufferedClientConnection::new(config, name)?))
            }
        })
    }

    /// Gives rustls one record at a time, so that it never consumes a byte behind the peer's Finished.
    fn step(&mut self, input: &mut Input, credentials: &Credentials) -> Result<(), Failure> {
        let mut session = match std::mem::replace(&mut self.stage, Stage::New) {
            Stage::New => self.begin().map_err(|error| self.explain(error))?,
            Stage::Tls(session) => session,
            Stage::Offers(..) => unreachable!("the TLS handshake is complete"),
        };
        loop {
            self.run(&mut session, input)?;
            if !session.common().is_handshaking() {
                return self.on_authenticated(session, credentials);
            }
            let Some(len) = self.next_record(input)? else {
                self.stage = Stage::Tls(session);
                return Ok(());
            };
            self.fed_bytes += len;
        }
    }

    /// Runs rustls until it needs another record.
    fn run(&mut self, session: &mut Session, input: &mut Input) -> Result<(), Failure> {
        let mut first_error = None;
        loop {
            let fed = &mut input.raw()[..self.fed_bytes];
            let (discard, result) = session.advance(fed, &mut self.output);
            input.consume_raw(discard);
            self.fed_bytes -= discard;
            let can_go_on = result.unwrap_or_else(|error| {
                first_error.get_or_insert(error);
                true
            });
            // After an error, rustls runs on only to hand over its alert.
            if let Some(error) = first_error.take_if(|_| !session.common().wants_write()) {
                return Err(self.explain(error));
            }
            if !can_go_on {
                return Ok(());
            }
        }
    }

    fn on_authenticated(
        &mut self,
        session: Session,
        credentials: &Credentials,
    ) -> Result<(), Failure> {
        let invalid = |text: &str| Failure::Handshake(text.to_owned());
        if session.common().alpn_protocol() != Some(DATA_PATH_PROTOCOL) {
            return Err(invalid("the peer does not offer the data path protocol"));
        }
        let peer = trust::tls::peer(session.common())
            .map_err(|error| invalid(&error.to_string()))?
            .ok_or_else(|| invalid("the peer has presented no certificate"))?;
        let cipher = session.into_cipher(self.settings.records_per_key);
        let mut cipher = cipher.map_err(|error| self.explain(error))?;
        if self.side != Side::Server {
            if credentials.is_revoked(&peer) {
                self.output.clear();
                return Err(peer_revoked(&peer));
            }
            self.send_offer(&mut cipher, self.offer);
        }
        self.stage = Stage::Offers(peer, cipher);
        Ok(())
    }

    fn send_offer(&mut self, cipher: &mut Cipher, offer: u8) {
        let start = self.output.len();
        self.output.resize(start + sealed_bytes(1), 0);
        let records = cipher.reserve(1, &mut self.output[start..]);
        let written = records.end();
        records.seal(|data| data[0] = offer, &mut self.output[start..]);
        self.output.truncate(start + written);
    }

    fn receive_offer(
        &mut self,
        input: &mut Input,
        credentials: &Credentials,
    ) -> Result<Progress, Failure> {
        if self.next_record(input)?.is_none() {
            return Ok(Progress::NeedsInput);
        }
        let Stage::Offers(peer, mut cipher) = std::mem::replace(&mut self.stage, Stage::New) else {
            unreachable!("the peer is authenticated")
        };
        let content = input.open_record(&mut cipher);
        let Some(Content::Data(1)) = content.map_err(|error| self.explain(error))? else {
            return Err(Failure::Handshake(
                "the peer's offer is malformed".to_owned(),
            ));
        };
        let mut theirs = [0];
        input.read_plain(&mut theirs);
        if self.side == Side::Server {
            if credentials.is_revoked(&peer) {
                self.send_offer(&mut cipher, REVOKED);
                return Err(peer_revoked(&peer));
            }
            self.send_offer(&mut cipher, self.offer);
        } else if theirs[0] & REVOKED != 0 {
            return Err(Failure::OwnRevoked);
        }
        let identity = PeerIdentity {
            role: peer.name.role as u8,
            uuid: peer.name.uuid.into_bytes(),
            serial: peer.serial,
            encrypted: stays_encrypted(self.offer, theirs[0]),
        };
        Ok(Progress::Done(if identity.encrypted {
            Outcome::Encrypted(identity, cipher)
        } else {
            Outcome::Clear(identity)
        }))
    }

    fn explain(&self, error: Error) -> Failure {
        use CertificateError::{NotValidForName, NotValidForNameContext, UnknownIssuer};
        match (error, self.expected_server()) {
            (
                Error::InvalidCertificate(UnknownIssuer)
                | Error::AlertReceived(AlertDescription::UnknownCA),
                _,
            ) => Failure::ForeignCluster {
                ours: self.settings.config.key_ids().to_vec(),
                theirs: self.peer_keys.get().to_vec(),
            },
            (
                Error::InvalidCertificate(
                    detail @ (NotValidForName | NotValidForNameContext { .. }),
                ),
                Some(expected),
            ) => Failure::WrongServer {
                expected,
                detail: detail.to_string(),
            },
            (Error::AlertReceived(AlertDescription::BadCertificate), None) => Failure::Rejected,
            (error, _) => Failure::Handshake(error.to_string()),
        }
    }
}

fn peer_revoked(peer: &Peer) -> Failure {
    Failure::PeerRevoked {
        name: peer.name,
        serial: peer.serial,
    }
}
