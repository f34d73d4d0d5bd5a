//! Lets other threads send messages to a reactor. A `Mailbox` is a bounded queue with a doorbell, which wakes the
//! reactor's event loop.

use crate::driver::Doorbell;
use crossbeam::queue::ArrayQueue;
use std::fmt;
use std::sync::Arc;

/// A bounded queue that wakes a reactor for each message. Clones share the queue, and any thread
/// may send.
///
/// On each [`crate::Event::Rung`] of the doorbell, the receiving app must call [`Mailbox::recv`]
/// until it returns `None`, because one event may stand for many messages.
pub struct Mailbox<T> {
    queue: Arc<ArrayQueue<T>>,
    bell: Doorbell,
}

impl<T> Clone for Mailbox<T> {
    fn clone(&self) -> Self {
        Self {
            queue: self.queue.clone(),
            bell: self.bell.clone(),
        }
    }
}

impl<T> fmt::Debug for Mailbox<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Mailbox({} of {})",
            self.queue.len(),
            self.queue.capacity()
        )
    }
}

impl<T> Mailbox<T> {
    /// Creates a mailbox for at most `messages_max` messages. `bell` comes from
    /// [`crate::Driver::doorbell`] of the receiving reactor. Panics if `messages_max` is zero.
    pub fn new(messages_max: usize, bell: Doorbell) -> Self {
        Self {
            queue: Arc::new(ArrayQueue::new(messages_max)),
            bell,
        }
    }

    /// Enqueues a message and rings the doorbell. If the mailbox is full, returns the message as
    /// the error, and the sender should retry later.
    pub fn send(&self, message: T) -> Result<(), T> {
        // A full mailbox needs no further wake-up: the queued messages have already rung the
        // doorbell.
        self.queue.push(message)?;
        self.bell.ring();
        Ok(())
    }

    /// Removes and returns the oldest message, if any.
    pub fn recv(&self) -> Option<T> {
        self.queue.pop()
    }

    pub fn len(&self) -> usize {
        self.queue.len()
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::{App, ArenaConfig, Completion, Driver, Event, Token, UringConfig};
    use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

    #[test]
    fn a_full_mailbox_returns_the_message_and_does_not_ring() {
        let rings = Arc::new(AtomicU32::new(0));
        let counted = rings.clone();
        let bell = Doorbell::new(move || {
            counted.fetch_add(1, SeqCst);
        });
        let mailbox = Mailbox::new(2, bell);
        assert_eq!(
            [mailbox.send(1), mailbox.send(2), mailbox.send(3)],
            [Ok(()), Ok(()), Err(3)]
        );
        assert_eq!(rings.load(SeqCst), 2);
        let other = mailbox.clone();
        assert_eq!(
            [other.recv(), mailbox.recv(), other.recv()],
            [Some(1), Some(2), None]
        );
    }

    struct Reader {
        mailbox: Mailbox<u64>,
        next: [u64; 2],
    }

    const MESSAGES: u64 = 5000;

    impl App for Reader {
        fn on_completion(&mut self, _io: &mut dyn Driver, completion: Completion) {
            assert!(matches!(completion.event, Event::Rung));
            while let Some(message) = self.mailbox.recv() {
                let (sender, number) = (message / MESSAGES, message % MESSAGES);
                let next = &mut self.next[usize::try_from(sender).unwrap()];
                assert_eq!(*next, number);
                *next += 1;
            }
        }
        fn on_iteration_end(&mut self, _io: &mut dyn Driver) {}
        fn is_finished(&self) -> bool {
            self.next == [MESSAGES; 2]
        }
    }

    #[test]
    fn messages_reach_a_sleeping_reactor_in_the_order_of_each_sender() {
        let arena = ArenaConfig::of([1, 0, 0]);
        let mut io = crate::UringDriver::new(UringConfig {
            arena,
            ..UringConfig::default()
        })
        .unwrap();
        let bell = io.doorbell(Token::of(0)).unwrap();
        let mailbox = Mailbox::new(16, bell);
        let senders: Vec<_> = (0..2)
            .map(|sender| {
                let mailbox = mailbox.clone();
                std::thread::spawn(move || {
                    for number in 0..MESSAGES {
                        let mut message = sender * MESSAGES + number;
                        while let Err(back) = mailbox.send(message) {
                            message = back;
                            std::thread::yield_now();
                        }
                    }
                })
            })
            .collect();
        let mut app = Reader {
            mailbox,
            next: [0; 2],
        };
        io.run(&mut app);
        for sender in senders {
            sender.join().unwrap();
        }
    }
}
