//! Decides when an S3 request has stalled. A request may take any time while it makes progress.
//!
//! Progress of an upload is hard to see. The local socket buffer holds megabytes, so the kernel is asked how many bytes
//! the peer has not acknowledged. Acknowledged bytes may still wait in the buffers of a proxy, so they extend the
//! timeout.

use std::net::SocketAddr;
use std::time::Duration;

/// The interval between two samples. Time is counted in samples, so a suspended process does not time out.
pub(super) const TICK: Duration = Duration::from_secs(1);
/// A request fails after this many samples without progress.
const IDLE_TICKS_MAX: u64 = 10;
/// The rate at which a peer is assumed to pass on the bytes that it has acknowledged.
const FORWARDED_BYTES_PER_TICK: u64 = 128 << 10;
/// The maximum number of times that this rate is halved.
pub(super) const HALVINGS_MAX: u32 = 4;

/// The state of a request at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sample {
    /// Bytes of the request body that were passed to the connection.
    pub(super) sent: u64,
    /// Bytes in the connection's send queue, if known.
    pub(super) unacknowledged: Option<u64>,
    /// Bytes of the response body, or `None` before the response begins.
    pub(super) received: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Watchdog {
    last: Sample,
    idle_ticks: u64,
    halvings: u32,
}

impl Watchdog {
    /// Creates a watchdog. `halvings` lowers the rate that is expected of the peer.
    pub(super) fn new(halvings: u32) -> Self {
        Self {
            last: Sample::default(),
            idle_ticks: 0,
            halvings,
        }
    }

    /// Takes one sample per tick. Returns the number of ticks without progress once that exceeds the limit.
    pub(super) fn observe(&mut self, sample: Sample) -> Option<u64> {
        let last = std::mem::replace(&mut self.last, sample);
        let drained = matches!((last.unacknowledged, sample.unacknowledged), (Some(before), Some(now)) if now < before);
        if drained || sample.sent > last.sent || sample.received > last.received {
            self.idle_ticks = 0;
            return None;
        }
        self.idle_ticks += 1;
        (self.idle_ticks >= IDLE_TICKS_MAX + self.extra_ticks()).then_some(self.idle_ticks)
    }

    /// Returns whether the peer has acknowledged all of a large upload and may still be passing it on.
    pub(super) fn peer_may_be_forwarding(&self) -> bool {
        self.extra_ticks() > 0 && self.last.unacknowledged.is_none_or(|bytes| bytes == 0)
    }

    fn extra_ticks(&self) -> u64 {
        let Sample {
            sent,
            unacknowledged,
            received: None,
        } = self.last
        else {
            return 0;
        };
        sent.saturating_sub(unacknowledged.unwrap_or(0))
            / (FORWARDED_BYTES_PER_TICK >> self.halvings)
    }
}

/// Returns the send queue of a TCP connection of this process, or `None` if the kernel does not show it.
///
/// The SDK does not expose its sockets. `/proc/self/net` is visible even with systemd's `ProcSubset=pid`.
pub(super) fn unacknowledged_bytes(local: SocketAddr, remote: SocketAddr) -> Option<u64> {
    let table = if local.is_ipv4() {
        "/proc/self/net/tcp"
    } else {
        "/proc/self/net/tcp6"
    };
    let addresses = format!(" {} {} ", as_in_proc(local), as_in_proc(remote));
    let table = std::fs::read_to_string(table).ok()?;
    // The addresses are followed by the state, and by `tx_queue:rx_queue`.
    let (_, columns) = table.split_once(&addresses)?;
    let (queued, _) = columns.split(' ').nth(1)?.split_once(':')?;
    u64::from_str_radix(queued, 16).ok()
}

#[expect(
    clippy::host_endian_bytes,
    reason = "the kernel prints addresses as words in host byte order"
)]
fn as_in_proc(address: SocketAddr) -> String {
    let octets = match address {
        SocketAddr::V4(address) => address.ip().octets().to_vec(),
        SocketAddr::V6(address) => address.ip().octets().to_vec(),
    };
    let words = octets.as_chunks().0.iter();
    let words: Vec<String> = words
        .map(|word| format!("{:08X}", u32::from_ne_bytes(*word)))
        .collect();
    format!("{}:{:04X}", words.concat(), address.port())
}

#[cfg(test)]
mod test {
    use super::*;
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};

    const PACK: u64 = 8 << 20;

    fn upload(sent: u64, unacknowledged: u64) -> Sample {
        Sample {
            sent,
            unacknowledged: Some(unacknowledged),
            received: None,
        }
    }

    fn ticks_until_stalled(watchdog: &mut Watchdog, sample: Sample) -> u64 {
        (0..10_000).find_map(|_| watchdog.observe(sample)).unwrap()
    }

    #[test]
    fn any_progress_keeps_a_request_alive() {
        let kinds: [fn(u64) -> Sample; 3] = [
            |n| upload(n, n),
            |n| upload(PACK, PACK - n),
            |n| Sample {
                received: Some(n),
                ..Sample::default()
            },
        ];
        for sample in kinds {
            let mut watchdog = Watchdog::new(0);
            // One byte every nine ticks.
            assert_eq!(
                (0..9_000).find_map(|tick| watchdog.observe(sample(tick / 9))),
                None
            );
        }
    }

    #[test]
    fn only_acknowledged_bytes_without_a_response_earn_extra_time() {
        let responded = Sample {
            received: Some(0),
            ..upload(PACK, 0)
        };
        let unknown = Sample {
            unacknowledged: None,
            ..upload(PACK, 0)
        };
        for (sample, halvings, ticks, forwarding) in [
            (Sample::default(), 0, 10, false),
            (upload(PACK, PACK), 0, 10, false),
            (responded, 0, 10, false),
            (upload(PACK, PACK / 2), 0, 42, false),
            (upload(PACK, 0), 0, 74, true),
            (unknown, 0, 74, true),
            (upload(PACK, 0), HALVINGS_MAX, 1_034, true),
        ] {
            let mut watchdog = Watchdog::new(halvings);
            assert_eq!(
                ticks_until_stalled(&mut watchdog, sample),
                ticks,
                "{sample:?}"
            );
            assert_eq!(watchdog.peer_may_be_forwarding(), forwarding, "{sample:?}");
        }
    }

    #[test]
    fn the_kernel_shows_the_send_queue() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let remote = listener.local_addr().unwrap();
        let mut stream = TcpStream::connect(remote).unwrap();
        let local = stream.local_addr().unwrap();
        assert_eq!(unacknowledged_bytes(local, remote), Some(0));
        stream.set_nonblocking(true).unwrap();
        let written: usize = (0..10_000)
            .map_while(|_| stream.write(&[0; 16_384]).ok())
            .sum();
        let queued = unacknowledged_bytes(local, remote).unwrap();
        assert!(
            queued > 0 && queued <= written as u64,
            "{queued} of {written}"
        );
        assert_eq!(unacknowledged_bytes(local, local), None);
    }
}
