//! The receive side of one target connection. Headers and small payloads go to a staging buffer, and large payloads go
//! directly into the command's buffer.

use super::limits::{STAGING_BYTES, STAGING_BYTES_BUSY};
use reactor::{Arena, BufMut, Handle, Op};

/// A receive directly into a command's buffer: the command's slot, and the parts of the buffer before and after the
/// receive window.
#[derive(Debug)]
struct DirectReceive {
    slot: u16,
    before: BufMut,
    after: BufMut,
}

#[derive(Debug)]
pub(super) struct Receiver {
    /// The staging slot. While a receive is in flight, `staging` is the part before its window and `behind` is the part
    /// after it.
    staging: Option<BufMut>,
    behind: Option<BufMut>,
    /// The connection's own staging slot, set aside while it borrows a larger one.
    own: Option<BufMut>,
    /// The unconsumed range of the staging slot: `[start, end)`.
    start: usize,
    end: usize,
    direct: Option<DirectReceive>,
    in_flight: bool,
    /// Whether a receive delivered enough bytes to fill the connection's own staging slot.
    was_full: bool,
}

impl Receiver {
    pub(super) fn new(arena: &Arena) -> Option<Self> {
        Some(Self {
            staging: Some(arena.take(STAGING_BYTES)?),
            behind: None,
            own: None,
            start: 0,
            end: 0,
            direct: None,
            in_flight: false,
            was_full: false,
        })
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.in_flight
    }

    /// Returns whether the connection's own staging slot was, or would have been, too small since the last call.
    pub(super) fn take_was_full(&mut self) -> bool {
        std::mem::take(&mut self.was_full)
    }

    /// Returns whether the connection has borrowed a staging slot.
    pub(super) fn has_loan(&self) -> bool {
        self.own.is_some()
    }

    /// Switches to a larger, borrowed staging slot. No receive may be in flight.
    pub(super) fn borrow(&mut self, loan: BufMut) {
        assert!(self.own.is_none(), "one loan at a time");
        self.own = Some(self.move_to(loan));
    }

    /// Switches back to the connection's own staging slot and returns the borrowed one. Returns `None` if nothing is
    /// borrowed, a receive is in flight, or the staged bytes do not fit.
    pub(super) fn give_back(&mut self) -> Option<BufMut> {
        if self.in_flight || self.staged().len() >= STAGING_BYTES as usize {
            return None;
        }
        let own = self.own.take()?;
        Some(self.move_to(own))
    }

    /// Moves the staged bytes to another slot and returns the previous slot.
    fn move_to(&mut self, mut slot: BufMut) -> BufMut {
        assert!(!self.in_flight);
        let staged = self.staged();
        let len = staged.len();
        slot.bytes_mut()[..len].copy_from_slice(staged);
        (self.start, self.end) = (0, len);
        self.staging
            .replace(slot)
            .expect("the staging slot is present")
    }

    /// Returns the bytes that were received and not yet consumed, or nothing while a receive is in flight.
    pub(super) fn staged(&self) -> &[u8] {
        if self.in_flight {
            return &[];
        }
        &self
            .staging
            .as_ref()
            .expect("the staging slot is present")
            .bytes()[self.start..self.end]
    }

    pub(super) fn consume(&mut self, len: usize) {
        self.start += len;
        assert!(self.start <= self.end);
    }

    /// Builds a receive into the staging buffer only. `busy` means that a large payload is expected, so the window is
    /// kept small.
    pub(super) fn receive_staged(&mut self, socket: Handle, busy: bool) -> Op {
        Op::Recv {
            socket,
            into: (self.open_window(busy), None),
        }
    }

    /// Builds a receive into `[offset, offset + len)` of a command's buffer, followed by the staging buffer.
    pub(super) fn receive_direct(
        &mut self,
        socket: Handle,
        slot: u16,
        mut buffer: BufMut,
        offset_bytes: u32,
        len_bytes: u32,
        busy: bool,
    ) -> Op {
        let before = buffer.split_to(offset_bytes);
        let window = buffer.split_to(len_bytes);
        self.direct = Some(DirectReceive {
            slot,
            before,
            after: buffer,
        });
        let staging = self.open_window(busy);
        Op::Recv {
            socket,
            into: (window, Some(staging)),
        }
    }

    /// Moves the staged bytes to the front and splits off the receive window after them.
    fn open_window(&mut self, busy: bool) -> BufMut {
        assert!(!self.in_flight);
        self.in_flight = true;
        let mut staging = self.staging.take().expect("the staging slot is present");
        let kept = self.end - self.start;
        staging.bytes_mut().copy_within(self.start..self.end, 0);
        (self.start, self.end) = (0, kept);
        let kept = u32::try_from(kept).expect("less than the slot");
        let mut window = staging;
        self.staging = Some(window.split_to(kept));
        let wanted = if busy { STAGING_BYTES_BUSY } else { u32::MAX };
        let len_bytes = window.len_bytes().min(wanted);
        assert!(len_bytes > 0, "a header is smaller than the staging slot");
        let head = window.split_to(len_bytes);
        self.behind = Some(window);
        head
    }

    /// Handles a completed receive of `len_bytes`. If it targeted a command's buffer, returns the command's slot, the
    /// buffer, and the number of bytes stored in it.
    pub(super) fn on_received(
        &mut self,
        into: (BufMut, Option<BufMut>),
        len_bytes: u32,
    ) -> Option<(u16, BufMut, u32)> {
        assert!(self.in_flight);
        self.in_flight = false;
        let (first, second) = into;
        let (landed, window, staged_bytes) = match self.direct.take() {
            None => (None, first, len_bytes),
            Some(DirectReceive {
                slot,
                before: mut buffer,
                after,
            }) => {
                let filled = len_bytes.min(first.len_bytes());
                buffer.join(first);
                buffer.join(after);
                let window = second.expect("direct receives have a staging window too");
                (Some((slot, buffer, filled)), window, len_bytes - filled)
            }
        };
        let staging = self.staging.as_mut().expect("the part before the window");
        let behind = self.behind.take().expect("the part after the window");
        self.was_full |= behind.is_empty() && staged_bytes >= window.len_bytes().min(STAGING_BYTES);
        staging.join(window);
        staging.join(behind);
        self.end += staged_bytes as usize;
        landed
    }
}

#[cfg(test)]
mod test {
    use super::super::limits::STAGING_BYTES_LENT;
    use super::*;
    use reactor::ArenaConfig;

    const SOCKET: Handle = Handle {
        index: 0,
        generation: 0,
    };

    #[test]
    fn payload_goes_to_the_commands_buffer_and_the_rest_is_staged() {
        let arena = Arena::new(&ArenaConfig::of([1, 1, 1])).unwrap();
        let mut receiver = Receiver::new(&arena).unwrap();
        let Op::Recv { mut into, .. } = receiver.receive_staged(SOCKET, false) else {
            panic!()
        };
        assert_eq!(into.0.len_bytes(), STAGING_BYTES);
        into.0.bytes_mut()[..10].copy_from_slice(b"0123456789");
        assert!(receiver.on_received(into, 10).is_none());
        receiver.consume(7);
        assert_eq!(receiver.staged(), b"789");

        let buffer = arena.take(4096).unwrap();
        let op = receiver.receive_direct(SOCKET, 5, buffer, 100, 1000, true);
        let Op::Recv {
            into: (mut first, Some(mut second)),
            ..
        } = op
        else {
            panic!()
        };
        assert_eq!(
            (first.len_bytes(), second.len_bytes()),
            (1000, STAGING_BYTES_BUSY)
        );
        first.bytes_mut().fill(1);
        second.bytes_mut()[..2].copy_from_slice(b"ab");
        let (slot, buffer, filled) = receiver.on_received((first, Some(second)), 1002).unwrap();
        assert_eq!((slot, buffer.len_bytes(), filled), (5, 4096, 1000));
        assert_eq!(buffer.bytes()[99..101], [0, 1]);
        assert_eq!(receiver.staged(), b"789ab");
    }
    /// Simulates receiving `len_bytes` into the staging buffer.
    fn receive(receiver: &mut Receiver, len_bytes: usize, busy: bool) {
        let Op::Recv { mut into, .. } = receiver.receive_staged(SOCKET, busy) else {
            panic!()
        };
        for (at, byte) in into.0.bytes_mut()[..len_bytes].iter_mut().enumerate() {
            *byte = u8::try_from(at % 251).unwrap();
        }
        let len_bytes = u32::try_from(len_bytes).unwrap();
        assert!(receiver.on_received(into, len_bytes).is_none());
    }

    #[test]
    fn a_full_staging_buffer_is_detected_and_staged_bytes_move_between_slots() {
        let arena = Arena::new(&ArenaConfig::of([0, 1, 1])).unwrap();
        let mut receiver = Receiver::new(&arena).unwrap();
        let own = STAGING_BYTES as usize;
        receive(&mut receiver, own - 1, false);
        assert!(!receiver.take_was_full());
        receiver.consume(own - 10);
        receive(&mut receiver, STAGING_BYTES_BUSY as usize, true);
        assert!(!receiver.take_was_full(), "a limited window does not count");
        receiver.consume(9 + STAGING_BYTES_BUSY as usize);
        receive(&mut receiver, own, false);
        assert!(receiver.take_was_full() && !receiver.take_was_full());

        receiver.consume(own - 5);
        let tail = receiver.staged().to_vec();
        receiver.borrow(arena.take(STAGING_BYTES_LENT).unwrap());
        assert_eq!(receiver.staged(), tail);
        receive(&mut receiver, own, false);
        assert!(receiver.take_was_full(), "it would not have fitted before");
        assert!(receiver.give_back().is_none(), "it does not fit now");
        assert!(receiver.has_loan());
        receiver.consume(own);
        let tail = receiver.staged().to_vec();
        assert!(receiver.give_back().is_some() && !receiver.has_loan());
        assert_eq!(receiver.staged(), tail);
        assert_eq!(arena.in_use_bytes(), u64::from(STAGING_BYTES));
    }
}
