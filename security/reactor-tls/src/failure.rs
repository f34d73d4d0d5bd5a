//! The causes for which a connection fails, and their rate-limited log.

use crate::credentials::{Counters, Credentials};
use crate::limits::{HANDSHAKE_BYTES, HANDSHAKE_TIMEOUT_NS, LOG_INTERVAL_NS, LOG_LINES_MAX};
use reactor::Errno;
use std::collections::VecDeque;
use std::mem::{Discriminant, discriminant};
use std::net::{IpAddr, SocketAddr};
use trust::{KeyId, Name};

/// Each message states the cause and the remedy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error(
        "the server does not speak TLS; plaintext is used until it has an identity, see `ubsctl security`"
    )]
    PlaintextAllowed,
    #[error(
        "the server does not speak TLS, but security is required; give it an identity with `ubsctl join`"
    )]
    PlaintextRefused,
    #[error(
        "the peer has the cluster key {}, but this machine has {}: one of them belongs to another cluster or has \
         missed a key rotation; join that one again with a new token from `ubsctl token`",
        list(.theirs), list(.ours)
    )]
    ForeignCluster {
        ours: Vec<KeyId>,
        theirs: Vec<KeyId>,
    },
    #[error(
        "the server is not {expected}: {detail}; check that the address in `ubsctl server ls` belongs to that server"
    )]
    WrongServer { expected: Name, detail: String },
    #[error(
        "the client has rejected this server's certificate, probably because it expects another server at this \
         address; check the addresses in `ubsctl server ls`"
    )]
    Rejected,
    #[error(
        "the peer's certificate {name} with serial number {serial} is revoked; if the machine is still yours, join it \
         again with a new token from `ubsctl token`"
    )]
    PeerRevoked { name: Name, serial: u64 },
    #[error(
        "the server reports that this machine's certificate is revoked; join again with a new token from `ubsctl token`"
    )]
    OwnRevoked,
    #[error(
        "the handshake did not complete within {} s; check the network and the load of the peer",
        HANDSHAKE_TIMEOUT_NS / 1_000_000_000
    )]
    Timeout,
    #[error("the connection ended during the handshake: {0}; see the peer's log")]
    Disconnected(Errno),
    #[error(
        "the peer has sent a handshake message of more than {HANDSHAKE_BYTES} bytes; only ublkstor programs can use \
         TLS on this port"
    )]
    TooLarge,
    #[error("the handshake has failed: {0}; only ublkstor programs can use TLS on this port")]
    Handshake(String),
    #[error(
        "an encrypted record is corrupt or invalid: {0}; check the network between the two machines for faults or \
         tampering"
    )]
    CorruptRecord(rustls::Error),
}

fn list(keys: &[KeyId]) -> String {
    let names: Vec<String> = keys.iter().map(KeyId::to_string).collect();
    if names.is_empty() {
        return "(unknown)".to_owned();
    }
    names.join(" and ")
}

impl Failure {
    /// Returns the error with which the app's op completes.
    pub(crate) fn errno(&self) -> Errno {
        match self {
            Self::PlaintextAllowed => Errno::PLAINTEXT_PEER,
            Self::PlaintextRefused
            | Self::ForeignCluster { .. }
            | Self::WrongServer { .. }
            | Self::Rejected
            | Self::PeerRevoked { .. }
            | Self::OwnRevoked => Errno::ACCESS_DENIED,
            Self::Timeout => Errno::TIMED_OUT,
            Self::Disconnected(errno) => *errno,
            Self::TooLarge | Self::Handshake(_) | Self::CorruptRecord(_) => Errno::BAD_MESSAGE,
        }
    }

    fn count(&self, counters: &mut Counters) {
        match self {
            Self::PlaintextAllowed => counters.fallbacks += 1,
            Self::Timeout => counters.timeouts += 1,
            Self::CorruptRecord(_) => counters.corrupt_records += 1,
            Self::PlaintextRefused
            | Self::ForeignCluster { .. }
            | Self::WrongServer { .. }
            | Self::Rejected
            | Self::PeerRevoked { .. }
            | Self::OwnRevoked
            | Self::Disconnected(_)
            | Self::TooLarge
            | Self::Handshake(_) => counters.failures += 1,
        }
    }
}

type LogKey = (Option<IpAddr>, Discriminant<Failure>);

/// The failures that were logged within the last interval, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct FailureLog(VecDeque<(u64, LogKey)>);

impl FailureLog {
    /// Counts a failure, and logs it unless the rate limit forbids that.
    pub(crate) fn report(
        &mut self,
        credentials: &Credentials,
        now_ns: u64,
        peer: Option<SocketAddr>,
        failure: &Failure,
    ) {
        credentials.count(|counters| failure.count(counters));
        let address = peer.map_or("an unknown address".to_owned(), |peer| peer.to_string());
        let text = format!("TLS connection with {address}: {failure}");
        let key = (peer.map(|peer| peer.ip()), discriminant(failure));
        let admitted = self.admit(now_ns, key);
        if matches!(failure, Failure::PlaintextAllowed) {
            if admitted {
                tracing::info!("{text}");
            }
            return;
        }
        if admitted {
            tracing::warn!("{text}");
        }
        credentials.set_last_failure(text);
    }

    fn admit(&mut self, now_ns: u64, key: LogKey) -> bool {
        self.0.retain(|(at_ns, _)| now_ns < at_ns + LOG_INTERVAL_NS);
        let admitted =
            self.0.len() < LOG_LINES_MAX && self.0.iter().all(|(_, logged)| *logged != key);
        if admitted {
            self.0.push_back((now_ns, key));
        }
        admitted
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn each_cause_and_address_is_logged_once_per_interval_up_to_a_total() {
        let key = |host, failure| {
            (
                Some(IpAddr::from([127, 0, 0, host])),
                discriminant(&failure),
            )
        };
        let mut log = FailureLog::default();
        assert!(log.admit(0, key(1, Failure::Timeout)));
        assert!(!log.admit(1, key(1, Failure::Timeout)));
        assert!(log.admit(1, key(1, Failure::TooLarge)));
        let others = (2..=255).filter(|host| log.admit(2, key(*host, Failure::Timeout)));
        assert_eq!(others.count(), LOG_LINES_MAX - 2);
        assert!(log.admit(LOG_INTERVAL_NS, key(1, Failure::Timeout)));
    }
}
