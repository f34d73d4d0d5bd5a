//! Simulated TCP: two ordered byte streams per link, with random segmentation, latency and resets.

use super::secure::Handshake;
use super::state::{Action, State};
use crate::driver::{Done, Op, total_bytes};
use crate::error::Errno;
use crate::slab::Key;
use std::collections::VecDeque;
use std::net::SocketAddr;

/// The maximum number of bytes in transit or unread in one direction. It models the socket buffers
/// of both ends.
const WINDOW_BYTES: usize = 256 * 1024;
/// The maximum number of bytes that arrive together.
const SEGMENT_BYTES: usize = 64 * 1024;
/// A segment of at least this size counts as a payload.
const PAYLOAD_BYTES: usize = 2048;

/// One of the two ends of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The end that connected.
    Client,
    /// The end that accepted.
    Server,
}

/// Identifies one end of a particular link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LinkEnd {
    pub(super) link: u64,
    pub(super) end: End,
}

impl LinkEnd {
    pub(super) const fn other(self) -> Self {
        let end = match self.end {
            End::Client => End::Server,
            End::Server => End::Client,
        };
        Self {
            link: self.link,
            end,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EndState {
    Open,
    /// Closed by its process or kernel. Incoming data is answered with a reset.
    Closed,
    /// Its node lost power. Incoming data gets no answer until the node is up again.
    Lost,
}

pub(super) struct Side {
    pub(super) node: usize,
    state: EndState,
    pub(super) arrived: VecDeque<u8>,
    /// Bytes that the other side has sent and that are still in transit.
    on_wire_bytes: usize,
    pub(super) end_of_stream: bool,
    /// Set once the connection is reset. The inner error is reported to the next op only.
    pub(super) aborted: Option<Option<Errno>>,
    recvs: VecDeque<Key>,
    /// The bytes that wait to be sent, and the send op that they belong to.
    queued: VecDeque<u8>,
    sending: Option<Key>,
    pub(super) last_arrival_ns: u64,
    pub(super) handshake: Handshake,
}

impl Side {
    pub(super) fn new(node: usize) -> Self {
        Self {
            node,
            state: EndState::Open,
            arrived: VecDeque::new(),
            on_wire_bytes: 0,
            end_of_stream: false,
            aborted: None,
            recvs: VecDeque::new(),
            queued: VecDeque::new(),
            sending: None,
            last_arrival_ns: 0,
            handshake: Handshake::default(),
        }
    }
}

pub(super) struct Link {
    pub(super) client: Side,
    pub(super) server: Side,
    pub(super) client_address: SocketAddr,
    pub(super) server_address: SocketAddr,
}

impl Link {
    fn side(&mut self, end: End) -> &mut Side {
        match end {
            End::Client => &mut self.client,
            End::Server => &mut self.server,
        }
    }
}

impl State {
    pub(super) fn side(&mut self, end: LinkEnd) -> Option<&mut Side> {
        Some(self.links.get_mut(&end.link)?.side(end.end))
    }

    pub(super) fn latency_ns(&mut self) -> u64 {
        self.draw(self.config.net_ns)
    }

    /// Returns the two nodes of a link, lower index first.
    fn nodes_of(&self, link: u64) -> Option<(usize, usize)> {
        let link = self.links.get(&link)?;
        Some(pair(link.client.node, link.server.node))
    }

    /// Returns the source and destination nodes of the traffic towards an end.
    fn direction_to(&self, end: LinkEnd) -> Option<(usize, usize)> {
        let link = self.links.get(&end.link)?;
        Some(match end.end {
            End::Client => (link.server.node, link.client.node),
            End::Server => (link.client.node, link.server.node),
        })
    }

    pub(super) fn send(&mut self, node: usize, key: Key, end: LinkEnd) {
        let op = self.nodes[node].ops.get(key).expect("just submitted");
        let Op::Send { parts, .. } = &op.op else {
            unreachable!("a send")
        };
        let link = self.links.get_mut(&end.link);
        let side = link
            .expect("sim: an open socket has its link")
            .side(end.end);
        if let Some(error) = &mut side.aborted {
            let errno = error.take().unwrap_or(Errno(libc::EPIPE));
            return self.set_result(node, key, Err(errno));
        }
        assert!(
            side.sending.is_none(),
            "reactor: two sends in flight on one socket"
        );
        side.sending = Some(key);
        side.queued.reserve(total_bytes(&op.op) as usize);
        parts
            .iter()
            .for_each(|part| side.queued.extend(part.bytes()));
        self.pump(end);
    }

    /// Sends bytes that belong to no send op. They arrive after `delay_ns` at the earliest.
    pub(super) fn send_after(&mut self, end: LinkEnd, delay_ns: u64, bytes: &[u8]) {
        let at_ns = self.now_ns + delay_ns;
        let to = self.side(end.other()).expect("links have two ends");
        to.last_arrival_ns = to.last_arrival_ns.max(at_ns);
        let from = self.side(end).expect("links have two ends");
        from.queued.extend(bytes);
        self.pump(end);
    }

    /// Puts queued bytes on the wire as far as the window allows.
    fn pump(&mut self, end: LinkEnd) {
        loop {
            let Some(to) = self.side(end.other()) else {
                return;
            };
            let free_bytes = WINDOW_BYTES.saturating_sub(to.on_wire_bytes + to.arrived.len());
            let from = self.side(end).expect("links have two ends");
            let most = free_bytes.min(from.queued.len()).min(SEGMENT_BYTES);
            if most == 0 {
                break;
            }
            let cut = self.cut(most);
            let latency_ns = self.latency_ns();
            let now_ns = self.now_ns;
            let from = self.side(end).expect("as above");
            let mut bytes = take_segment(&mut from.queued, cut);
            if cut >= PAYLOAD_BYTES && !from.handshake.has_begun() {
                self.corrupt_if_due(end.other(), &mut bytes);
            }
            let to = self.side(end.other()).expect("as above");
            to.on_wire_bytes += bytes.len();
            to.last_arrival_ns = to.last_arrival_ns.max(now_ns + latency_ns);
            let at_ns = to.last_arrival_ns;
            self.schedule(
                at_ns,
                Action::Arrive {
                    end: end.other(),
                    bytes,
                },
            );
        }
        let from = self.side(end).expect("as above");
        if from.queued.is_empty()
            && let Some(key) = from.sending.take()
        {
            let node = from.node;
            let total = total_bytes(&self.nodes[node].ops.get(key).expect("in flight").op);
            self.set_result(node, key, Ok(Done::Bytes(total)));
        }
    }

    fn corrupt_if_due(&mut self, to: LinkEnd, bytes: &mut [u8]) {
        let direction = self.direction_to(to).expect("the link exists");
        if self.to_corrupt.remove(&direction) {
            let at = usize::try_from(self.prng.below(bytes.len() as u64)).expect("in a segment");
            bytes[at] ^= 1 << self.prng.below(8);
            self.corrupted_payloads += 1;
        }
    }

    /// Chooses how many of `most` bytes travel together: a few, a random share, or all.
    fn cut(&mut self, most: usize) -> usize {
        let most = most as u64;
        let cut = match self.prng.below(4) {
            0 => self.prng.within(1, most.min(64)),
            1 => self.prng.within(1, most),
            _ => most,
        };
        usize::try_from(cut).expect("at most a segment")
    }

    pub(super) fn recv(&mut self, key: Key, end: LinkEnd) {
        self.side(end)
            .expect("sim: an open socket has its link")
            .recvs
            .push_back(key);
        self.serve_recvs(end);
    }

    /// Passes the data that has arrived to a waiting handshake, or to waiting receives.
    fn serve_recvs(&mut self, end: LinkEnd) {
        self.serve_handshake(end);
        loop {
            let Some(side) = self.side(end) else { return };
            let node = side.node;
            let Some(key) = side.recvs.front().copied() else {
                return;
            };
            let result = if let Some(error) = &mut side.aborted {
                error.take().map_or(Ok(Done::Bytes(0)), Err)
            } else if !side.arrived.is_empty() {
                let bytes = std::mem::take(&mut side.arrived);
                let (count, rest) = self.fill(node, key, bytes);
                self.side(end).expect("as above").arrived = rest;
                Ok(Done::Bytes(count))
            } else if side.end_of_stream {
                Ok(Done::Bytes(0))
            } else {
                return;
            };
            self.side(end).expect("as above").recvs.pop_front();
            self.set_result(node, key, result);
            self.pump(end.other());
        }
    }

    /// Copies bytes into the windows of a receive. Returns the count and the remaining bytes.
    fn fill(&mut self, node: usize, key: Key, mut bytes: VecDeque<u8>) -> (u32, VecDeque<u8>) {
        // A receive may return fewer bytes than are available: the kernel guarantees only one.
        let most = if self.prng.chance(1, 8) {
            self.cut(bytes.len())
        } else {
            bytes.len()
        };
        let op = self.nodes[node]
            .ops
            .get_mut(key)
            .expect("waiting receives are in flight");
        let Op::Recv {
            into: (first, second),
            ..
        } = &mut op.op
        else {
            unreachable!("a receive")
        };
        let mut count = 0;
        for window in [Some(first), second.as_mut()].into_iter().flatten() {
            let part = (window.len_bytes() as usize).min(most - count);
            take_front(&mut bytes, &mut window.bytes_mut()[..part]);
            count += part;
        }
        (u32::try_from(count).expect("two windows"), bytes)
    }

    /// Removes a cancelled receive, send or handshake from its link.
    pub(super) fn forget_on_link(&mut self, end: LinkEnd, key: Key) {
        let side = self.side(end).expect("sim: an open socket has its link");
        side.recvs.retain(|waiting| *waiting != key);
        side.handshake.waiting.take_if(|waiting| *waiting == key);
        if side.sending == Some(key) {
            side.sending = None;
            side.queued.clear();
        }
    }

    /// Holds the action back and returns `None` if a partition blocks it. Otherwise returns the
    /// action.
    pub(super) fn hold(&mut self, end: LinkEnd, action: Action) -> Option<Action> {
        match self.direction_to(end) {
            Some(direction) if self.partitions.contains(&direction) => {
                self.held.push((direction, action));
                None
            }
            _ => Some(action),
        }
    }

    pub(super) fn on_arrive(&mut self, end: LinkEnd, bytes: Vec<u8>) {
        let Some(node) = self.side(end).map(|side| side.node) else {
            return;
        };
        let powered_off = self.nodes[node].powered_off;
        let side = self.side(end).expect("just seen");
        match side.state {
            EndState::Open => {
                side.on_wire_bytes -= bytes.len();
                if side.aborted.is_none() {
                    if side.arrived.is_empty() {
                        side.arrived = bytes.into();
                    } else {
                        side.arrived.extend(&bytes);
                    }
                    self.serve_recvs(end);
                }
            }
            EndState::Closed => {
                side.on_wire_bytes -= bytes.len();
                self.send_reset(end);
            }
            EndState::Lost if !powered_off => self.send_reset(end),
            // Never acknowledged, so it stays in the sender's window.
            EndState::Lost => {}
        }
    }

    pub(super) fn on_fin(&mut self, end: LinkEnd) {
        if let Some(side) = self.side(end) {
            side.end_of_stream = true;
            self.serve_recvs(end);
        }
    }

    pub(super) fn on_reset(&mut self, end: LinkEnd) {
        let Some(side) = self.side(end).filter(|side| side.aborted.is_none()) else {
            return;
        };
        side.arrived.clear();
        side.queued.clear();
        let sending = side.sending.take();
        // A waiting send fails now. The error is also kept for the waiting or next op, after which
        // receives see the end of the stream.
        side.aborted = Some(Some(Errno::CONNECTION_RESET));
        let node = side.node;
        if let Some(key) = sending {
            self.set_result(node, key, Err(Errno::CONNECTION_RESET));
        }
        self.serve_recvs(end);
    }

    fn send_reset(&mut self, from: LinkEnd) {
        let latency_ns = self.latency_ns();
        let now_ns = self.now_ns;
        let Some(to) = self.side(from.other()) else {
            return;
        };
        to.last_arrival_ns = to.last_arrival_ns.max(now_ns + latency_ns);
        let at_ns = to.last_arrival_ns;
        self.schedule(at_ns, Action::Reset { end: from.other() });
    }

    /// Closes one end of a link. The close is a reset if `reset` is set or unread bytes are
    /// discarded, and graceful otherwise.
    pub(super) fn close_end(&mut self, end: LinkEnd, reset: bool) {
        let Some(side) = self.side(end).filter(|side| side.state == EndState::Open) else {
            return;
        };
        side.state = EndState::Closed;
        side.handshake.waiting = None;
        side.recvs.clear();
        side.sending = None;
        side.queued.clear();
        let already = side.aborted.is_some();
        let abort = reset || !side.arrived.is_empty();
        side.arrived.clear();
        if already {
            // The connection is already reset, so the peer needs no notification.
        } else if abort {
            self.send_reset(end);
        } else {
            let latency_ns = self.latency_ns();
            let now_ns = self.now_ns;
            let to = self.side(end.other()).expect("links have two ends");
            to.last_arrival_ns = to.last_arrival_ns.max(now_ns + latency_ns);
            let at_ns = to.last_arrival_ns;
            self.schedule(at_ns, Action::Fin { end: end.other() });
        }
        self.forget_closed(end.link);
    }

    /// Marks an end as lost because its node lost power.
    pub(super) fn lose_end(&mut self, end: LinkEnd) {
        if let Some(side) = self.side(end).filter(|side| side.state == EndState::Open) {
            side.state = EndState::Lost;
            side.handshake.waiting = None;
            side.recvs.clear();
            side.sending = None;
            side.queued.clear();
        }
        self.forget_closed(end.link);
    }

    /// Resets the old connections of a rebooted node on which peers have data in transit, because
    /// the node no longer knows those connections.
    pub(super) fn reset_lost_connections(&mut self, node: usize) {
        let all = self
            .links
            .keys()
            .flat_map(|&link| [End::Client, End::Server].map(|end| LinkEnd { link, end }));
        for end in all.collect::<Vec<_>>() {
            let side = self.side(end).expect("listed");
            if side.node == node && side.state == EndState::Lost && side.on_wire_bytes > 0 {
                self.send_reset(end);
            }
        }
    }

    /// Resets every connection between two nodes, as a middlebox that lost its state would.
    pub(super) fn reset_between(&mut self, nodes: (usize, usize)) {
        let all = self.links.keys().copied();
        let links: Vec<u64> = all
            .filter(|link| self.nodes_of(*link) == Some(nodes))
            .collect();
        for link in links {
            for end in [End::Client, End::Server] {
                let at_ns = self.now_ns;
                self.schedule(
                    at_ns,
                    Action::Reset {
                        end: LinkEnd { link, end },
                    },
                );
            }
        }
    }

    fn forget_closed(&mut self, link: u64) {
        let both = self.links.get(&link).is_some_and(|link| {
            link.client.state != EndState::Open && link.server.state != EndState::Open
        });
        if both {
            self.links.remove(&link);
        }
    }
}

/// Removes `count` bytes from the front of `from`. If those are all, it takes the buffer instead of copying it.
fn take_segment(from: &mut VecDeque<u8>, count: usize) -> Vec<u8> {
    if count == from.len() {
        return std::mem::take(from).into();
    }
    let segment = from.make_contiguous()[..count].to_vec();
    from.drain(..count);
    segment
}

/// Fills `into` with bytes removed from the front of `from`.
fn take_front(from: &mut VecDeque<u8>, into: &mut [u8]) {
    let (first, second) = from.as_slices();
    let head = first.len().min(into.len());
    into[..head].copy_from_slice(&first[..head]);
    let tail = into.len() - head;
    into[head..].copy_from_slice(&second[..tail]);
    from.drain(..into.len());
}

/// Returns two node indexes in ascending order.
pub(super) fn pair(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}
